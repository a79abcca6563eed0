//! The commands of a replication connection (PostgreSQL 15 manual, "Streaming Replication Protocol").

use std::collections::BTreeSet;

use flotilla_pgoutput::Lsn;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::take_identifier;
use flotilla_sql_types::value::parse_bool;

/// Maximum length of a command, in bytes.
const COMMAND_BYTES_MAX: usize = 64 << 10;
const UNSUPPORTED: [&str; 4] = ["BASE_BACKUP", "TIMELINE_HISTORY", "READ_REPLICATION_SLOT", "ALTER_REPLICATION_SLOT"];

/// What happens to the snapshot at which a new slot starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotAction {
    /// Its name is returned, for `SET TRANSACTION SNAPSHOT`.
    Export,
    /// It becomes that of the current transaction.
    Use,
    /// Nothing.
    Nothing,
}

/// A command that is not SQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// `IDENTIFY_SYSTEM`.
    IdentifySystem,
    /// `CREATE_REPLICATION_SLOT`.
    CreateSlot {
        /// The name of the slot.
        slot: String,
        /// The name of the output plugin.
        plugin: String,
        /// The option `SNAPSHOT`.
        snapshot: SnapshotAction,
    },
    /// `DROP_REPLICATION_SLOT`.
    DropSlot {
        /// The name of the slot.
        slot: String,
        /// Whether to wait until the slot is not in use.
        waits: bool,
    },
    /// `START_REPLICATION`.
    Start {
        /// The name of the slot.
        slot: String,
        /// The requested position. The stream starts at the slot's if that is higher.
        lsn: Lsn,
        /// The names of the publications, of which there is at least one.
        publications: BTreeSet<String>,
    },
}

impl Command {
    /// Parses a query string. Returns `None` if it does not start like a command, and is therefore SQL.
    ///
    /// # Errors
    /// Fails with SQLSTATE 42601 for wrong syntax, 22023 for a wrong option, and 0A000 for what Flotilla lacks.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let mut parser = Parser(text);
        let parse = match parser.word() {
            "IDENTIFY_SYSTEM" => |_: &mut Parser<'_>| Ok(Self::IdentifySystem),
            "CREATE_REPLICATION_SLOT" => |parser: &mut Parser<'_>| parser.create_slot(),
            "DROP_REPLICATION_SLOT" => {
                |parser: &mut Parser<'_>| Ok(Self::DropSlot { slot: parser.name()?, waits: parser.keyword("WAIT") })
            }
            "START_REPLICATION" => |parser: &mut Parser<'_>| parser.start(),
            word if UNSUPPORTED.contains(&word) => return Err(SqlError::unsupported(word)),
            _ => return Ok(None),
        };
        if text.len() > COMMAND_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a replication command exceeds {COMMAND_BYTES_MAX} bytes"));
        }
        let command = parse(&mut parser)?;
        parser.symbol(';');
        if parser.0.trim_ascii().is_empty() { Ok(Some(command)) } else { Err(parser.syntax_error()) }
    }

    /// Returns the command's keyword, which is also its tag.
    #[must_use]
    pub const fn tag(&self) -> &'static str {
        match self {
            Self::IdentifySystem => "IDENTIFY_SYSTEM",
            Self::CreateSlot { .. } => "CREATE_REPLICATION_SLOT",
            Self::DropSlot { .. } => "DROP_REPLICATION_SLOT",
            Self::Start { .. } => "START_REPLICATION",
        }
    }
}

