//! The options of a `COPY` statement.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Type;
use pg_query::protobuf::DefElem;
use pg_query::{Node, NodeEnum};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Csv,
    Binary,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Header {
    Absent,
    Present,
    /// The header must have the names of the columns.
    Match,
}

/// The columns to which an option applies.
#[derive(Debug, Clone)]
pub(super) enum Selection {
    None,
    All,
    Named(Vec<String>),
}

impl Selection {
    /// Returns for each of `columns` whether it is selected.
    pub(super) fn flags(&self, columns: &[(String, Type)]) -> Vec<bool> {
        let contains = |name| matches!(self, Self::All) || matches!(self, Self::Named(names) if names.contains(name));
        columns.iter().map(|(name, _)| contains(name)).collect()
    }
}

/// The validated options of a `COPY`, with the defaults of its format.
#[derive(Debug, Clone)]
pub struct CopyOptions {
    pub(super) format: Format,
    pub(super) header: Header,
    pub(super) delimiter: u8,
    pub(super) null: String,
    pub(super) quote: u8,
    pub(super) escape: u8,
    pub(super) force_quote: Selection,
    pub(super) force_not_null: Selection,
    pub(super) force_null: Selection,
}

const NAMES: [&str; 11] = [
    "format",
    "freeze",
    "encoding",
    "header",
    "delimiter",
    "null",
    "quote",
    "escape",
    "force_quote",
    "force_not_null",
    "force_null",
];

impl CopyOptions {
    pub fn parse(options: &[Node]) -> Result<Self> {
        let given = Given::new(options)?;
        let format = match given.text("format")?.as_deref() {
            None | Some("text") => Format::Text,
            Some("csv") => Format::Csv,
            Some("binary") => Format::Binary,
            Some(other) => return Err(error!(INVALID_PARAMETER_VALUE, "COPY format \"{other}\" not recognized")),
        };
        given.check_format(format)?;
        given.check_encoding()?;
        // FREEZE only spares PostgreSQL a later VACUUM.
        given.flag("freeze", "")?;
        let header = match given.argument("header").and_then(text) {
            Some(value) if value.eq_ignore_ascii_case("match") => Header::Match,
            _ if given.flag("header", " or \"match\"")? => Header::Present,
            _ => Header::Absent,
        };
        let (delimiter, null) = if format == Format::Csv { (b',', "") } else { (b'\t', "\\N") };
        let quote = given.byte("quote")?.unwrap_or(b'"');
        let options = Self {
            format,
            header,
            delimiter: given.byte("delimiter")?.unwrap_or(delimiter),
            null: given.text("null")?.unwrap_or_else(|| null.to_owned()),
            quote,
            escape: given.byte("escape")?.unwrap_or(quote),
            force_quote: given.selection("force_quote")?,
            force_not_null: given.selection("force_not_null")?,
            force_null: given.selection("force_null")?,
        };
        options.check_consistency().map(|()| options)
    }

    pub fn is_binary(&self) -> bool {
        self.format == Format::Binary
    }

    /// Checks the options that depend on the direction or name columns. Call it before the transfer starts.
    pub fn check_use(&self, is_from: bool, columns: &[(String, Type)]) -> Result<()> {
        if self.header == Header::Match && !is_from {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot use \"match\" with HEADER in COPY TO"));
        }
        for (selection, needs_from, option) in [
            (&self.force_quote, false, "force quote"),
            (&self.force_not_null, true, "force not null"),
            (&self.force_null, true, "force null"),
        ] {
            if !matches!(selection, Selection::None) && needs_from != is_from {
                let direction = if needs_from { "FROM" } else { "TO" };
                return Err(error!(FEATURE_NOT_SUPPORTED, "COPY {option} only available using COPY {direction}"));
            }
            if let Selection::Named(names) = selection
                && let Some(name) = names.iter().find(|name| columns.iter().all(|(column, _)| column != *name))
            {
                let option = option.to_uppercase().replace(' ', "_");
                return Err(error!(INVALID_COLUMN_REFERENCE, "{option} column \"{name}\" not referenced by COPY"));
            }
        }
        Ok(())
    }

    /// Rejects the combinations with which the data could not be read back.
    fn check_consistency(&self) -> Result<()> {
        let Self { delimiter, quote, null, .. } = self;
        let is_csv = self.format == Format::Csv;
        let is_escape = matches!(delimiter, b'\\' | b'.' | b'a'..=b'z' | b'0'..=b'9');
        Err(if self.is_binary() && self.header != Header::Absent {
            error!(FEATURE_NOT_SUPPORTED, "cannot specify HEADER in BINARY mode")
        } else if b"\r\n".contains(delimiter) {
            error!(INVALID_PARAMETER_VALUE, "COPY delimiter cannot be newline or carriage return")
        } else if null.contains(['\r', '\n']) {
            error!(INVALID_PARAMETER_VALUE, "COPY null representation cannot use newline or carriage return")
        } else if !is_csv && is_escape {
            error!(INVALID_PARAMETER_VALUE, "COPY delimiter cannot be \"{}\"", char::from(*delimiter))
        } else if is_csv && delimiter == quote {
            error!(INVALID_PARAMETER_VALUE, "COPY delimiter and quote must be different")
        } else if null.as_bytes().contains(delimiter) {
            error!(FEATURE_NOT_SUPPORTED, "COPY delimiter must not appear in the NULL specification")
        } else if is_csv && null.as_bytes().contains(quote) {
            error!(FEATURE_NOT_SUPPORTED, "CSV quote character must not appear in the NULL specification")
        } else {
            return Ok(());
        })
    }
}

