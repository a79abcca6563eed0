//! The keyspaces of the etcd API in backups, restores and recoveries.

use flotilla_backup::RestoreTarget;
use flotilla_etcd::admin::{self, KeyspaceAdmin};
use flotilla_etcd::protocol::watch_request::RequestUnion;
use flotilla_etcd::protocol::{
    CompactionRequest, DeleteRangeRequest, KeyValue, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest,
};
use flotilla_etcd::{EtcdConfig, EtcdError, KeyspaceName, Session};
use flotilla_types::{KeySpan, Timestamp, keys};
use futures::{StreamExt, stream};

use super::harness::{BackupCluster, GATEWAY, HOUR, SECOND, assert_contains, bytes};
use super::repairs::find;
use crate::etcd::harness::{Responses, prefix};

pub(super) const MAIN: &str = "main";
const COPY: &str = "copy";

fn keyspace(name: &str) -> KeyspaceName {
    name.parse().unwrap()
}

fn target(new_name: &str) -> RestoreTarget {
    RestoreTarget::EtcdKeyspace { name: MAIN.to_owned(), new_name: Some(new_name.to_owned()) }
}

/// Returns a value that is stored apart from its key.
fn large(text: &str) -> String {
    format!("{text:>300}")
}

/// Returns a cluster in which the deletion of ten keys is a bulk deletion.
fn cluster(config: EtcdConfig) -> BackupCluster {
    let mut sim = BackupCluster::new(1);
    sim.configure_etcd(EtcdConfig { bulk_delete_bytes: 2000, ..config });
    sim
}

/// Requests of etcd clients. All keys start with a slash, and all writes go to [`MAIN`].
impl BackupCluster {
    pub(super) fn etcd_client(&mut self, name: &str) -> Session {
        self.etcd_session(GATEWAY, &keyspace(name)).unwrap()
    }

    pub(super) fn etcd_put(&mut self, key: &str, value: &str, lease: i64) -> ResponseHeader {
        let request = PutRequest { key: bytes(key), value: bytes(value), lease, ..PutRequest::default() };
        let client = self.etcd_client(MAIN);
        self.ok(client.put(request, self.deadline())).header.unwrap()
    }

    fn etcd_delete(&mut self, keys: &str) {
        let (RangeRequest { key, range_end, .. }, client) = (prefix(keys), self.etcd_client(MAIN));
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        assert!(self.ok(client.delete_range(request, self.deadline())).deleted > 0);
    }

    fn etcd_grant(&mut self, id: i64) {
        let client = self.etcd_client(MAIN);
        self.ok(client.lease_grant(LeaseGrantRequest { ttl: 3600, id }, self.deadline()));
    }

    pub(super) fn etcd_revoke(&mut self, name: &str, id: i64) {
        let client = self.etcd_client(name);
        self.ok(client.lease_revoke(LeaseRevokeRequest { id }, self.deadline()));
    }

    fn etcd_range(&mut self, name: &str, revision: i64) -> Result<RangeResponse, EtcdError> {
        let (request, client, deadline) =
            (RangeRequest { revision, ..prefix("/") }, self.etcd_client(name), self.deadline());
        self.run(client.range(&request, deadline))
    }

    #[track_caller]
    pub(super) fn etcd_list(&mut self, name: &str) -> Vec<KeyValue> {
        self.etcd_range(name, 0).unwrap().kvs
    }

    pub(super) fn etcd_keys(&mut self, name: &str) -> Vec<String> {
        self.etcd_list(name).iter().map(|found| String::from_utf8(found.key.to_vec()).unwrap()).collect()
    }

    /// Writes small and large values, and one key with the lease 1. Returns the last header.
    pub(super) fn etcd_fill(&mut self) -> ResponseHeader {
        self.etcd_grant(1);
        self.etcd_put("/leased", "value", 1);
        for number in 0..10 {
            self.etcd_put(&format!("/many/{number}"), "value", 0);
        }
        self.etcd_put("/large", &large("first"), 0);
        self.etcd_put("/small", "first", 0)
    }

    /// Returns a watcher that has been created.
    fn etcd_watch(&mut self, name: &str, start_revision: i64) -> Responses {
        let RangeRequest { key, range_end, .. } = prefix("/");
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses = self.etcd_client(name).watch(stream::iter([request]).boxed(), false);
        assert!(self.run(responses.next()).unwrap().unwrap().created);
        responses
    }