/// The rest of a command.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    /// Consumes a keyword, an unquoted name, a number or an LSN. The result is empty if none comes next.
    fn word(&mut self) -> &'a str {
        let rest = self.0.trim_ascii_start();
        let end = rest.find(|c: char| !(c.is_alphanumeric() || "_$/".contains(c))).unwrap_or(rest.len());
        self.0 = &rest[end..];
        &rest[..end]
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        let mut rest = Self(self.0);
        let is_next = rest.word() == keyword;
        if is_next {
            *self = rest;
        }
        is_next
    }

    fn symbol(&mut self, symbol: char) -> bool {
        self.0.trim_ascii_start().strip_prefix(symbol).map(|rest| self.0 = rest).is_some()
    }

    /// Consumes the text between two `quote` characters, within which that character is doubled.
    fn quoted(&mut self, quote: char) -> Result<Option<String>> {
        if !self.symbol(quote) {
            return Ok(None);
        }
        let mut text = String::new();
        loop {
            let (part, rest) = self.0.split_once(quote).ok_or_else(|| self.syntax_error())?;
            text.push_str(part);
            self.0 = rest.strip_prefix(quote).unwrap_or(rest);
            if !rest.starts_with(quote) {
                return Ok(Some(text));
            }
            text.push(quote);
        }
    }

    fn name(&mut self) -> Result<String> {
        let name = self.quoted('"')?.unwrap_or_else(|| self.word().to_ascii_lowercase());
        if name.is_empty() { Err(self.syntax_error()) } else { Ok(name) }
    }

    /// Consumes a list in parentheses, if there is one. An option without a value has the value `true`.
    fn options(&mut self) -> Result<Vec<(String, String)>> {
        let mut options: Vec<(String, String)> = Vec::new();
        let mut has_more = self.symbol('(');
        while has_more {
            let name = self.name()?;
            let value = self.quoted('\'')?.or_else(|| self.name().ok()).unwrap_or_else(|| "true".to_owned());
            if options.iter().any(|(other, _)| *other == name) {
                return Err(error!(SYNTAX_ERROR, "conflicting or redundant options"));
            }
            options.push((name, value));
            has_more = self.symbol(',');
            if !has_more && !self.symbol(')') {
                return Err(self.syntax_error());
            }
        }
        Ok(options)
    }

    fn expect_logical(&mut self) -> Result<()> {
        if self.keyword("LOGICAL") { Ok(()) } else { Err(SqlError::unsupported("physical replication")) }
    }

    fn create_slot(&mut self) -> Result<Command> {
        let slot = self.name()?;
        if self.keyword("TEMPORARY") {
            return Err(SqlError::unsupported("a temporary replication slot"));
        }
        self.expect_logical()?;
        let (plugin, mut options, mut snapshot) = (self.name()?, self.options()?, SnapshotAction::Export);
        for (keyword, name, value) in [
            ("EXPORT_SNAPSHOT", "snapshot", "export"),
            ("NOEXPORT_SNAPSHOT", "snapshot", "nothing"),
            ("USE_SNAPSHOT", "snapshot", "use"),
            ("TWO_PHASE", "two_phase", "true"),
        ] {
            options.extend(self.keyword(keyword).then(|| (name.to_owned(), value.to_owned())));
        }
        for (name, value) in &options {
            match (name.as_str(), value.as_str()) {
                ("snapshot", "export") => snapshot = SnapshotAction::Export,
                ("snapshot", "use") => snapshot = SnapshotAction::Use,
                ("snapshot", "nothing") => snapshot = SnapshotAction::Nothing,
                ("snapshot", _) => return Err(invalid_option(name, value)),
                ("two_phase" | "failover", _) if parse_bool(value) == Some(false) => {}
                _ => return Err(SqlError::unsupported(format_args!("the slot option {name}"))),
            }
        }
        Ok(Command::CreateSlot { slot, plugin, snapshot })
    }

    fn start(&mut self) -> Result<Command> {
        let slot = self.keyword("SLOT").then(|| self.name()).transpose()?;
        self.expect_logical()?;
        let (slot, lsn) = slot.zip(self.word().parse().ok()).ok_or_else(|| self.syntax_error())?;
        let (mut publications, mut has_version) = (BTreeSet::new(), false);
        for (name, value) in &self.options()? {
            match (name.as_str(), value.as_str()) {
                // The later versions only add messages for transactions in progress, and those are never sent.
                ("proto_version", "1" | "2" | "3") => has_version = true,
                ("publication_names", _) => {
                    publications = publication_names(value).ok_or_else(|| invalid_option(name, value))?;
                }
                ("streaming" | "messages", _) if parse_bool(value).is_some() => {}
                ("binary" | "two_phase", _) if parse_bool(value) == Some(false) => {}
                ("origin", "any") => {}
                _ => return Err(SqlError::unsupported(format_args!("the pgoutput option {name} '{value}'"))),
            }
        }
        if !has_version || publications.is_empty() {
            return Err(error!(
                INVALID_PARAMETER_VALUE,
                "pgoutput needs the options proto_version and publication_names"
            ));
        }
        Ok(Command::Start { slot, lsn, publications })
    }

    fn syntax_error(&self) -> SqlError {
        match self.0.split_ascii_whitespace().next() {
            Some(near) => error!(SYNTAX_ERROR, "syntax error at or near \"{near}\""),
            None => error!(SYNTAX_ERROR, "syntax error at end of input"),
        }
    }
}

