//! The properties that must hold in every reachable state.

use super::ReadLeases;
use super::cluster::{Cluster, Readable};
use super::configurations::Budget;
use super::range::{KEYS, Keys};
use super::rules::Rules;
use crate::rules::properties;

properties! {
    ReadLeases:
    NoWriteBelowRead "no write goes below a holder's read" no_write_below_read,
    NoStaleRead "no holder serves a stale read" no_stale_read,
}

/// L1: every write that a holder's read has not seen, whether committed before or after it, is above the read.
fn no_write_below_read(cluster: &Cluster, rules: Rules) -> bool {
    let misses_none_below =
        |it: Readable<'_>| it.missed.iter().all(|write| *write >= it.replica.highest_read(it.clock, rules));
    !cluster.observed.has_write_below_read && cluster.readable(rules).all(misses_none_below)
}

/// L2: a read of the current state sees every committed write. That includes all writes that were acknowledged, and
/// all that the leader or another holder has returned.
fn no_stale_read(cluster: &Cluster, rules: Rules) -> bool {
    cluster.readable(rules).all(|it| it.missed.is_empty() || !it.replica.covers_present(it.clock, rules))
}

/// Returns whether all operations have been completed, and every named holder serves every key again.
pub fn is_complete(cluster: &Cluster) -> bool {
    let Budget { grants, renewals, .. } = cluster.budget;
    let named = cluster.holders.iter().filter(|holder| holder.is_named).count();
    let is_served = |it: &Readable<'_>| it.replica.covers_present(it.clock, Rules::ALL);
    cluster.budget == Budget { grants, renewals, ..Budget::NONE }
        && (cluster.txn.keys == Keys::NONE || cluster.txn.outcome == Some(true))
        && cluster.observed.writes.iter().any(|writes| !writes.is_empty())
        && cluster.ranges.iter().all(|range| range.leader.in_flight().next().is_none())
        && cluster.readable(Rules::ALL).filter(is_served).count() >= named * KEYS
}
