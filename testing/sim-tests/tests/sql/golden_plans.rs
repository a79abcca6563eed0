//! Compares the plans of the statements in `sql-lite/cases/plans` with those that the files record.
//!
//! A file has blocks that are separated by an empty line. Each is a query string, followed by a line `----` and its
//! rows if it has any. `REWRITE_PLANS=1` writes the actual rows to the files, so that a change can be read as a diff.

use std::path::Path;

use super::harness::{SqlCluster, with_stack};
use super::homed_rows::with_regions;

/// Returns each block of `text`, and the same with its actual rows.
fn run_blocks(text: &str) -> Vec<(&str, String)> {
    let mut sql = if text.contains("region_column") { with_regions(1) } else { SqlCluster::new(1) };
    let session = sql.connect(1);
    let mut blocks = Vec::new();
    for block in text.trim_end().split("\n\n") {
        let query = block.split_once("\n----\n").map_or(block, |(query, _)| query);
        let rows = sql.run(&session, query);
        blocks.push((
            block,
            if rows.is_empty() { query.to_owned() } else { format!("{query}\n----\n{}", rows.join("\n")) },
        ));
    }
    blocks
}

#[test]
fn statements_have_the_plans_that_the_golden_files_record() {
    with_stack(|| {
        let mut differences = Vec::new();
        for entry in Path::new("../../sql-lite/cases/plans").read_dir().unwrap() {
            let file = entry.unwrap().path();
            let text = std::fs::read_to_string(&file).unwrap();
            let blocks = run_blocks(&text);
            if std::env::var_os("REWRITE_PLANS").is_some() {
                let actual: Vec<String> = blocks.into_iter().map(|(_, actual)| actual).collect();
                std::fs::write(&file, actual.join("\n\n") + "\n").unwrap();
                continue;
            }
            for (expected, actual) in blocks.iter().filter(|(expected, actual)| *expected != actual.as_str()) {
                differences.push(format!("{} has\n{expected}\nbut the result is\n{actual}", file.display()));
            }
        }
        assert!(differences.is_empty(), "{}\n\nSet REWRITE_PLANS=1 to accept these plans.", differences.join("\n\n"));
    });
}
