//! Standard output, standard error and report files. A closed pipe is never an error, so that the results of a long
//! measurement are not lost if the reader exits.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

/// Prints a line to standard error. Unlike `eprintln!`, does not panic if that fails.
macro_rules! note {
    ($($argument:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($argument)*);
    }};
}

/// Returns the destination of tables and `result` lines: standard output, unless the `json` report goes there.
pub(crate) fn tables(json: Option<&Path>) -> impl Write + use<> {
    let to: Box<dyn Write + Send> =
        if json.is_some_and(is_dash) { Box::new(io::stderr()) } else { Box::new(io::stdout()) };
    IgnoreClosedPipe(to)
}

/// Writes a whole file, or standard output if `path` is `-`.
pub(crate) fn write_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let written = if is_dash(path) { tables(None).write_all(contents) } else { std::fs::write(path, contents) };
    written.map_err(|error| with_path(path, &error))
}

/// Opens a file, or standard input if `path` is `-`.
pub(crate) fn open_file(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if is_dash(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) })
}

/// Prefixes an error message with the file's path.
pub(crate) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn is_dash(path: &Path) -> bool {
    path == Path::new("-")
}

struct IgnoreClosedPipe<W>(W);

impl<W: Write> Write for IgnoreClosedPipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .write(bytes)
            .or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(bytes.len()) } else { Err(error) })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush().or_else(|error| if error.kind() == ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
    }
}
