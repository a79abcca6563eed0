//! Interrupts the random faults of a run for one fault that lasts until the cluster has shown that it serves in spite of
//! it (docs/design/simulation.md, "Lasting faults"). The workloads, the administrator and the driver go on meanwhile.

use std::time::Duration;

use flotilla_types::{Key, StoreId, nanoseconds};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::final_checks::recovery::within;
use super::liveness::{POLL_INTERVAL, Probes};
use super::range_changes::Kind;
use super::{Plan, Run};
use crate::faults::{self, Fault, LastingFault};
use crate::runtime::time::MAX_OFFSET;
use crate::workload::sql::SqlWorkload;
use crate::world::World;

/// How long the stores may take to restart and to trust their clocks again after the random faults.
const RESTARTED_WITHIN: Duration = Duration::from_secs(30);
/// How long to wait for a change of a range to take its first step.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause before each round of probes, in milliseconds. The second round often comes after the driver has
/// declared a store dead.
const PAUSES_MS: [u64; 2] = [500, 8000];
/// An additional pause before the second round, in which a store with hung files or too little CPU goes out of service.
const DETECTION_TIME: Duration = Duration::from_secs(12);
/// Longer than these pauses and the bounds of both rounds.
const FAULT_TIME_MAX: Duration = Duration::from_secs(130);

impl Run {
    /// Ends the random faults, checks liveness during one lasting fault, and lets the random faults continue.
    pub(super) fn check_lasting_fault(&mut self) {
        let duplicate_rate = self.world.duplicate_rate;
        self.plans.retain(|_, plan| *plan != Plan::Fault);
        self.stop_faults();
        if !within(self, RESTARTED_WITHIN, all_stores_serve) && self.world.failures.is_empty() {
            return self.world.fail(format!("a store does not serve {RESTARTED_WITHIN:?} after healing"));
        }
        let targets = self.start_change_and_aim();
        let LastingFault { faults, unhealthy } = faults::draw_lasting(&mut self.world, targets);
        self.world.trace.count("lasting faults");
        let is_gray = faults.iter().any(|fault| matches!(fault, Fault::Hang(..) | Fault::Starve(..)));
        let pauses_min = [Duration::ZERO, DETECTION_TIME * u32::from(is_gray)];
        for fault in faults {
            self.world.inject(&fault, FAULT_TIME_MAX);
            self.plan(FAULT_TIME_MAX, Plan::EndFault(fault));
        }
        for (pause_min, pause_ms) in pauses_min.into_iter().zip(PAUSES_MS) {
            let pause = pause_min + Duration::from_millis(self.world.random.random_range(0..pause_ms));
            self.run_until(self.world.now() + pause);
            let mut probes = Probes::start(&mut self.world, &unhealthy, self.sql.as_ref().and_then(SqlWorkload::probe));
            while !probes.poll(&mut self.world) && self.world.failures.is_empty() {
                self.run_until(self.world.now() + POLL_INTERVAL);
            }
        }
        self.stop_faults();
        (self.faults_stopped, self.world.duplicate_rate) = (false, duplicate_rate);
        self.plan(self.profile.interval, Plan::Fault);
    }

    /// Starts a change of a range, and runs until a random moment shortly after its first step. Returns two different
    /// stores, which are mostly the leaders of the ranges on both sides of the change's key.
    fn start_change_and_aim(&mut self) -> [StoreId; 2] {
        // Merges have the most steps, and many of them cannot begin.
        let kinds = [Kind::Split, Kind::Transfer, Kind::Move, Kind::Merge, Kind::Merge, Kind::Merge];
        let kind = kinds[self.world.random.random_range(0..kinds.len())];
        let key = self.start_change(kind, None).unwrap_or(Key::MIN);
        let observe = |world: &World| -> Vec<_> {
            let replicas = world.up().into_iter().filter_map(|store| world.replica_of(store, &key));
            match kind {
                // A merge may move the replicas first.
                Kind::Merge => replicas.filter(|it| it.merge.is_some()).map(|it| (it.descriptor, it.leads)).collect(),
                _ => replicas.map(|it| (it.descriptor, it.leads)).collect(),
            }
        };
        let (before, limit) = (observe(&self.world), self.world.now() + CHANGE_TIMEOUT);
        while observe(&self.world) == before && self.world.now() < limit && self.world.failures.is_empty() {
            self.run_until(self.world.now() + Duration::from_millis(2));
        }
        self.world.trace.add("lasting faults during a change of a range", u64::from(self.world.now() < limit));
        // Every order of magnitude from 0.1 ms to 100 ms is equally likely.
        let delay = Duration::from_micros(100).mul_f64(10f64.powf(self.world.random.random_range(0.0..3.0)));
        self.run_until(self.world.now() + delay);
        draw_targets(&mut self.world, &key)
    }
}

fn all_stores_serve(world: &World) -> bool {
    let mut members = world.hosts.values().filter(|host| host.fenced.is_none() && !host.is_removed);
    members.all(|host| {
        host.node.as_ref().is_some_and(|node| {
            // Its peers drop the messages of a store whose HLC is still ahead.
            let is_ahead = node.clock.peek().wall > nanoseconds(node.clock.physical() + MAX_OFFSET);
            !is_ahead && !node.clock.is_suspended()
        })
    })
}

/// Chooses two different stores. Each is mostly the known leader of a range that contains `key` or ends there.
fn draw_targets(world: &mut World, key: &Key) -> [StoreId; 2] {
    let replicas = world.hosts.values().filter_map(|host| host.node.as_ref()).flat_map(|node| node.raftstore.status());
    let near = replicas.filter(|it| it.descriptor.span.contains(key) || it.descriptor.span.end == *key);
    let (mut leaders, mut all): (Vec<_>, _) = (near.filter_map(|it| it.leader).collect(), world.up());
    [(); 2].map(|()| {
        let leader = leaders.choose(&mut world.random).filter(|_| world.random.random_bool(0.8));
        let store = *leader.or_else(|| all.choose(&mut world.random)).expect("at least two stores are running");
        leaders.retain(|other| *other != store);
        all.retain(|other| *other != store);
        store
    })
}
