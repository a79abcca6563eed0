//! Quoting of identifiers and strings.

use std::borrow::Cow;

use flotilla_system::auth::PREDEFINED_ROLES;
use md5::{Digest, Md5};
use pg_query::protobuf::KeywordKind;

use crate::error::{Result, error};
use crate::value::{NAME_BYTES_MAX, truncate};

/// Puts `name` in double quotes if it would otherwise not be parsed as that identifier.
pub fn quote_identifier(name: &str) -> Cow<'_, str> {
    // These became keywords after PostgreSQL 15. The grammar still takes them for the names of tables and columns.
    let is_allowed = (name.starts_with("json") || name == "merge_action") && is_plain(name);
    if is_allowed { name.into() } else { quote_type_name(name) }
}

/// Like [`quote_identifier`], for the first part of the name of a type, where the grammar allows fewer keywords.
pub fn quote_type_name(name: &str) -> Cow<'_, str> {
    if is_plain(name) && !is_reserved(name) { name.into() } else { format!("\"{}\"", name.replace('"', "\"\"")).into() }
}

fn is_plain(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

fn is_reserved(word: &str) -> bool {
    let kind = pg_query::scan(word).ok().and_then(|scan| scan.tokens.first().map(|token| token.keyword_kind()));
    !matches!(kind, Some(KeywordKind::NoKeyword | KeywordKind::UnreservedKeyword))
}

/// Returns `text` as a string constant.
pub fn quote_literal(text: &str) -> String {
    // Unlike `format!`, this allocates no spare capacity.
    ["'", text.replace('\'', "''").as_str(), "'"].concat()
}

/// Returns the OID under which `pg_roles` lists a role. Roles have no stored id, so it is derived from the name.
pub fn role_oid(name: &str) -> u32 {
    // `pg_dump` recognizes this role by the OID that it has in PostgreSQL.
    if name == super::DATABASE_OWNER_ROLE {
        return 6171;
    }
    if let Some((_, oid)) = PREDEFINED_ROLES.iter().find(|(predefined, _)| *predefined == name) {
        return *oid;
    }
    let hash = Md5::digest(name);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) >> 2 | 1 << 30
}

/// Splits a possibly qualified name, such as `sales."Order"`, into its identifiers. Unquoted ones are folded to lower
/// case. Unlike in a statement, keywords need no quotes.
pub fn split_qualified_name(text: &str) -> Result<Vec<String>> {
    let invalid = || error!(INVALID_NAME, "invalid name syntax");
    let (mut parts, mut rest) = (Vec::new(), text);
    loop {
        let (part, after) = take_identifier(rest.trim_ascii_start(), '.').ok_or_else(invalid)?;
        parts.push(truncate(&part, NAME_BYTES_MAX).to_owned());
        match after.trim_ascii_start() {
            "" => return Ok(parts),
            _ if parts.len() == 3 && after.trim_ascii_start().starts_with('.') => {
                return Err(error!(SYNTAX_ERROR, "improper relation name (too many dotted names): {text}"));
            }
            after => rest = after.strip_prefix('.').ok_or_else(invalid)?,
        }
    }
}

/// Returns the identifier at the start of `text`, and what follows it. An unquoted identifier ends at `separator` or a
/// space, and is folded to lower case. Returns `None` if there is no identifier or its closing quote is missing.
pub fn take_identifier(text: &str, separator: char) -> Option<(String, &str)> {
    let Some(mut rest) = text.strip_prefix('"') else {
        let end = text.find(|c: char| c == separator || c.is_ascii_whitespace()).unwrap_or(text.len());
        return (end > 0).then(|| (text[..end].to_ascii_lowercase(), &text[end..]));
    };
    let mut name = String::new();
    loop {
        let (piece, after) = rest.split_once('"')?;
        name.push_str(piece);
        let Some(after) = after.strip_prefix('"') else { return Some((name, after)) };
        name.push('"');
        rest = after;
    }
}
