//! Tests on the simulated cluster: scripted faults, isolation anomalies and a few random seeds.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod admission;
mod anomalies;
mod backup;
mod checker;
mod clock_polls;
mod commit_age;
mod commit_faults;
mod coordination;
mod damage;
mod etcd;
mod failover;
mod false_conflicts;
mod finalization;
mod follower_reads;
mod garbage_collection;
mod gray_failures;
mod guards;
mod historical_reads;
mod job_owners;
mod large_txns;
mod lasting_faults;
mod latency;
mod local_reads;
mod lock_strengths;
mod lock_waits;
mod merges;
mod offline_ranges;
mod overload;
mod partial_partitions;
mod placement;
mod replication;
mod savepoints;
mod seeds;
mod shared_rounds;
mod single_faults;
mod sql;
mod status;
mod txn_edge_cases;
mod write_buffer;

use flotilla_sim::allocator;

#[global_allocator]
static ALLOCATOR: allocator::Counting = allocator::Counting;