    #[track_caller]
    fn assert_compacted(&mut self, watcher: &mut Responses) {
        let response = self.run(watcher.next()).unwrap().unwrap();
        assert!(response.canceled && response.compact_revision > 0 && response.events.is_empty(), "{response:?}");
    }

    /// Asserts that a client whose last response had the header `seen` must list again, and can then go on.
    #[track_caller]
    pub(super) fn assert_starts_again(&mut self, seen: ResponseHeader) {
        let header = self.etcd_range(MAIN, 0).unwrap().header.unwrap();
        assert!(header.revision > seen.revision + 1 && header.raft_term > seen.raft_term, "{header:?} after {seen:?}");
        assert_eq!(self.etcd_range(MAIN, seen.revision), Err(EtcdError::COMPACTED));
        let mut resumed = self.etcd_watch(MAIN, seen.revision + 1);
        self.assert_compacted(&mut resumed);
        let mut watcher = self.etcd_watch(MAIN, header.revision + 1);
        assert_eq!(self.etcd_put("/next", "value", 0).revision, header.revision + 1);
        assert_eq!(self.run(watcher.next()).unwrap().unwrap().events.len(), 1);
    }

    pub(super) fn etcd_drop(&mut self, name: &str) {
        let (router, name) = (self.router(), keyspace(name));
        let listed = self.ok(admin::list(&router, self.deadline()));
        let id = listed.iter().find(|status| status.name == name).unwrap().id;
        let (admin, mut resume) = (KeyspaceAdmin::new(router, name, id), None);
        while let Some(next) = self.ok(admin.drop_step(resume.take(), self.deadline())).resume {
            resume = Some(next);
        }
    }

    /// Waits for the next checkpoint, and returns a time after it.
    fn after_checkpoint(&mut self) -> Timestamp {
        self.advance(3 * SECOND);
        let at = self.write(&["time"], "value");
        self.advance(SECOND);
        at
    }
}

#[test]
fn every_restore_in_place_continues_above_all_earlier_revisions() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.etcd_fill();
    sim.full_backup();
    let expected = sim.etcd_list(MAIN);
    let started = sim.start_restore(target(MAIN), None);
    assert_contains(sim.failure(started), "etcd keyspace main is in use");
    for _ in 0..2 {
        let seen = sim.etcd_put("/small", "not in the backup", 0);
        sim.etcd_drop(MAIN);
        // The endpoint creates the keyspace again.
        assert!(sim.etcd_list(MAIN).is_empty());
        let mut watcher = sim.etcd_watch(MAIN, 0);
        sim.restore(target(MAIN), None);
        sim.assert_compacted(&mut watcher);
        assert_eq!(sim.etcd_list(MAIN), expected);
        sim.assert_starts_again(seen);
    }
}

#[test]
fn new_cluster_gets_the_leases_and_the_entries_after_the_last_checkpoint() {
    let source = &mut cluster(EtcdConfig { checkpoint_interval: HOUR, ..EtcdConfig::default() });
    source.etcd_fill();
    source.etcd_delete("/many/");
    source.after_checkpoint();
    source.etcd_put("/large", &large("second"), 1);
    source.etcd_delete("/small");
    let seen = source.etcd_put("/new", "value", 0);
    source.full_backup();

    let sim = &mut source.another();
    let mut watcher = sim.etcd_watch(MAIN, 0);
    sim.restore(RestoreTarget::Cluster, None);
    sim.assert_compacted(&mut watcher);
    assert_eq!(sim.etcd_list(MAIN), source.etcd_list(MAIN));
    sim.etcd_revoke(MAIN, 1);
    assert_eq!(sim.etcd_keys(MAIN), ["/new"]);
    sim.assert_starts_again(seen);
}

#[test]
fn incremental_backup_needs_no_history_of_the_log() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.etcd_fill();
    let full = sim.full_backup();
    sim.etcd_grant(2);
    sim.etcd_put("/ended", "value", 2);
    sim.etcd_put("/small", "second", 0);
    let (between, mut earlier) = (sim.after_checkpoint(), sim.etcd_list(MAIN));
    sim.etcd_revoke(MAIN, 2);
    sim.etcd_delete("/many/");
    sim.advance(270 * SECOND);
    sim.wait_for_gc(&keyspace(MAIN).head_key(), full.id.timestamp());
    sim.etcd_put("/large", &large("last"), 0);
    assert_eq!(sim.incremental_backup().full, full.id);
    assert_eq!(sim.protections(), [""; 0]);

    sim.restore(target(COPY), None);
    assert_eq!(sim.etcd_list(COPY), sim.etcd_list(MAIN));
    // The backup has only the leases that existed at its end.
    let job = sim.restore(target("earlier"), Some(between));
    assert_contains(job.progress.status, "deleted 1 key of etcd keyspace earlier whose lease is gone");
    earlier.retain(|found| found.lease != 2);
    assert_eq!(sim.etcd_list("earlier"), earlier);
}

