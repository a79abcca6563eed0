//! Keeps the error reasons of the public API and their reference consistent.

use std::collections::BTreeMap;

use flotilla_lints::read;

/// Parses a line such as `JobNotFound = "JOB_NOT_FOUND", NotFound;` into the reason and its code in capitals.
fn definition(line: &str) -> Option<(&str, String)> {
    let (reason, code) = line.split_once(" = \"")?.1.split_once("\", ")?;
    Some((reason, code.strip_suffix(';')?.to_uppercase()))
}

#[test]
fn reference_lists_every_reason_with_its_code() {
    let (source, reference) = (read("proto/src/reason.rs"), read("docs/reference/errors.md"));
    let defined: BTreeMap<_, _> = source.lines().filter_map(definition).collect();
    let rows = reference.lines().map(|line| line.split('|').map(str::trim).collect::<Vec<_>>());
    // The table begins with a header row and a separator row.
    let rows = rows.filter(|cells| cells.len() > 4).skip(2);
    let documented: BTreeMap<_, _> = rows.map(|cells| (cells[1], cells[2].replace('_', ""))).collect();
    assert!(!defined.is_empty(), "found no reasons in proto/src/reason.rs");
    assert_eq!(defined, documented, "update the table in docs/reference/errors.md");
}
