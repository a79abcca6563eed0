//! A reference model of etcd's KV service, which keeps a map of all keys for each revision. It shares no code with the
//! implementation, and knows nothing of leases except their ids.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd::protocol::compare::{CompareResult, TargetUnion};
use flotilla_etcd::protocol::range_request::{SortOrder, SortTarget};
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::response_op::Response;
use flotilla_etcd::protocol::{
    Compare, DeleteRangeResponse, Event, EventType, KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseOp, TxnRequest, TxnResponse,
};
use flotilla_etcd::{EtcdError, Result};

pub(super) type Keys = BTreeMap<Bytes, KeyValue>;

/// Returns whether the fields `key` and `range_end` of a request select `candidate`.
pub(super) fn selects(key: &[u8], range_end: &[u8], candidate: &[u8]) -> bool {
    match range_end {
        [] => candidate == key,
        [0] => candidate >= key,
        _ => key <= candidate && candidate < range_end,
    }
}

/// Orders the events of each revision by key. A bulk deletion may report its keys in another order than etcd.
pub(super) fn sorted(mut events: Vec<Event>) -> Vec<Event> {
    events.sort_by_key(|event| event.kv.as_ref().map(|kv| (kv.mod_revision, kv.key.clone())));
    events
}

/// The keys while one revision is written.
pub(super) struct Draft {
    pub(super) keys: Keys,
    pub(super) events: Vec<Event>,
    revision: i64,
}

impl Draft {
    pub(super) fn after(keys: &Keys, revision: i64) -> Self {
        Self { keys: keys.clone(), events: Vec::new(), revision: revision + 1 }
    }

    pub(super) fn put(&mut self, kv: KeyValue) {
        let prev_kv = self.keys.insert(kv.key.clone(), kv.clone());
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv });
    }

    /// Deletes the keys that `matches` accepts, and returns them.
    pub(super) fn delete(&mut self, matches: impl Fn(&KeyValue) -> bool) -> Vec<KeyValue> {
        let deleted: Vec<_> = self.keys.values().filter(|kv| matches(kv)).cloned().collect();
        for old in &deleted {
            let kv = KeyValue { key: old.key.clone(), mod_revision: self.revision, ..KeyValue::default() };
            let prev_kv = self.keys.remove(&old.key);
            self.events.push(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv });
        }
        deleted
    }
}

/// Runs a request on the last of `states`, which are indexed by revision. Returns its response without any header, and
/// its events.
pub(super) fn evaluate(states: &[Keys], compact_revision: i64, request: &Request) -> Result<(Response, Vec<Event>)> {
    let revision = states.len() - 1;
    let mut model = Model { states, compact_revision, draft: Draft::after(&states[revision], revision as i64) };
    Ok((model.run(request)?, sorted(model.draft.events)))
}

struct Model<'a> {
    states: &'a [Keys],
    compact_revision: i64,
    draft: Draft,
}

impl Model<'_> {
    fn run(&mut self, request: &Request) -> Result<Response> {
        Ok(match request {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)?),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
            Request::RequestDeleteRange(delete) => {
                let found = self.draft.delete(|kv| selects(&delete.key, &delete.range_end, &kv.key));
                let (deleted, prev_kvs) = (found.len() as i64, if delete.prev_kv { found } else { Vec::new() });
                Response::ResponseDeleteRange(DeleteRangeResponse { header: None, deleted, prev_kvs })
            }
            Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)?),
        })
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let keys = match request.revision {
            0 => &self.draft.keys,
            revision if revision < self.compact_revision => return Err(EtcdError::COMPACTED),
            revision => self.states.get(revision as usize).ok_or(EtcdError::FUTURE_REVISION)?,
        };
        let mut kvs: Vec<_> =
            keys.values().filter(|kv| selects(&request.key, &request.range_end, &kv.key)).cloned().collect();
        let count = kvs.len() as i64;
        let is_at_most = |revision, max| max == 0 || revision <= max;
        kvs.retain(|kv| kv.mod_revision >= request.min_mod_revision && !request.count_only);
        kvs.retain(|kv| is_at_most(kv.create_revision, request.max_create_revision));
        kvs.sort_by(|left, right| {
            let ordering = match request.sort_target() {
                SortTarget::Key => left.key.cmp(&right.key),
                SortTarget::Version => left.version.cmp(&right.version),
                SortTarget::Create => left.create_revision.cmp(&right.create_revision),
                SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
                SortTarget::Value => left.value.cmp(&right.value),
            };
            if request.sort_order() == SortOrder::Descend { ordering.reverse() } else { ordering }
        });
        let more = request.limit > 0 && kvs.len() as i64 > request.limit;
        if more {
            kvs.truncate(request.limit as usize);
        }
        kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
        Ok(RangeResponse { header: None, kvs, more, count })
    }

    fn put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        let (previous, revision) = (self.draft.keys.get(&request.key).cloned(), self.draft.revision);
        let old = || previous.as_ref().ok_or(EtcdError::KEY_NOT_FOUND);
        self.draft.put(KeyValue {
            key: request.key.clone(),
            create_revision: previous.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(1, |old| old.version + 1),
            value: if request.ignore_value { old()?.value.clone() } else { request.value.clone() },
            lease: if request.ignore_lease { old()?.lease } else { request.lease },
        });
        Ok(PutResponse { header: None, prev_kv: previous.filter(|_| request.prev_kv) })
    }

    fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        // The comparisons of a nested transaction do not see the writes of the outer one.
        let succeeded = request.compare.iter().all(|compare| holds(&self.states[self.states.len() - 1], compare));
        let mut responses = Vec::new();
        for op in if succeeded { &request.success } else { &request.failure } {
            responses.push(ResponseOp { response: op.request.as_ref().map(|request| self.run(request)).transpose()? });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }
}

fn holds(keys: &Keys, compare: &Compare) -> bool {
    let satisfies = |kv: &KeyValue| {
        let ordering = match compare.target_union.as_ref().expect("the workload sets an operand") {
            TargetUnion::Version(version) => kv.version.cmp(version),
            TargetUnion::CreateRevision(revision) => kv.create_revision.cmp(revision),
            TargetUnion::ModRevision(revision) => kv.mod_revision.cmp(revision),
            TargetUnion::Value(value) => kv.value.cmp(value),
            TargetUnion::Lease(lease) => kv.lease.cmp(lease),
        };
        match compare.result() {
            CompareResult::Equal => ordering.is_eq(),
            CompareResult::NotEqual => ordering.is_ne(),
            CompareResult::Greater => ordering.is_gt(),
            CompareResult::Less => ordering.is_lt(),
        }
    };
    let found: Vec<_> = keys.values().filter(|kv| selects(&compare.key, &compare.range_end, &kv.key)).collect();
    if found.is_empty() {
        return !matches!(compare.target_union, Some(TargetUnion::Value(_))) && satisfies(&KeyValue::default());
    }
    found.into_iter().all(satisfies)
}