fn invalid_option(name: &str, value: &str) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "invalid value for option \"{name}\": \"{value}\"")
}

/// Parses identifiers that are separated by commas.
fn publication_names(mut text: &str) -> Option<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    loop {
        let (name, rest) = take_identifier(text.trim_ascii_start(), ',')?;
        names.insert(name);
        match rest.trim_ascii_start() {
            "" => return Some(names),
            rest => text = rest.strip_prefix(',')?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_real_clients_are_parsed() {
        let create = |snapshot| Command::CreateSlot { slot: "s".to_owned(), plugin: "pgoutput".to_owned(), snapshot };
        let publications = ["a", "B\"'"].map(str::to_owned).into();
        for (text, command) in [
            (" IDENTIFY_SYSTEM;", Command::IdentifySystem),
            (r#"CREATE_REPLICATION_SLOT "s"  LOGICAL pgoutput"#, create(SnapshotAction::Export)),
            ("CREATE_REPLICATION_SLOT S LOGICAL pgoutput (SNAPSHOT 'use')", create(SnapshotAction::Use)),
            (r#"CREATE_REPLICATION_SLOT s LOGICAL "pgoutput" NOEXPORT_SNAPSHOT"#, create(SnapshotAction::Nothing)),
            ("DROP_REPLICATION_SLOT s WAIT", Command::DropSlot { slot: "s".to_owned(), waits: true }),
            (
                r#"START_REPLICATION SLOT s LOGICAL 1/A ("proto_version" '3',messages,publication_names 'A, "B""''"')"#,
                Command::Start { slot: "s".to_owned(), lsn: Lsn(0x1_0000_000A), publications },
            ),
        ] {
            assert_eq!(Command::parse(text), Ok(Some(command)), "{text}");
            (0..text.len()).for_each(|length| drop(Command::parse(&text[..length])));
        }
        assert_eq!(Command::parse("SHOW wal_level"), Ok(None));
    }

    #[test]
    fn missing_features_differ_from_mistakes() {
        let start = |options: &str| format!("START_REPLICATION SLOT s LOGICAL 0/0 (publication_names 'p'{options})");
        for (text, state) in [
            (start(", proto_version '1', binary 'true'"), "0A000"),
            (start(", proto_version '3', two_phase 'on'"), "0A000"),
            (start(", proto_version '4'"), "0A000"),
            (start(""), "22023"),
            (start(", proto_version '1',"), "42601"),
            ("START_REPLICATION 0/0".to_owned(), "0A000"),
            ("CREATE_REPLICATION_SLOT s PHYSICAL".to_owned(), "0A000"),
            ("CREATE_REPLICATION_SLOT s TEMPORARY LOGICAL pgoutput".to_owned(), "0A000"),
            ("CREATE_REPLICATION_SLOT s LOGICAL pgoutput TWO_PHASE".to_owned(), "0A000"),
            ("BASE_BACKUP".to_owned(), "0A000"),
            ("DROP_REPLICATION_SLOT s; SELECT 1".to_owned(), "42601"),
        ] {
            assert_eq!(Command::parse(&text).unwrap_err().state.code(), state, "{text}");
        }
    }
}
