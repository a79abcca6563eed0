//! Maps the keys and policies of a backup to those of the cluster. This module does no I/O.

use flotilla_placement::PolicySet;
use flotilla_types::{Key, KeySpan, keys};

use crate::{PrefixRewrite, RestoreTarget, SqlPlan};

/// Consecutive keys of the backup, and where they go.
struct Mapping {
    source: KeySpan,
    /// `None` if the keys stay as they are.
    rewrite: Option<PrefixRewrite>,
}

/// The keys that a restore reads and writes. The mapping preserves their order.
pub(super) struct Plan {
    /// Ordered by source, and without overlaps.
    mappings: Vec<Mapping>,
    /// The spans of the cluster that the restore writes to.
    pub(super) destinations: Vec<KeySpan>,
    /// Keys of the backup that are left out although they have a mapping.
    excluded: Vec<KeySpan>,
    tables: Vec<PrefixRewrite>,
    is_cluster: bool,
}

impl Plan {
    pub(super) fn new(target: &RestoreTarget, sql: SqlPlan) -> Self {
        let (mut rewrites, mut destinations, mut unchanged) = (sql.storage, Vec::from_iter(sql.span), Vec::new());
        match target {
            RestoreTarget::Cluster => {
                unchanged.extend(flotilla_coordination::message_spans());
                unchanged.push(keys::user_span());
            }
            RestoreTarget::Table(_) => {}
            RestoreTarget::Span(span) => unchanged.push(span.clone()),
            RestoreTarget::RenamedPrefix(rewrite) => {
                rewrites.push(rewrite.clone());
                destinations.push(KeySpan::prefix(rewrite.to.clone()));
            }
        }
        destinations.extend_from_slice(&unchanged);
        let rewritten = |it: PrefixRewrite| Mapping { source: KeySpan::prefix(it.from.clone()), rewrite: Some(it) };
        let mut mappings: Vec<_> = rewrites.into_iter().map(rewritten).collect();
        mappings.extend(unchanged.into_iter().map(|source| Mapping { source, rewrite: None }));
        for pair in mappings.windows(2) {
            assert!(pair[0].source.end <= pair[1].source.start, "{} precedes {}", pair[0].source, pair[1].source);
        }
        let is_cluster = *target == RestoreTarget::Cluster;
        Self { mappings, destinations, excluded: Vec::new(), tables: sql.tables, is_cluster }
    }

    /// Leaves out `spans`, which another restore was loading at the restore time. Returns a note for each that matters.
    pub(super) fn exclude_incomplete(&mut self, spans: &[KeySpan]) -> Vec<String> {
        self.excluded = spans.iter().filter(|span| self.reads(span)).cloned().collect();
        let note = |span: &KeySpan| format!("{span} was left empty because it was still being restored at that time");
        self.excluded.iter().map(note).collect()
    }

    /// Returns the first mapping that ends above `key`.
    fn mapping_from(&self, key: &Key) -> Option<&Mapping> {
        self.mappings.get(self.mappings.partition_point(|mapping| mapping.source.end <= *key))
    }

    /// Returns whether any key of `span` in the backup is restored.
    pub(super) fn reads(&self, span: &KeySpan) -> bool {
        self.mapping_from(&span.start).is_some_and(|mapping| mapping.source.overlaps(span))
    }

    /// Returns the key in the cluster for a key of the backup, or `None` if it is not restored.
    pub(super) fn destination(&self, key: &Key) -> Option<Key> {
        if self.excluded.iter().any(|span| span.contains(key)) {
            return None;
        }
        Some(match &self.mapping_from(key).filter(|mapping| mapping.source.contains(key))?.rewrite {
            Some(PrefixRewrite { from, to }) => {
                Key::new([to.as_bytes(), &key.as_bytes()[from.as_bytes().len()..]].concat())
            }
            None => key.clone(),
        })
    }

    /// Adds the policies of the restored data to `current`, whose own policies take precedence. Returns a note for each
    /// policy that is left out.
    pub(super) fn merge_policies(&self, backup: &PolicySet, current: &mut PolicySet) -> Vec<String> {
        let mut notes = Vec::new();
        if self.is_cluster && current.default == PolicySet::default().default {
            current.default = backup.default.clone();
        } else if self.is_cluster && current.default != backup.default {
            notes.push("the default policy was already set, and was kept".to_owned());
        }
        for entry in backup.spans() {
            let table = self.tables.iter().find(|table| KeySpan::prefix(table.from.clone()) == entry.span);
            let sql = KeySpan::prefix(keys::SQL);
            let span = match table {
                Some(table) => Ok(KeySpan::prefix(table.to.clone())),
                None if !self.is_cluster => continue,
                None if entry.span.overlaps(&sql) && !entry.span.covers(&sql) => Err("it belongs to no restored table"),
                None => Ok(entry.span.clone()),
            };
            let added = span.map_err(str::to_owned).and_then(|span| {
                if current.spans().iter().any(|own| own.span == span && own.policy != entry.policy) {
                    return Err("the cluster already has one".to_owned());
                }
                current.set(span, entry.policy.clone()).map_err(|error| error.to_string())
            });
            notes.extend(added.err().map(|reason| format!("the policy of {} was left out: {reason}", entry.span)));
        }
        notes
    }
}
