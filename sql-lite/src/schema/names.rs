//! Quoting of identifiers and strings.

use std::borrow::Cow;

use md5::{Digest, Md5};
use pg_query::protobuf::KeywordKind;

/// Puts `name` in double quotes if it would otherwise not be parsed as that identifier.
pub(crate) fn quote_identifier(name: &str) -> Cow<'_, str> {
    let is_plain = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if is_plain && !is_reserved(name) { name.into() } else { format!("\"{}\"", name.replace('"', "\"\"")).into() }
}

fn is_reserved(word: &str) -> bool {
    let kind = pg_query::scan(word).ok().and_then(|scan| scan.tokens.first().map(|token| token.keyword_kind()));
    !matches!(kind, Some(KeywordKind::NoKeyword | KeywordKind::UnreservedKeyword))
}

/// Returns `text` as a string constant.
pub(crate) fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the OID under which `pg_roles` lists a role. Roles have no stored id, so it is derived from the name.
pub(crate) fn role_oid(name: &str) -> u32 {
    let hash = Md5::digest(name);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) >> 2 | 1 << 30
}
