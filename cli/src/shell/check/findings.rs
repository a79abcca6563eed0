//! Explains the errors of the dump's statements, and prints them.

use std::collections::BTreeMap;
use std::io::{self, Write};

use super::dump::{SAMPLE_ROWS, Statement, words};
use crate::shell::error::Report;
use crate::shell::output::escape;

/// The SQLSTATE of an unsupported feature.
pub(super) const UNSUPPORTED: &str = "0A000";
/// The SQLSTATEs of a function, a relation, a column, a schema, a database or another object that does not exist.
const UNDEFINED: [&str; 6] = ["42883", "42P01", "42703", "3F000", "3D000", "42704"];
/// The number of characters of a statement that are shown.
const EXCERPT_CHARS: usize = 100;
/// Maximum number of words in a name that is looked for in an error.
const NAME_WORDS_MAX: usize = 4;

/// The statement that would have created an object.
#[derive(Clone, Copy)]
struct Origin {
    line: u64,
    has_stand_in: bool,
}

/// How often a problem has occurred, and where first.
struct Tally {
    statements: usize,
    first_line: u64,
}

pub(super) struct Findings<W> {
    out: W,
    file: String,
    /// The objects of the current database whose statements have failed, by the words of their names in lower case.
    missing: BTreeMap<String, Origin>,
    /// The line of the last `CREATE EXTENSION` that has failed. The names of its objects are unknown.
    missing_extension: Option<u64>,
    problems: BTreeMap<String, Tally>,
    checked: usize,
    rejected: usize,
    dependent: usize,
    has_data: bool,
}

impl<W: Write> Findings<W> {
    pub(super) fn new(out: W, file: String) -> Self {
        let (missing, problems) = (BTreeMap::new(), BTreeMap::new());
        Self {
            out,
            file,
            missing,
            missing_extension: None,
            problems,
            checked: 0,
            rejected: 0,
            dependent: 0,
            has_data: false,
        }
    }

    pub(super) const fn count_statement(&mut self, is_data: bool) {
        self.checked += 1;
        self.has_data |= is_data;
    }

    pub(super) fn switch_database(&mut self) {
        (self.missing, self.missing_extension) = (BTreeMap::new(), None);
    }

    pub(super) fn note(&mut self, line: u64, text: &str) -> io::Result<()> {
        writeln!(self.out, "{}", escape(&format!("{}:{line}: {text}", self.file), &[]))
    }

    /// Prints the problems of a statement that has failed with `error`. `further` are the errors of its single parts.
    pub(super) fn add(&mut self, statement: &Statement, error: &Report, further: &[Report]) -> io::Result<()> {
        let cause = self.cause(statement, error);
        let mut problems = Vec::new();
        let own = cause.is_none().then_some(error);
        for report in own.into_iter().chain(further.iter().filter(|report| report.state == UNSUPPORTED)) {
            if !problems.iter().any(|known: &&Report| known.message == report.message) {
                problems.push(report);
            }
        }
        for report in &problems {
            let is_feature = report.state == UNSUPPORTED;
            let state = if is_feature { String::new() } else { format!(" (SQLSTATE {})", report.state) };
            self.note(statement.line, &format!("{}{state}", report.message))?;
            let name = match report.message.strip_suffix(" is not supported") {
                Some(feature) => feature.to_owned(),
                None if is_feature => report.message.clone(),
                None => format!("other errors with SQLSTATE {}", report.state),
            };
            self.problems.entry(name).or_insert(Tally { statements: 0, first_line: statement.line }).statements += 1;
        }
        if let Some(line) = cause {
            self.note(statement.line, &format!("depends on line {line}: {}", error.message))?;
        }
        *(if problems.is_empty() { &mut self.dependent } else { &mut self.rejected }) += 1;
        writeln!(self.out, "    {}", excerpt(&statement.sql))?;
        for report in problems.iter().filter(|report| !report.hint.is_empty()) {
            writeln!(self.out, "    hint: {}", escape(&report.hint, &[]))?;
        }
        self.out.flush()
    }

