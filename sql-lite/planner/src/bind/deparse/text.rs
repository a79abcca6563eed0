//! The text that the deparser writes, with its indentation.

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Fragment, StoredExpr};

/// The indentation of the clauses of a query, in spaces.
pub(super) const QUERY_INDENT: usize = 8;
/// The indentation of the branches of `CASE`, and of list entries and joins within their clause.
pub(super) const ENTRY_INDENT: usize = 4;
/// As in PostgreSQL, indentation beyond this counts only a quarter and wraps around, which bounds the size of the text.
const INDENT_MAX: usize = 40;

/// The output of the deparser. Appending fails with SQLSTATE 54000 once it exceeds `bytes_max`.
pub(super) struct Text {
    fragments: Vec<Fragment>,
    /// The indentation of the current nesting level, in spaces.
    pub(super) indent: usize,
    /// The margin of a line break that precedes the next text, unless that starts a line itself.
    pending_margin: Option<usize>,
    bytes: usize,
    bytes_max: usize,
    memory: Reservation,
}

impl Text {
    pub(super) fn new(bytes_max: usize, env: &Environment) -> Self {
        Self {
            fragments: Vec::new(),
            indent: 0,
            pending_margin: None,
            bytes: 0,
            bytes_max,
            memory: env.memory.reserve(),
        }
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the definition is longer than {} bytes", self.bytes_max));
        }
        self.memory.grow(bytes)
    }

    pub(super) fn push(&mut self, text: &str) -> Result<()> {
        if let Some(margin) = self.pending_margin.filter(|_| !text.is_empty()) {
            self.break_line(margin)?;
        }
        self.grow(text.len())?;
        match self.fragments.last_mut() {
            Some(Fragment::Sql(last)) => last.push_str(text),
            _ if text.is_empty() => {}
            _ => self.fragments.push(Fragment::Sql(text.to_owned())),
        }
        Ok(())
    }

    /// Appends a reference to an object.
    pub(super) fn push_fragment(&mut self, fragment: Fragment) -> Result<()> {
        self.grow(1 + fragment.content_bytes())?;
        // The text that follows needs a fragment too.
        self.memory.grow(2 * size_of::<Fragment>())?;
        self.fragments.push(fragment);
        Ok(())
    }

    fn margin(&self, outdent: usize) -> usize {
        match self.indent.saturating_sub(outdent) {
            indent @ ..INDENT_MAX => indent,
            indent => (INDENT_MAX + (indent - INDENT_MAX) / 4) % INDENT_MAX,
        }
    }

    fn break_line(&mut self, margin: usize) -> Result<()> {
        self.pending_margin = None;
        if let Some(Fragment::Sql(last)) = self.fragments.last_mut() {
            last.truncate(last.trim_end_matches(' ').len());
        }
        self.push(&format!("\n{:margin$}", ""))
    }

    /// Starts a line at the current indentation.
    pub(super) fn line(&mut self, text: &str) -> Result<()> {
        self.break_line(self.margin(0))?;
        self.push(text)
    }

    /// Starts a line at the indentation of the enclosing query. `text` includes the spaces that align it.
    pub(super) fn clause(&mut self, text: &str) -> Result<()> {
        self.break_line(self.margin(QUERY_INDENT))?;
        self.push(text)
    }

    /// Puts what follows on a line of its own, as a further entry of a clause.
    pub(super) fn next_entry(&mut self) {
        self.pending_margin = Some(self.margin(QUERY_INDENT) + ENTRY_INDENT);
    }

    /// Returns whether the last word is a number or a boolean without a cast.
    pub(super) fn ends_with_bare_constant(&self) -> bool {
        let Some(Fragment::Sql(text)) = self.fragments.last() else { return false };
        let word = text.rsplit([' ', '(']).next().unwrap_or_default();
        matches!(word, "true" | "false") || word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
    }

    pub(super) fn into_stored(self) -> StoredExpr {
        StoredExpr(self.fragments)
    }

    /// Returns a text that has no references to objects.
    pub(super) fn into_string(self) -> String {
        let mut text: String = self
            .fragments
            .into_iter()
            .filter_map(|it| if let Fragment::Sql(text) = it { Some(text) } else { None })
            .collect();
        text.shrink_to_fit();
        text
    }
}
