//! Where statements come from: scripts, and the terminal with its history. All reads block.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor};
use std::path::{Path, PathBuf};

use rustyline::error::ReadlineError;
use rustyline::{Config, DefaultEditor};

use super::error::Error;
use super::output::print_stderr;

const HISTORY_ENTRIES_MAX: usize = 1000;

/// A sequence of lines with statements, backslash commands, and the data of `COPY FROM STDIN`.
pub(super) struct Script {
    reader: Box<dyn BufRead>,
    /// The name for error messages. `None` for text from the terminal.
    name: Option<String>,
    line: u64,
}

impl Script {
    /// Opens a file, or standard input for `-`.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        if path == Path::new("-") {
            return Ok(Self::stdin());
        }
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| Error::usage(format!("cannot open {name}: {error}")))?;
        Ok(Self { reader: Box::new(BufReader::new(file)), name: Some(name), line: 0 })
    }

    pub(super) fn stdin() -> Self {
        Self { reader: Box::new(io::stdin().lock()), name: Some("<stdin>".to_owned()), line: 0 }
    }

    /// Wraps one result of [`Terminal::read`], which has several lines if it was pasted or recalled.
    pub(super) fn typed(text: &str) -> Self {
        Self { reader: Box::new(Cursor::new(format!("{text}\n"))), name: None, line: 0 }
    }

    pub(super) const fn is_typed(&self) -> bool {
        self.name.is_none()
    }

    /// Returns the next line with its line break, or `None` at the end.
    pub(super) fn read_bytes(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let mut line = Vec::new();
        self.reader.read_until(b'\n', &mut line).map_err(|error| Error::usage(format!("cannot read: {error}")))?;
        self.line += u64::from(!line.is_empty());
        Ok((!line.is_empty()).then_some(line))
    }

    /// Returns the next line without its line feed, or `None` at the end.
    pub(super) fn read_line(&mut self) -> Result<Option<String>, Error> {
        let Some(mut line) = self.read_bytes()? else { return Ok(None) };
        line.pop_if(|last| *last == b'\n');
        String::from_utf8(line).map(Some).map_err(|_| Error::usage("the line is not valid UTF-8"))
    }

    /// Adds the name of the script and the number of the last line read to an error.
    pub(super) fn locate(&self, error: Error) -> Error {
        match &self.name {
            Some(file) if !matches!(error, Error::Output(_) | Error::InScript { .. }) => {
                Error::InScript { file: file.clone(), line: self.line, error: Box::new(error) }
            }
            _ => error,
        }
    }
}

/// The line editor of an interactive session.
pub(super) struct Terminal {
    editor: DefaultEditor,
    history_file: Option<PathBuf>,
}

impl Terminal {
    pub(super) fn open(history_file: Option<PathBuf>) -> Result<Self, Error> {
        let config = Config::builder().max_history_size(HISTORY_ENTRIES_MAX).map_err(unusable)?.build();
        let mut terminal = Self { editor: DefaultEditor::with_config(config).map_err(unusable)?, history_file };
        if terminal.history_file.as_deref().is_some_and(Path::exists) {
            terminal.access_history(|editor, path| editor.load_history(path));
        }
        Ok(terminal)
    }

    /// Returns what the user enters, `None` after Ctrl-D, and [`Error::Interrupted`] after Ctrl-C.
    pub(super) fn read(&mut self, prompt: &str) -> Result<Option<String>, Error> {
        match self.editor.readline(prompt) {
            Ok(text) => Ok(Some(text)),
            Err(ReadlineError::Eof) => Ok(None),
            Err(ReadlineError::Interrupted) => Err(Error::Interrupted),
            Err(error) => Err(unusable(error)),
        }
    }

    /// Adds an entry to the history, unless it may contain a password. The test is for the word and not for the
    /// syntax, so that it also covers mistyped statements.
    pub(super) fn remember(&mut self, entry: &str) {
        let is_secret = entry.to_ascii_lowercase().contains("password");
        if !is_secret && self.editor.add_history_entry(entry.trim()).is_ok_and(|is_added| is_added) {
            // rustyline gives the file the mode 0600.
            self.access_history(|editor, path| editor.append_history(path));
        }
    }

    /// After a failure, the history is kept only in memory.
    fn access_history(&mut self, access: impl FnOnce(&mut DefaultEditor, &Path) -> rustyline::Result<()>) {
        if let Some(path) = &self.history_file
            && let Err(error) = access(&mut self.editor, path)
        {
            print_stderr(&format!("warning: cannot keep the history in {}: {error}", path.display()));
            self.history_file = None;
        }
    }
}

fn unusable(error: ReadlineError) -> Error {
    Error::usage(format!("cannot use the terminal: {error}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_history_is_private_and_has_no_passwords() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let mut terminal = Terminal::open(Some(path.clone())).unwrap();
        ["SELECT\n1;", "ALTER USER ann Password\n'secret';", "\\dt"].iter().for_each(|entry| terminal.remember(entry));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let reopened = Terminal::open(Some(path)).unwrap();
        assert_eq!(reopened.editor.history().iter().collect::<Vec<_>>(), ["SELECT\n1;", "\\dt"]);
    }
}
