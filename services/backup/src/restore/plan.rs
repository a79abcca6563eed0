//! Maps the keys and policies of a backup to those of the cluster. This module does no I/O.

use flotilla_placement::PolicySet;
use flotilla_system::auth::SpanSet;
use flotilla_types::{KeySpan, keys};

use crate::etcd::{self, Keyspaces, RestoredKeyspace};
use crate::tasks::KeyMap;
use crate::{PrefixRewrite, RestoreTarget, SqlPlan};

/// The keys that a restore reads and writes.
pub(super) struct Plan {
    pub(super) keys: KeyMap,
    /// The spans of the cluster that the restore writes to.
    pub(super) destinations: Vec<KeySpan>,
    /// The tables, or the etcd keyspace, whose policies follow their keys.
    renamed: Vec<PrefixRewrite>,
    is_cluster: bool,
}

impl Plan {
    pub(super) fn new(target: &RestoreTarget, sql: SqlPlan, keyspaces: &[RestoredKeyspace]) -> Self {
        let (mut rewrites, mut destinations, mut unchanged) = (sql.storage, Vec::from_iter(sql.span), Vec::new());
        let mut renamed = sql.tables;
        match target {
            RestoreTarget::Cluster => {
                unchanged.extend(flotilla_coordination::message_spans());
                unchanged.extend(keyspaces.iter().map(|keyspace| keyspace.source.span()));
                unchanged.push(keys::user_span());
            }
            RestoreTarget::Table(_) | RestoreTarget::Tables(_) | RestoreTarget::Database { .. } => {}
            RestoreTarget::EtcdKeyspace { .. } => {
                for RestoredKeyspace { source, destination, .. } in keyspaces {
                    let rewrite = PrefixRewrite { from: source.span().start, to: destination.span().start };
                    rewrites.push(rewrite.clone());
                    renamed.push(rewrite);
                    destinations.push(destination.span());
                }
            }
            RestoreTarget::Span(span) => unchanged.push(span.clone()),
            RestoreTarget::RenamedPrefix(rewrite) => {
                rewrites.push(rewrite.clone());
                destinations.push(KeySpan::prefix(rewrite.to.clone()));
            }
        }
        destinations.extend_from_slice(&unchanged);
        let is_cluster = *target == RestoreTarget::Cluster;
        Self { keys: KeyMap::new(rewrites, unchanged), destinations, renamed, is_cluster }
    }

    /// Returns the plan of a standby, which copies all keys as they are. It cannot know which will be used.
    pub(super) fn following(self) -> Self {
        let mut destinations = vec![KeySpan { start: keys::SQL_TABLES, end: keys::SQL_TEMPORARY }];
        destinations.extend(flotilla_coordination::message_spans());
        destinations.extend([etcd::SPAN, keys::user_span()]);
        Self { keys: KeyMap::new(Vec::new(), destinations.clone()), destinations, ..self }
    }

    /// Returns the plan of a standby's last step. It loads the logs of the etcd keyspaces, and deletes the keys that a
    /// restore leaves out.
    pub(super) fn promoting(self, keyspaces: &Keyspaces, incomplete: &[KeySpan]) -> Self {
        let omitted: Vec<_> = keyspaces.omitted.iter().map(|(span, _)| span).chain(incomplete).cloned().collect();
        let logs = keyspaces.restored.iter().map(|keyspace| keyspace.source.log_span());
        let mut keys =
            KeyMap::new(Vec::new(), SpanSet::from(logs.chain(omitted.clone()).collect::<Vec<_>>()).spans().to_vec());
        keys.exclude(&omitted);
        Self { keys, ..self.following() }
    }

    /// Leaves out `spans`, which another restore was loading at the restore time. Returns a note for each that matters.
    pub(super) fn exclude_incomplete(&mut self, spans: &[KeySpan]) -> Vec<String> {
        let note = |span: &KeySpan| format!("{span} was left empty because it was still being restored at that time");
        self.keys.exclude(spans).iter().map(note).collect()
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
            let rewrite = self.renamed.iter().find(|rewrite| KeySpan::prefix(rewrite.from.clone()) == entry.span);
            let sql = KeySpan::prefix(keys::SQL);
            let span = match rewrite {
                Some(rewrite) => Ok(KeySpan::prefix(rewrite.to.clone())),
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
