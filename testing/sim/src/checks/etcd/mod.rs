//! Checks what the clients of an etcd keyspace have observed against invariants E1 to E6 of `flotilla_etcd`.
//!
//! The true history has every entry of the log, and hence the keys at each revision, whether or not a client has
//! learned of it. The checks first show that the model turns the requests into exactly these revisions, and then
//! compare all responses with them. For real-time order, a request must not run before the [`Floor`] at its start.

mod model;
mod requests;
mod stored;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::KeyspaceName;
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::response_op::Response;
use flotilla_etcd::protocol::{Event, KeyValue, WatchCreateRequest, WatchResponse};
use flotilla_types::{Key, Timestamp, keys};

use self::model::{Draft, Keys, sorted};
pub(crate) use self::requests::{take_revision, visit_requests};
use self::stored::{LargeValue, Record, StoredLog, decode};
use super::versions::Versions;
use crate::runtime::time::START;
use crate::trace::Trace;

/// The name of the lock and the election, and the start of their keys, which no other request writes.
pub(crate) const LOCK_NAME: &[u8] = b"lock";
const LOCK_PREFIX: &[u8] = b"lock/";
/// The largest value that is stored in the row of its key, in bytes.
const INLINE_BYTES_MAX: usize = 256;

/// The highest revision that any client has seen, and the highest acknowledged compaction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Floor {
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
}

/// A request of the KV service.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) request: Request,
    pub(crate) began: Duration,
    pub(crate) floor: Floor,
    /// The time of the response, with its revision. `None` if the gateway has crashed first.
    pub(crate) outcome: Option<(Duration, flotilla_etcd::Result<(i64, Response)>)>,
}

#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) request: WatchCreateRequest,
    pub(crate) floor: Floor,
    /// Each with the time of its arrival. This includes the progress notifications of the whole stream.
    pub(crate) responses: Vec<(Duration, WatchResponse)>,
}

/// What the clients know about a lease whose grant was acknowledged. All times are true times.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    /// The TTL after the time at which the last acknowledged grant or keepalive was sent.
    pub(crate) promised_until: Duration,
    /// When a revocation was first sent, and when a response first reported the lease as missing.
    pub(crate) revoked_at: Option<Duration>,
    pub(crate) missing_at: Option<Duration>,
    /// The latest time at which a request was sent that found the lease.
    pub(crate) found_at: Duration,
    /// The keys that `LeaseTimeToLive` has listed, each time with the revision.
    pub(crate) listed_keys: Vec<(i64, Vec<Bytes>)>,
}

/// The observations of all clients of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) floor: Floor,
    pub(crate) calls: Vec<Call>,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) leases: BTreeMap<i64, Lease>,
    /// The key and the revision with which each client was told that it holds the lock or leads.
    pub(crate) holders: Vec<(Bytes, i64)>,
    /// The revisions of all `Compact` requests, whatever their outcome.
    pub(crate) compactions: BTreeSet<i64>,
}

/// When the stores may remove old versions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    pub(crate) gc_ttl: Duration,
    /// How far a clock may be from the true time.
    pub(crate) skew: Duration,
}

/// Fails if a head has replaced one from which it was not derived. Unlike [`Truth::read`], this holds at any time.
pub(crate) fn check_heads(name: &KeyspaceName, versions: &Versions) -> Result<(), String> {
    stored::heads(name, versions).map(drop)
}

/// The keys and the events of each revision, according to the log. Both are indexed by revision.
pub(crate) struct Truth {
    log: StoredLog,
    states: Vec<Keys>,
    events: Vec<Vec<Event>>,
    retention: Retention,
}

impl Truth {
    /// Replays the log. This can also fail because an append has committed and is not resolved yet.
    pub(crate) fn read(name: &KeyspaceName, versions: &Versions, retention: Retention) -> Result<Self, String> {
        let log = StoredLog::read(name, versions)?;
        let (mut states, mut events) = (vec![Keys::new()], vec![Vec::new()]);
        for (previous, revision) in log.revisions[1..].iter().enumerate() {
            let (mut draft, writes) = (Draft::after(&states[previous], previous as i64), &revision.writes);
            for position in 0..=writes.changes.len() {
                for delete in writes.bulk_deletes.iter().filter(|delete| delete.position as usize == position) {
                    let (range, lease) = (&delete.selection.range, delete.selection.lease);
                    let is_in_range =
                        |key: &Bytes| *key >= range.start && range.end.as_ref().is_none_or(|end| key < end);
                    draft.delete(|kv| is_in_range(&kv.key) && (lease == 0 || kv.lease == lease));
                }
                let Some(change) = writes.changes.get(position) else { break };
                match &change.current {
                    Some(record) => draft.put(key_value(change.key.clone(), record.clone())),
                    None => _ = draft.delete(|kv| kv.key == change.key),
                }
            }
            states.push(draft.keys);
            events.push(sorted(draft.events));
        }
        Ok(Self { log, states, events, retention })
    }

