//! The syntax of backslash commands.

use std::path::PathBuf;

use super::catalog::{self, Listing};
use super::error::Error;

pub(super) const HELP: &str = r"End a statement with a semicolon. A backslash command takes a line of its own.

  \q                 quit (also Ctrl-D)
  \?                 show this help
  \c [DATABASE]      open a new connection, by default to the same database
  \i FILE            run the script in a file
  \x [on|off]        print each column on its own line
  \timing [on|off]   print the duration of each statement

  \l  [PATTERN]      list databases
  \dn [PATTERN]      list schemas
  \dt [PATTERN]      list tables
  \di [PATTERN]      list indexes
  \dv [PATTERN]      list views
  \ds [PATTERN]      list sequences
  \du [PATTERN]      list users and roles
  \d                 list tables, views and sequences
  \d NAME            describe a table, view, sequence or index

In a PATTERN, * matches any characters and ? matches one. It may start with a schema, as in shop.* or *.*.
Ctrl-C cancels the running statement, or discards the unfinished one. Ctrl-R searches the history.";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    Quit,
    Help,
    Connect(Option<String>),
    Include(PathBuf),
    /// Forbids all other commands until `Unrestrict` with the same key. A dump protects itself in this way against
    /// commands that a malicious server has put into it.
    Restrict(String),
    Unrestrict(String),
    /// Selects an encoding that needs no conversion, and so has no effect. A dump has this before some `\connect`s.
    Encoding,
    /// `None` toggles the setting, here and in `Timing`.
    Expanded(Option<bool>),
    Timing(Option<bool>),
    /// Runs this catalog query.
    List(String),
    /// Describes the relation with this name, which is in SQL syntax.
    Describe(String),
}

impl Command {
    /// Parses a line that starts with a backslash. The argument is the rest of the line, without a final semicolon.
    pub(super) fn parse(line: &str) -> Result<Self, Error> {
        let line = line.trim().trim_end_matches(';').trim_end();
        let (name, argument) = match line.split_once(char::is_whitespace) {
            Some((name, argument)) => (name, Some(argument.trim_start())),
            None => (line, None),
        };
        let list = |listing| Self::List(catalog::list(listing, argument));
        Ok(match (name, argument) {
            (r"\q" | r"\quit", _) => Self::Quit,
            (r"\?", _) => Self::Help,
            (r"\c" | r"\connect", _) => match database_name(argument.unwrap_or_default()) {
                (name, "") => Self::Connect(name),
                _ => return Err(Error::usage(format!("{name} takes only the name of a database"))),
            },
            (r"\restrict", Some(key)) => Self::Restrict(key.to_owned()),
            (r"\unrestrict", Some(key)) => Self::Unrestrict(key.to_owned()),
            (r"\restrict" | r"\unrestrict", None) => return Err(Error::usage(format!("{name} needs a key"))),
            (r"\encoding", Some(encoding)) if ["UTF8", "SQL_ASCII"].contains(&encoding) => Self::Encoding,
            (r"\i" | r"\include", Some(path)) if path != "-" => Self::Include(unquote(path).into()),
            (r"\i" | r"\include", _) => return Err(Error::usage(format!("{name} needs the name of a file"))),
            (r"\x", _) => Self::Expanded(argument.map(switch).transpose()?),
            (r"\timing", _) => Self::Timing(argument.map(switch).transpose()?),
            (r"\l" | r"\list", _) => list(Listing::Databases),
            (r"\dn", _) => list(Listing::Schemas),
            (r"\du", _) => list(Listing::Roles),
            (r"\dt", _) => list(Listing::Relations("r")),
            (r"\di", _) => list(Listing::Relations("i")),
            (r"\dv", _) => list(Listing::Relations("v")),
            (r"\ds", _) => list(Listing::Relations("S")),
            (r"\d", Some(name)) if !name.contains(['*', '?']) => Self::Describe(name.to_owned()),
            (r"\d", _) => list(Listing::Relations("rvS")),
            (r"\copy", _) => return Err(Error::usage(r"\copy is not supported; use COPY with STDIN or STDOUT")),
            _ => return Err(Error::usage(format!(r"unknown command {name}; \? lists the commands"))),
        })
    }
}

/// Returns the database in the arguments of `\connect`, or `None` for the current one, and the further arguments.
/// `pg_dump` writes an unusual name as a connection string: `-reuse-previous=on "dbname='a b'"`.
pub(super) fn database_name(mut arguments: &str) -> (Option<String>, &str) {
    if arguments.starts_with("-reuse-previous") {
        arguments = arguments.split_once(char::is_whitespace).unwrap_or_default().1.trim_start();
    }
    let (argument, rest) = first_argument(arguments);
    let name = match argument.strip_prefix("dbname=") {
        Some(value) => {
            let value = value.strip_prefix('\'').and_then(|value| value.strip_suffix('\'')).unwrap_or(value);
            value.split(r"\\").map(|part| part.replace('\\', "")).collect::<Vec<_>>().join(r"\")
        }
        None if argument == "-" => String::new(),
        None => argument,
    };
    (Some(name).filter(|name| !name.is_empty()), rest.trim())
}

/// Splits off the first argument, without its quotes. Within them, a quote is written twice.
fn first_argument(arguments: &str) -> (String, &str) {
    let Some(quote) = arguments.chars().next().filter(|first| ['"', '\''].contains(first)) else {
        let (word, rest) = arguments.split_once(char::is_whitespace).unwrap_or((arguments, ""));
        return (word.trim_end_matches(';').to_owned(), rest);
    };
    let (mut argument, mut rest) = (String::new(), &arguments[1..]);
    loop {
        let (part, after) = rest.split_once(quote).unwrap_or((rest, ""));
        argument.push_str(part);
        let Some(after) = after.strip_prefix(quote) else { return (argument, after) };
        argument.push(quote);
        rest = after;
    }
}

fn unquote(text: &str) -> &str {
    ['\'', '"'].iter().find_map(|&quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}

fn switch(text: &str) -> Result<bool, Error> {
    match text.to_ascii_lowercase().as_str() {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(Error::usage(format!("expected on or off, not \"{text}\""))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_may_have_quotes_and_a_semicolon() {
        let parse = |line| Command::parse(line).map_err(|error| error.to_string());
        assert_eq!(parse(r" \c  shop ;"), Ok(Command::Connect(Some("shop".to_owned()))));
        assert_eq!(parse("\\i 'my file.sql'\r"), Ok(Command::Include("my file.sql".into())));
        assert_eq!(parse(r#"\d "My Table";"#), Ok(Command::Describe("\"My Table\"".to_owned())));
        assert_eq!(parse(r"\x OFF"), Ok(Command::Expanded(Some(false))));
        assert!([r"\x maybe", r"\i", r"\dx", r"\c shop ann"].into_iter().all(|line| parse(line).is_err()));
    }

    #[test]
    fn connect_names_a_database_in_any_of_psqls_forms() {
        for (arguments, name, rest) in [
            ("shop ann", Some("shop"), "ann"),
            ("\"A \"\"b\"\"\" ann", Some("A \"b\""), "ann"),
            (r#"-reuse-previous=on "dbname='it\'s \\ x'""#, Some(r"it's \ x"), ""),
            ("'a b'", Some("a b"), ""),
            ("- ann", None, "ann"),
            ("", None, ""),
        ] {
            assert_eq!(database_name(arguments), (name.map(str::to_owned), rest), "{arguments}");
        }
    }
}