#[test]
fn dropped_keyspace_is_restored_to_an_earlier_time() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.full_backup();
    sim.etcd_put("/large", &large("first"), 0);
    let (before, expected) = (sim.after_checkpoint(), sim.etcd_list(MAIN));
    sim.close_etcd_endpoints();
    sim.advance(40 * SECOND);
    sim.etcd_drop(MAIN);
    sim.incremental_backup();
    let started = sim.start_restore(target(MAIN), None);
    assert_contains(sim.failure(started), "no such etcd keyspace");
    sim.restore(target(MAIN), Some(before));
    assert_eq!(sim.etcd_list(MAIN), expected);
}

#[test]
fn recovery_of_the_log_keeps_checkpointed_keys_unless_their_lease_is_lost() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.etcd_fill();
    sim.stop_replicating(&[keyspace(MAIN).log_span()]);
    sim.etcd_delete("/many/");
    sim.etcd_put("/large", &large("second"), 1);
    let expected = sim.etcd_list(MAIN);
    sim.etcd_grant(2);
    let seen = sim.etcd_put("/without-lease", "value", 2);
    let repair = sim.lose_quorum();
    assert_eq!(sim.etcd_list(MAIN), expected);
    let report = repair(sim);
    find(&report.made, "deleted 1 key of etcd keyspace main whose lease is gone");
    find(&report.needed, "etcd keyspace main may lack recent writes");
    sim.assert_starts_again(seen);
}

#[test]
fn recovery_of_the_data_rows_loses_nothing_that_the_log_has() {
    // The lost writes are in all data rows, or in those of the keys but not in the row `applied`.
    for lost in [keyspace(MAIN).data_span(), KeySpan::prefix(keys::etcd(MAIN, &[keys::ETCD_KEYS]))] {
        let sim = &mut cluster(EtcdConfig::default());
        sim.etcd_fill();
        sim.stop_replicating(&[lost]);
        sim.etcd_delete("/many/");
        sim.etcd_put("/many/3", "again", 1);
        sim.etcd_put("/large", &large("second"), 0);
        let seen = sim.etcd_put("/leased", "detached", 0);
        let expected = sim.etcd_list(MAIN);
        let repair = sim.lose_quorum();
        // No read returns the rows that were rolled back, although the repair job has not started.
        assert_eq!(sim.etcd_list(MAIN), expected);
        find(&repair(sim).made, "of etcd keyspace main, which continues at revision");
        sim.etcd_revoke(MAIN, 1);
        assert_eq!(sim.etcd_keys(MAIN), ["/large", "/leased", "/small"]);
        sim.assert_starts_again(seen);
    }
}

#[test]
fn keyspace_that_loses_all_rows_starts_above_its_earlier_revisions() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.stop_replicating(&[keyspace(MAIN).span()]);
    let seen = sim.etcd_fill();
    sim.lose_quorum()(sim);
    assert_eq!(sim.etcd_list(MAIN), []);
    sim.assert_starts_again(seen);
}

#[test]
fn repair_job_reports_the_values_that_a_compacted_log_cannot_restore() {
    let sim = &mut cluster(EtcdConfig::default());
    sim.etcd_put("/large", &large("first"), 0);
    sim.after_checkpoint();
    sim.stop_replicating(&[KeySpan::prefix(keys::etcd(MAIN, &[b"data/value/"]))]);
    sim.etcd_put("/large", &large("second"), 0);
    let seen = sim.etcd_put("/new", &large("only"), 0);
    let (request, client) = (CompactionRequest { revision: seen.revision, physical: false }, sim.etcd_client(MAIN));
    sim.ok(client.compact(request, sim.deadline()));
    // The restart closes the endpoint, so only the job can do the repair.
    let report = sim.lose_quorum()(sim);
    find(&report.needed, "has lost 1 key without a surviving value, and has the value of another revision in 1 key");
    let found = sim.etcd_list(MAIN);
    assert_eq!(Vec::from_iter(found.into_iter().map(|found| found.value)), [bytes(&large("first"))]);
    sim.assert_starts_again(seen);
}
