//! Integration tests that run several raftstores on one thread, with a simulated network and clock (see `world`). Start
//! with `basic`. The tests share one binary to keep compile times down.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod basic;
mod bulk;
mod consistency_checks;
mod corruption;
mod dedup;
mod deleted_entries;
mod failover;
mod feeds;
mod follower_reads;
mod gc;
mod gc_scans;
mod hot_keys;
mod large_txns;
mod leader_transfer;
mod linearizability;
mod lock_wait_queue;
mod lost_locks;
mod membership;
mod merges;
mod message_count;
mod non_voters;
mod offline;
mod one_phase_commit;
mod read_leases;
mod read_pool;
mod reads;
mod recovery;
mod reports;
mod shards;
mod shared_entries;
mod sleep;
mod snapshots_on_disk;
mod splits;
mod succession;
mod txn_edge_cases;
mod txn_protocol;
mod uninitialized;
mod world;
