//! What a run adds for ranges with read leases: reads that go directly to holders, and faults that are aimed at them.

use std::time::Duration;

use flotilla_types::{Key, KeySpan};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::{Plan, Run};
use crate::faults::{self, Fault};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Probes and faults are aimed at the key of one of this many newest versions.
const RECENT_VERSIONS: usize = 16;
/// The share of the faults that are aimed at a read lease, while the chosen key has one.
const AIMED_SHARE: f64 = 0.35;

impl Run {
    /// Chooses a key that was written recently, and so is likely to be written again.
    fn draw_recent_key(&mut self) -> Option<Key> {
        let (versions, all) = (self.world.versions.lock(), KeySpan::ALL);
        let recent = versions.newest_first(&all).take(RECENT_VERSIONS);
        recent.choose(&mut self.world.random).map(|position| position.key.clone())
    }

    /// Reads a recent key at a random store. Unlike a router, this also tries holders that are cut off or far behind.
    pub(super) fn probe(&mut self) {
        let store = self.world.up().choose(&mut self.world.random).copied();
        if let Some((store, key)) = store.zip(self.draw_recent_key()) {
            self.world.probe(store, &key);
        }
        self.plan(PROBE_INTERVAL, Plan::Probe);
    }

    /// Sometimes chooses faults for the leader and a holder of a busy range, and their duration.
    pub(super) fn aim_at_read_lease(&mut self) -> Option<(Vec<Fault>, Duration)> {
        if self.profile.sites.is_none() || !self.world.random.random_bool(AIMED_SHARE) {
            return None;
        }
        let key = self.draw_recent_key()?;
        let led = |store| Some((store, self.world.replica_of(store, &key).filter(|status| status.leads)?));
        let (leader, status) = self.world.up().into_iter().find_map(led)?;
        let holders = status.read_lease_holders.into_iter().filter(|holder| *holder != leader);
        let holder = holders.choose(&mut self.world.random)?;
        self.world.trace.count("faults aimed at a read lease");
        Some(faults::draw_for_read_lease(&mut self.world.random, leader, holder))
    }
}