    fn revision(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    /// Returns the highest age that a node can compute, at the true time `at`, for the checkpoint of `revision`.
    fn checkpoint_age(&self, revision: i64, at: Duration) -> Option<Duration> {
        let checkpoint = self.log.revisions.get(revision.max(2) as usize)?.checkpoint;
        Some((START + at + self.retention.skew).saturating_sub(Duration::from_nanos(checkpoint.wall)))
    }

    /// Returns whether the checkpoint of `revision` may be below a GC threshold. That happens before the revision is
    /// compacted if no sequencer has run for half of the TTL.
    fn may_be_collected(&self, revision: i64, at: Duration) -> bool {
        self.checkpoint_age(revision, at).is_some_and(|age| age >= self.retention.gc_ttl)
    }

    /// Checks all observations.
    pub(crate) fn check(&self, history: &History, trace: &mut Trace) -> Result<(), String> {
        let unknown_writes = requests::check(self, &history.calls)?;
        history.watchers.iter().try_for_each(|watcher| watches::check(self, watcher))?;
        self.check_leases(history)?;
        self.check_holders(history)?;
        let automatic_compactions = self.check_compactions(history)?;
        let revisions = || self.log.revisions.iter();
        let deletes = || revisions().flat_map(|revision| &revision.writes.bulk_deletes);
        let responses = || history.watchers.iter().flat_map(|watcher| &watcher.responses).map(|(_, it)| it);
        let is_progress = |response: &&WatchResponse| response.events.is_empty() && !response.created;
        let epochs: BTreeSet<_> = self.log.heads.values().map(|(head, _)| head.epoch).collect();
        for (name, count) in [
            ("etcd revisions", self.states.len() - 2),
            (
                "etcd responses checked",
                history.calls.iter().filter(|it| matches!(it.outcome, Some((_, Ok(_))))).count(),
            ),
            ("etcd writes that committed with an unknown outcome", unknown_writes),
            ("etcd takeovers", epochs.len() - 1),
            ("etcd bulk deletions of ranges", deletes().filter(|delete| delete.selection.lease == 0).count()),
            ("etcd bulk deletions of leases", deletes().filter(|delete| delete.selection.lease != 0).count()),
            ("etcd revisions trimmed", revisions().filter(|revision| revision.is_trimmed).count()),
            ("etcd automatic compactions", automatic_compactions),
            ("etcd events checked", responses().map(|response| response.events.len()).sum()),
            ("etcd progress notifications checked", responses().filter(is_progress).filter(|it| !it.canceled).count()),
            ("etcd watchers cancelled as compacted", responses().filter(|response| response.canceled).count()),
            ("etcd leases expired", history.leases.values().filter(|lease| lease.revoked_at.is_none()).count()),
            ("etcd locks acquired", history.holders.len()),
        ] {
            trace.add(name, count as u64);
        }
        Ok(())
    }

    fn check_leases(&self, history: &History) -> Result<(), String> {
        for (id, lease) in &history.leases {
            let end = self.log.lease_ends.get(id).ok_or_else(|| format!("E6: lease {id} was never stored"))?;
            let Some(ended_by) = end.map(|(_, at)| at).into_iter().chain(lease.missing_at).min() else { continue };
            let is_early = ended_by < lease.promised_until && lease.revoked_at.is_none_or(|at| at > ended_by);
            if is_early || ended_by < lease.found_at {
                return Err(format!("E6: lease {id} has ended by {ended_by:?}, although it is {lease:?}"));
            }
            for (revision, listed) in &lease.listed_keys {
                let keys = self.states.get(*revision as usize).into_iter().flat_map(Keys::values);
                if !keys.filter(|kv| kv.lease == *id).map(|kv| &kv.key).eq(listed) {
                    return Err(format!("E2: lease {id} does not have the keys {listed:?} at revision {revision}"));
                }
            }
        }
        let exists_at = |lease: i64, revision: i64| {
            let ends_later = |(timestamp, _)| self.log.heads.get(&timestamp).is_some_and(|it| it.0.revision > revision);
            self.log.lease_ends.get(&lease).is_some_and(|end| end.is_none_or(ends_later))
        };
        for (revision, keys) in (0..).zip(&self.states) {
            if let Some(kv) = keys.values().find(|kv| kv.lease != 0 && !exists_at(kv.lease, revision)) {
                return Err(format!("E6: {kv:?} exists at revision {revision}, and its lease does not"));
            }
        }
        Ok(())
    }

    /// Checks mutual exclusion: a holder's key is the oldest one, which it remains until it is deleted.
    fn check_holders(&self, history: &History) -> Result<(), String> {
        for (key, revision) in &history.holders {
            let keys = self.states.get(*revision as usize).into_iter().flat_map(Keys::values);
            let oldest = keys.filter(|kv| kv.key.starts_with(LOCK_PREFIX)).min_by_key(|kv| kv.create_revision);
            if oldest.is_none_or(|oldest| oldest.key != *key) {
                return Err(format!("{key:?} has acquired the lock at revision {revision}, but {oldest:?} holds it"));
            }
        }
        Ok(())
    }

    /// Checks that only old revisions are compacted without a request, and returns how often that has happened.
    fn check_compactions(&self, history: &History) -> Result<usize, String> {
        let mut automatic = BTreeSet::new();
        for (head, written_at) in self.log.heads.values() {
            let revision = head.compact_revision;
            if revision > 0
                && !history.compactions.contains(&revision)
                && automatic.insert(revision)
                && self.checkpoint_age(revision, *written_at).is_none_or(|age| age < self.retention.gc_ttl / 2)
            {
                return Err(format!("E5: {head:?} at {written_at:?} has compacted a recent revision"));
            }
        }
        Ok(automatic.len())
    }

    /// Checks the state that a keyspace must reach without clients, after a compaction at its last revision: it has no
    /// lease, no compacted entry, and exactly the data rows of its keys.
    pub(crate) fn check_settled(&self, name: &KeyspaceName, versions: &Versions) -> Result<(), String> {
        if let Some((id, _)) = self.log.lease_ends.iter().find(|(_, end)| end.is_none()) {
            return Err(format!("E6: lease {id} does not end"));
        }
        let (head, last) = (self.log.head_by(Duration::MAX), self.revision());
        if head.compact_revision != last || head.checkpoint.revision != last {
            return Err(format!("the etcd keyspace {name} is not checkpointed and compacted: {head:?}"));
        }
        let needed_from = self.log.revisions[last as usize].checkpoint.revision + 1;
        for (number, revision) in (0..).zip(&self.log.revisions).skip(2) {
            if revision.is_trimmed != (number < needed_from) {
                return Err(format!("the log of {name} must start at revision {needed_from}, but not so at {number}"));
            }
        }
        self.check_data_rows(name, versions)
    }

    fn check_data_rows(&self, name: &KeyspaceName, versions: &Versions) -> Result<(), String> {
        let span = name.data_span();
        let rows = versions.of_span(&span);
        let mut rows: BTreeMap<&Key, &Bytes> =
            rows.filter_map(|(key, _)| Some((key, versions.row_at(key, Timestamp::MAX)?.1))).collect();
        let mut take = |parts: &[&[u8]]| {
            let key = keys::etcd(name.as_str(), parts);
            rows.remove_entry(&key).ok_or_else(|| format!("the data row {key} is missing"))
        };
        take(&[b"data/applied"])?;
        // No key has a lease any more, so any attachment is left over.
        for (key, expected) in &self.states[self.revision() as usize] {
            let (row, value) = take(&[keys::ETCD_KEYS, key])?;
            let mut found = key_value(key.clone(), decode(row, value)?);
            if expected.value.len() > INLINE_BYTES_MAX {
                let (row, value) = take(&[b"data/value/", key])?;
                found.value = decode::<LargeValue>(row, value)?.value;
            }
            if found != *expected {
                return Err(format!("the data rows of {name} have {found:?} instead of {expected:?}"));
            }
        }
        rows.keys().next().map_or(Ok(()), |key| Err(format!("the data row {key} belongs to no key")))
    }
}

fn key_value(key: Bytes, record: Record) -> KeyValue {
    let Record { create_revision, mod_revision, version, lease, value } = record;
    KeyValue { key, create_revision, mod_revision, version, value: value.unwrap_or_default(), lease }
}