/// The options as they were written. All are known, and none is repeated.
struct Given<'a>(Vec<&'a DefElem>);

impl<'a> Given<'a> {
    fn new(options: &'a [Node]) -> Result<Self> {
        let mut given = Self(Vec::new());
        for option in options {
            let Some(NodeEnum::DefElem(option)) = &option.node else { return Err(SqlError::internal("not an option")) };
            if !NAMES.contains(&option.defname.as_str()) {
                return Err(error!(SYNTAX_ERROR, "option \"{}\" not recognized", option.defname).at(option.location));
            }
            if given.has(&option.defname) {
                return Err(error!(SYNTAX_ERROR, "conflicting or redundant options").at(option.location));
            }
            given.0.push(option);
        }
        Ok(given)
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|option| option.defname == name)
    }

    fn argument(&self, name: &str) -> Option<&'a NodeEnum> {
        self.0.iter().find(|option| option.defname == name)?.arg.as_ref()?.node.as_ref()
    }

    fn text(&self, name: &str) -> Result<Option<String>> {
        match self.argument(name).and_then(text) {
            None if self.has(name) => Err(error!(SYNTAX_ERROR, "{name} requires a parameter")),
            value => Ok(value),
        }
    }

    fn byte(&self, name: &str) -> Result<Option<u8>> {
        match self.text(name)?.as_ref().map(String::as_bytes) {
            None => Ok(None),
            Some([byte]) => Ok(Some(*byte)),
            Some(_) => Err(error!(FEATURE_NOT_SUPPORTED, "COPY {name} must be a single one-byte character")),
        }
    }

    /// `alternatives` lists the other valid values for the error.
    fn flag(&self, name: &str, alternatives: &str) -> Result<bool> {
        let Some(argument) = self.argument(name) else { return Ok(self.has(name)) };
        match text(argument).unwrap_or_default().to_ascii_lowercase().as_str() {
            "true" | "on" | "1" => Ok(true),
            "false" | "off" | "0" => Ok(false),
            _ => Err(error!(SYNTAX_ERROR, "{name} requires a Boolean value{alternatives}")),
        }
    }

    fn selection(&self, name: &str) -> Result<Selection> {
        match self.argument(name) {
            None if !self.has(name) => Ok(Selection::None),
            Some(NodeEnum::AStar(_)) if name == "force_quote" => Ok(Selection::All),
            Some(NodeEnum::List(list)) => {
                Ok(Selection::Named(list.items.iter().filter_map(|item| text(item.node.as_ref()?)).collect()))
            }
            _ => Err(error!(INVALID_PARAMETER_VALUE, "argument to option \"{name}\" must be a list of column names")),
        }
    }

    fn check_format(&self, format: Format) -> Result<()> {
        if let Some(name) = ["delimiter", "null"].into_iter().find(|name| format == Format::Binary && self.has(name)) {
            return Err(error!(SYNTAX_ERROR, "cannot specify {} in BINARY mode", name.to_uppercase()));
        }
        let csv_only = ["quote", "escape", "force_quote", "force_not_null", "force_null"];
        match csv_only.into_iter().find(|name| format != Format::Csv && self.has(name)) {
            Some(name) => {
                Err(error!(FEATURE_NOT_SUPPORTED, "COPY {} available only in CSV mode", name.replace('_', " ")))
            }
            None => Ok(()),
        }
    }

    fn check_encoding(&self) -> Result<()> {
        let Some(name) = self.text("encoding")? else { return Ok(()) };
        match name.to_ascii_lowercase().as_str() {
            "utf8" | "utf-8" | "utf_8" | "unicode" => Ok(()),
            _ => Err(SqlError::unsupported(format!("COPY with encoding \"{name}\""))),
        }
    }
}

fn text(argument: &NodeEnum) -> Option<String> {
    match argument {
        NodeEnum::String(value) => Some(value.sval.clone()),
        NodeEnum::Integer(value) => Some(value.ival.to_string()),
        NodeEnum::Boolean(value) => Some(value.boolval.to_string()),
        _ => None,
    }
}