    /// Records that a statement has failed to create the objects `names`.
    pub(super) fn add_missing(&mut self, statement: &Statement, names: &[String], has_stand_in: bool) {
        for name in names {
            let name = words(name).collect::<Vec<_>>().join(" ").to_lowercase();
            self.missing.insert(name, Origin { line: statement.line, has_stand_in });
        }
        if statement.starts_with(&["CREATE"]) && statement.has_phrase("CREATE", "EXTENSION") {
            self.missing_extension = Some(statement.line);
        }
    }

    /// Returns the line of the failed statement that explains `error`, if there is one.
    fn cause(&self, statement: &Statement, error: &Report) -> Option<u64> {
        let (state, sql) = (error.state.as_str(), &statement.sql);
        if state == UNSUPPORTED {
            // The comment on a function, for example, is no further feature.
            let only_annotates = statement.starts_with(&["COMMENT", "GRANT", "REVOKE"])
                || statement.starts_with(&["ALTER"]) && statement.has_phrase("OWNER", "TO");
            let without_text = sql.split('\'').next().filter(|_| only_annotates)?;
            return self.find(without_text, |_| true);
        }
        let is_undefined = UNDEFINED.contains(&state);
        // The words of the message itself, such as "type" and "function", are no names.
        let subject = error.message.split_once([' ', '"']).map_or("", |(_, rest)| rest).replace(" does not exist", "");
        let named = self.find(&subject, |origin| !origin.has_stand_in).filter(|_| is_undefined);
        // A stand-in has `text` in place of some types, and lacks some constraints.
        let may_differ = matches!(state.get(..2), Some("42" | "22" | "55")) && !matches!(state, "42601" | "42501");
        let differs = || self.find(sql, |origin| origin.has_stand_in).filter(|_| may_differ);
        let of_extension = self.missing_extension.filter(|_| matches!(state, "42883" | "42704"));
        named.or_else(differs).or(of_extension)
    }

    /// Returns the line of the first missing object that `text` names and that `is_relevant`.
    fn find(&self, text: &str, is_relevant: impl Fn(&Origin) -> bool) -> Option<u64> {
        let text = text.to_lowercase();
        let words: Vec<&str> = words(&text).collect();
        let names = (0..words.len()).flat_map(|start| (1..=NAME_WORDS_MAX).map(move |length| start..start + length));
        let mut origins = names.filter_map(|range| self.missing.get(&words.get(range)?.join(" ")));
        origins.find(|origin| is_relevant(origin)).map(|origin| origin.line)
    }

    /// Prints the summary, and returns whether all statements were accepted.
    pub(super) fn finish(mut self) -> io::Result<bool> {
        let Self { checked, rejected, dependent, .. } = self;
        if !self.problems.is_empty() {
            let mut problems: Vec<_> = self.problems.iter().collect();
            problems.sort_by_key(|(_, tally)| (std::cmp::Reverse(tally.statements), tally.first_line));
            writeln!(self.out, "\nSTATEMENTS  FIRST LINE  FEATURE")?;
            for (name, Tally { statements, first_line }) in problems {
                writeln!(self.out, "{statements:>10}  {first_line:>10}  {}", escape(name, &[]))?;
            }
            writeln!(self.out)?;
        }
        let accepted = checked - rejected - dependent;
        let noun = if checked == 1 { "statement" } else { "statements" };
        let counts = format!("{accepted} accepted, {rejected} rejected, {dependent} dependent on rejected ones");
        writeln!(self.out, "{checked} {noun}: {counts}")?;
        if self.has_data {
            writeln!(self.out, "Only the first {SAMPLE_ROWS} rows of each table were checked.")?;
        }
        self.out.flush().map(|()| accepted == checked)
    }
}

/// Returns the start of the first line of a statement, up to any password.
fn excerpt(sql: &str) -> String {
    let line = sql.lines().next().unwrap_or_default();
    let password = line.to_ascii_lowercase().find("password '").map(|offset| offset + "password".len());
    let shown: String = line[..password.unwrap_or(line.len())].chars().take(EXCERPT_CHARS).collect();
    format!("{}{}", escape(&shown, &[]), if shown.len() < sql.len() { " ..." } else { "" })
}
