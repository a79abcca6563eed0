//! Finds the trace context that a client has attached to a query string in the format of sqlcommenter
//! (<https://google.github.io/sqlcommenter/spec/>): `SELECT 1 /*route='%2F',traceparent='00-...-01'*/`.
//!
//! Only a comment at the end or at the start counts. That needs no scan of the statement, and a string constant with
//! such a comment in it cannot be mistaken for one.

use std::ops::Range;

use flotilla_types::TraceParent;

const FIELD: &str = "traceparent='";

/// Returns the valid `traceparent` of a query string, and the byte offsets of its text.
pub fn find_traceparent(sql: &str) -> Option<(TraceParent, Range<usize>)> {
    let in_comment = |comment: Range<usize>| {
        let start = comment.start + sql.get(comment.clone())?.find(FIELD)? + FIELD.len();
        let (value, _) = sql[start..comment.end].split_once('\'')?;
        Some((value.parse().ok()?, start..start + value.len()))
    };
    let trailing = || {
        let text = sql.trim_end_matches(|c: char| c == ';' || c.is_ascii_whitespace()).strip_suffix("*/")?;
        in_comment(text.rfind("/*")?..text.len())
    };
    let leading = || in_comment(0..sql.trim_ascii_start().starts_with("/*").then(|| sql.find("*/"))??);
    trailing().or_else(leading)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::Shape;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn only_a_first_or_last_comment_has_a_traceparent() {
        let find = |sql: &str| find_traceparent(&sql.replace('@', PARENT)).map(|(parent, _)| parent.to_string());
        for sql in [
            "SELECT 'é' /*traceparent='@'*/",
            "SELECT 1 /* a */ /*route='%2F',traceparent='@',z='1'*/ ;\n",
            "SELECT 1; /* traceparent='@' */",
            " /*traceparent='@'*/ SELECT 1 /* a */",
        ] {
            assert_eq!(find(sql).as_deref(), Some(PARENT), "{sql}");
        }
        for sql in [
            "SELECT $$/*traceparent='@'*/$$",
            "/* a */ SELECT traceparent='@' FROM t /* b */",
            "SELECT 1 /*traceparent='00-1-2-01'*/",
            "SELECT 1 /*traceparent='@*/",
            "/*/",
        ] {
            assert_eq!(find(sql), None, "{sql}");
        }
    }

    #[test]
    fn statements_of_different_traces_share_their_plan() {
        let shape = |sql: &str, parent: &str| Shape::of(&sql.replace('@', parent)).unwrap().text;
        let other = PARENT.replace('4', "5");
        for sql in ["SELECT 1 /*traceparent='@'*/", "/*traceparent='@'*/ SELECT 1"] {
            assert_eq!(shape(sql, PARENT), shape(sql, &other));
        }
        let quoted = "SELECT $$/*traceparent='@'$$ -- */";
        assert_ne!(shape(quoted, PARENT), shape(quoted, &other));
    }
}
