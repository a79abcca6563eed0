//! The random splits, merges, leadership transfers and membership changes of a run. They are requested as an
//! administrator would, and race with each other and with the operators of the placement driver.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{ConfTarget, Key, Keyspace, SplitExpiry, keys};
use futures::{FutureExt as _, TryFutureExt as _};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Run;
use super::final_checks::recovery;
use crate::workload::kv::{KEYS, key};
use crate::workload::transactions;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Split,
    Merge,
    Transfer,
    Move,
}

impl Run {
    /// Starts a random change of a range on a random running gateway.
    pub(super) fn change_range(&mut self) {
        if self.world.up().is_empty() {
            return;
        }
        let first = self.split_keys.pop();
        let kinds = [Kind::Split, Kind::Merge, Kind::Transfer, Kind::Move];
        let kind = if first.is_some() { Kind::Split } else { kinds[self.world.random.random_range(0..kinds.len())] };
        self.start_change(kind, first);
    }

    /// Starts a change on a random running gateway, and returns its key. `first` is the key of an initial split.
    pub(super) fn start_change(&mut self, kind: Kind, first: Option<Key>) -> Option<Key> {
        let gateway = *self.world.up().choose(&mut self.world.random)?;
        // The driver may merge what a later split has divided. It keeps the initial splits, so that most transactions
        // span several ranges.
        let is_kept = first.is_some() || self.world.random.random_bool(0.3);
        let expiry = if is_kept { SplitExpiry::NEVER } else { SplitExpiry::NONE };
        let at = first.unwrap_or_else(|| self.draw_key(kind));
        let at = if kind == Kind::Merge { self.boundary_near(&at)? } else { at };
        let (services, key) = (self.world.services(gateway)?, at.clone());
        let (router, ids) = (services.router.clone(), Arc::clone(&services.ids));
        let deadline = self.world.now() + TIMEOUT;
        let members = self.world.hosts.values().filter(|host| host.fenced.is_none() && !host.is_removed);
        let mut stores: Vec<_> = members.map(|host| host.store).collect();
        let (counters, description, change) = match kind {
            Kind::Split => (["splits", "splits failed"], format!("split at {at}"), {
                let split =
                    async move { router.split_until(&at, ids.next(&router, deadline).await?, expiry, deadline).await };
                split.map_ok(drop).boxed()
            }),
            Kind::Merge => {
                let (counters, description) = ([merge_counter(&at), "merges failed"], format!("merge at {at}"));
                (counters, description, async move { router.merge(&at, deadline).await.map(drop) }.boxed())
            }
            Kind::Transfer => {
                let to = stores[self.world.random.random_range(0..stores.len())];
                let (counters, description) = (["transfers", "transfers failed"], format!("transfer {at} to {to}"));
                (counters, description, async move { router.transfer(&at, to, deadline).await }.boxed())
            }
            Kind::Move => {
                while stores.len() > 3 {
                    stores.remove(self.world.random.random_range(0..stores.len()));
                }
                let description = format!("move {at} to {stores:?}");
                let target = ConfTarget { voters: stores.into_iter().collect(), learners: Default::default() };
                let change = async move { router.change_replicas(&at, target, deadline).await.map(drop) };
                (["membership changes", "membership changes failed"], description, change.boxed())
            }
        };
        let changes = Arc::clone(&self.world.changes);
        self.world.executor.spawn(gateway, async move {
            let result = change.await.map_err(|error| error.to_string());
            changes.lock().push((counters, description, result));
        });
        Some(key)
    }

    /// Chooses a key of one of the workloads.
    fn draw_key(&mut self, kind: Kind) -> Key {
        if let Some(etcd) = &self.etcd
            && (self.is_etcd_only || self.world.random.random_bool(0.4))
            && let Some(etcd_key) = etcd.draw_key(&mut self.world)
        {
            self.world.trace.count("etcd range changes");
            etcd_key
        } else if self.world.random.random_bool(0.25)
            && let Some(coordination_key) = self.coordination.draw_key(&mut self.world.random)
        {
            self.world.trace.count("range changes in the coordination keyspace");
            coordination_key
        } else if kind != Kind::Split
            && let Some(sql_key) = self.draw_sql_range()
        {
            sql_key
        } else if self.world.random.random_bool(0.5) {
            let mut split_keys = transactions::split_keys();
            split_keys.swap_remove(self.world.random.random_range(0..split_keys.len()))
        } else {
            key(self.world.random.random_range(0..KEYS))
        }
    }

    /// Sometimes returns the first key of a random range of the SQL keyspace. The SQL workload does its own splits.
    fn draw_sql_range(&mut self) -> Option<Key> {
        if self.sql.is_none() || self.world.random.random_bool(0.4) {
            return None;
        }
        let starts = recovery::ranges(&self.world).into_values().map(|range| range.span.start);
        let starts: Vec<_> = starts.filter(|start| start.keyspace() == Keyspace::Sql).collect();
        starts.choose(&mut self.world.random).cloned()
    }

    /// Returns a boundary of the range that contains `key`, if a merge may remove one.
    fn boundary_near(&self, key: &Key) -> Option<Key> {
        let span = recovery::ranges(&self.world).into_values().find(|range| range.span.contains(key))?.span;
        [span.start, span.end].into_iter().find(keys::is_mergeable)
    }
}

/// Returns the counter of the requested merges among the keys of the workload to which `boundary` belongs.
fn merge_counter(boundary: &Key) -> &'static str {
    match boundary.keyspace() {
        Keyspace::Coordination => "merges in the coordination workload",
        Keyspace::Etcd => "merges in the etcd workload",
        Keyspace::User if *boundary < keys::user(b"t") => "merges in the key-value workload",
        Keyspace::User => "merges in the transaction workload",
        _ => "merges in the SQL workload",
    }
}
