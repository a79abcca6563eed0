//! Access to the parts of the parse tree that several statements share.

use std::fmt::Debug;

pub(super) use flotilla_sql_functions::parse::{child, malformed, required, strings};
use flotilla_sql_types::error::{Result, SqlError, error};
use pg_query::protobuf::{DefElem, DropBehavior, ObjectType, RangeVar};
use pg_query::{Node, NodeEnum};

/// Returns a `Result<Vec<_>>` with the contents of a list of nodes, which must all be of one variant.
macro_rules! nodes {
    ($list:expr, $variant:ident) => {
        $list
            .iter()
            .map(|node| match &node.node {
                Some(pg_query::NodeEnum::$variant(inner)) => Ok(inner),
                _ => Err($crate::ddl::tree::malformed()),
            })
            .collect::<flotilla_sql_types::error::Result<Vec<_>>>()
    };
}
pub(super) use nodes;

/// Fails with SQLSTATE 0A000 for the first feature that is used.
pub(super) fn reject(features: &[(bool, &str)]) -> Result<()> {
    features.iter().find(|(is_used, _)| *is_used).map_or(Ok(()), |(_, feature)| Err(SqlError::unsupported(feature)))
}

pub(super) fn cascades(behavior: DropBehavior) -> bool {
    behavior == DropBehavior::DropCascade
}

/// Returns the parts of a name that may be qualified.
pub(super) fn name_parts(node: &NodeEnum) -> Result<Vec<&str>> {
    match node {
        NodeEnum::String(name) => Ok(vec![&name.sval]),
        NodeEnum::List(list) => Ok(strings(&list.items)),
        _ => Err(malformed()),
    }
}

pub(super) fn relation_name(parts: &[&str]) -> Result<RangeVar> {
    let (database, schema, name) = match *parts {
        [name] => ("", "", name),
        [schema, name] => ("", schema, name),
        [database, schema, name] => (database, schema, name),
        _ => return Err(error!(SYNTAX_ERROR, "improper relation name: {}", parts.join("."))),
    };
    let (catalogname, schemaname, relname) = (database.to_owned(), schema.to_owned(), name.to_owned());
    Ok(RangeVar { catalogname, schemaname, relname, location: -1, ..RangeVar::default() })
}

/// Returns a list of options, each of which may be given once.
pub(super) fn options(list: &[Node]) -> Result<Vec<&DefElem>> {
    let mut names = std::collections::BTreeSet::new();
    let unique = nodes!(list, DefElem)?.into_iter().map(|option| match names.insert(&option.defname) {
        true => Ok(&**option),
        false => Err(error!(SYNTAX_ERROR, "conflicting or redundant options").at(option.location)),
    });
    unique.collect()
}

/// Returns the value of an option as text.
pub(super) fn option_text(option: &DefElem) -> Result<String> {
    match option.arg.as_ref().and_then(|arg| arg.node.as_ref()) {
        Some(NodeEnum::String(text)) => Ok(text.sval.clone()),
        Some(NodeEnum::Integer(number)) => Ok(number.ival.to_string()),
        Some(NodeEnum::Float(number)) => Ok(number.fval.clone()),
        Some(NodeEnum::Boolean(value)) => Ok(value.boolval.to_string()),
        // In a list of storage parameters, the grammar takes a word that is not reserved for the name of a type.
        Some(NodeEnum::TypeName(name)) => Ok(strings(&name.names).join(".")),
        _ => Err(error!(SYNTAX_ERROR, "{} requires a parameter", option.defname)),
    }
}

/// Returns the keywords for a kind of object, such as `FOREIGN TABLE`.
pub(super) fn object_keyword(kind: ObjectType) -> String {
    match kind {
        ObjectType::ObjectMatview => "MATERIALIZED VIEW".to_owned(),
        ObjectType::ObjectFdw => "FOREIGN DATA WRAPPER".to_owned(),
        ObjectType::ObjectLargeobject => "LARGE OBJECT".to_owned(),
        ObjectType::ObjectOpclass => "OPERATOR CLASS".to_owned(),
        ObjectType::ObjectOpfamily => "OPERATOR FAMILY".to_owned(),
        ObjectType::ObjectStatisticExt => "STATISTICS".to_owned(),
        ObjectType::ObjectTsconfiguration => "TEXT SEARCH CONFIGURATION".to_owned(),
        ObjectType::ObjectTsdictionary => "TEXT SEARCH DICTIONARY".to_owned(),
        kind => keywords(&kind, "Object"),
    }
}

/// Returns a name for a statement that is not supported.
pub(super) fn statement_name(statement: &NodeEnum) -> String {
    match statement {
        NodeEnum::CreateTrigStmt(_) => "CREATE TRIGGER".to_owned(),
        NodeEnum::CompositeTypeStmt(_) => "CREATE TYPE for a composite type".to_owned(),
        NodeEnum::CreateRangeStmt(_) => "CREATE TYPE for a range type".to_owned(),
        NodeEnum::DefineStmt(define) => format!("CREATE {}", object_keyword(define.kind())),
        NodeEnum::CreateFunctionStmt(create) if create.is_procedure => "CREATE PROCEDURE".to_owned(),
        NodeEnum::CreateFdwStmt(_) => "CREATE FOREIGN DATA WRAPPER".to_owned(),
        NodeEnum::CreateOpClassStmt(_) => "CREATE OPERATOR CLASS".to_owned(),
        NodeEnum::CreateOpFamilyStmt(_) => "CREATE OPERATOR FAMILY".to_owned(),
        NodeEnum::CreateStatsStmt(_) => "CREATE STATISTICS".to_owned(),
        NodeEnum::AlterTsconfigurationStmt(_) => "ALTER TEXT SEARCH CONFIGURATION".to_owned(),
        NodeEnum::RefreshMatViewStmt(_) => "a materialized view".to_owned(),
        NodeEnum::CheckPointStmt(_) => "CHECKPOINT".to_owned(),
        NodeEnum::RuleStmt(_) => "CREATE RULE".to_owned(),
        other => keywords(other, "").trim_end_matches(" STMT").to_owned(),
    }
}

/// Turns the name of an enum's variant into keywords: `AtSetTableSpace` without `At` is `SET TABLE SPACE`.
pub(super) fn keywords(variant: &impl Debug, prefix: &str) -> String {
    /// Collects the output up to the end of the first word, and then stops the formatter.
    struct FirstWord(String);

    impl std::fmt::Write for FirstWord {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            let end = text.find(|c: char| !c.is_ascii_alphanumeric());
            self.0.push_str(&text[..end.unwrap_or(text.len())]);
            end.map_or(Ok(()), |_| Err(std::fmt::Error))
        }
    }

    let mut name = FirstWord(String::new());
    let _ = std::fmt::write(&mut name, format_args!("{variant:?}"));
    let mut words = String::new();
    for letter in name.0.strip_prefix(prefix).unwrap_or(&name.0).chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(letter.to_ascii_uppercase());
    }
    words.split(' ').map(|word| if word == "TRIG" { "TRIGGER" } else { word }).collect::<Vec<_>>().join(" ")
}
