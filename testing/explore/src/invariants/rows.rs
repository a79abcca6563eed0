//! Compares the final rows with the committed writes.
//!
//! Every write returns the tags and versions of its rows, so the comparison needs no order of the transactions. The
//! versions of a row must be 0, 1, 2 and so on, and the last one must be either deleted once or in the table.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Call, Effect, History, RowVersion, Table};
use crate::schedule::ForeignKey;

#[derive(Default)]
struct Row {
    /// The committed versions, each with the time at which its statement ended.
    written: Vec<(RowVersion, Duration)>,
    deleted: Vec<RowVersion>,
    remaining: Vec<RowVersion>,
}

/// Describes the first row whose final state does not follow from the `committed` calls.
pub(super) fn mismatch<'a>(
    history: &History,
    committed: impl Iterator<Item = &'a Call>,
    foreign_key: ForeignKey,
) -> Option<String> {
    let (mut rows, mut truncated) = (BTreeMap::<(Table, i64), Row>::new(), None);
    let mut record = |table, versions: &[RowVersion], add: &dyn Fn(&mut Row, RowVersion)| {
        versions.iter().for_each(|version| add(rows.entry((table, version.tag)).or_default(), *version));
    };
    for table in Table::ALL {
        record(table, &history.before[table as usize], &|row, it| row.written.push((it, Duration::ZERO)));
        record(table, &history.after[table as usize], &|row, it| row.remaining.push(it));
    }
    for call in committed {
        let returned = || RowVersion::parse(call.rows().expect("a committed call has succeeded"));
        let write = |row: &mut Row, version| row.written.push((version, call.ended));
        match &call.step.effect {
            Effect::Write(table) => record(*table, &returned(), &write),
            Effect::Load(table, versions) => record(*table, versions, &write),
            Effect::Delete(table) => record(*table, &returned(), &|row, it| row.deleted.push(it)),
            // The exclusive lock orders a TRUNCATE with all committed writes.
            Effect::Truncate => truncated = truncated.max(Some(call.ended)),
            _ => {}
        }
    }
    rows.values_mut().for_each(|row| row.written.sort_by_key(|(it, _)| it.version));
    let parents = || rows.iter().filter(|((table, _), _)| *table == Table::Parent).map(|(_, row)| row);
    rows.iter().find_map(|((table, tag), row)| {
        let problem = |text: &str| Some(format!("the {table} with tag {tag} {text}"));
        let Some(&(last, written_at)) = row.written.last() else { return problem("was never committed") };
        if !row.written.iter().map(|(it, _)| it.version).eq(0..=last.version) {
            return problem("has lost an update, or has one that was not committed");
        }
        let is_truncated = Some(written_at) <= truncated;
        // The action of a foreign key returns nothing, so it is inferred from the parents that have had the key.
        let has_action = *table == Table::Child && matches!(foreign_key, ForeignKey::Cascade | ForeignKey::SetNull);
        let mut parents = parents().filter(|it| has_action && it.written.iter().any(|(it, _)| it.key == last.key));
        let has_lost_key = |it: &Row| !it.deleted.is_empty() || it.written.iter().any(|(it, _)| it.key != last.key);
        match (&row.deleted[..], &row.remaining[..]) {
            ([], [_]) if is_truncated => problem("has survived a TRUNCATE"),
            ([found], []) | ([], [found]) => {
                let is_last = found.version == last.version && (found.key == last.key || parents.any(has_lost_key));
                if is_last { None } else { problem("differs from its last committed version") }
            }
            ([], []) if is_truncated => None,
            ([], []) if foreign_key == ForeignKey::Cascade && parents.any(|it| !it.deleted.is_empty()) => None,
            ([], []) => problem("is lost"),
            _ => problem("exists twice, or has survived its deletion"),
        }
    })
}
