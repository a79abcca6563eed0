//! The gray failures of a store that keeps running: hung file operations, and a process that is starved of CPU.

use std::time::Duration;

use flotilla_types::StoreId;

use super::{SimEvent, World};
use crate::node::Work;
use crate::runtime::disk::Hang;

impl World {
    /// Makes some file operations of a store hang from now on, or with `None` lets those that hang continue.
    pub(crate) fn set_hang(&mut self, store: StoreId, hang: Option<Hang>) {
        let Some(host) = self.hosts.get_mut(&store) else { return };
        // Without cache misses, few reads would reach a file.
        if [host.disk.hang, hang].contains(&Some(Hang::Reads)) {
            host.disk.has_slow_reads = hang == Some(Hang::Reads);
        }
        host.disk.hang = hang;
        let boot = host.disk.boot;
        for (_, work) in host.node.as_mut().map(|node| std::mem::take(&mut node.hung)).unwrap_or_default() {
            self.schedule(Duration::ZERO, SimEvent::Work(store, boot, work));
        }
    }

    /// Keeps `work` until the end of the store's hang, if that affects it. Returns whether it does.
    pub(super) fn block_if_hung(&mut self, store: StoreId, work: Work) -> bool {
        let now = self.now();
        let Some(host) = self.hosts.get_mut(&store) else { return false };
        let (Some(hang), Some(node)) = (host.disk.hang, &mut host.node) else { return false };
        let is_blocked = match work {
            Work::Flush | Work::Compact | Work::Ingest(_) => hang != Hang::Reads,
            Work::Read(_) | Work::Measured | Work::Scrub => hang == Hang::Reads,
            Work::Iteration(_) => hang == Hang::WriteStall,
            Work::Liveness | Work::Synced => false,
        };
        node.hung.extend(is_blocked.then_some((now, work)));
        is_blocked
    }

    /// Lets a store's process run only for the first time in each period of the second, or with `None` all the time.
    pub(crate) fn set_starvation(&mut self, store: StoreId, starvation: Option<(Duration, Duration)>) {
        if let Some(host) = self.hosts.get_mut(&store) {
            host.starvation = starvation;
        }
        self.continue_starvation(store);
    }

    /// Pauses a starved process if its share of this period is over, and schedules the next change.
    pub(super) fn continue_starvation(&mut self, store: StoreId) {
        let now = self.now();
        let Some(host) = self.hosts.get(&store) else { return };
        let Some((runs, period)) = host.starvation else { return };
        // The periods of different stores are not aligned.
        let shifted = now + period * (store.0 % 7) as u32 / 7;
        let phase = Duration::from_nanos((shifted.as_nanos() % period.as_nanos()) as u64);
        let left = if phase < runs { runs } else { period } - phase;
        if phase >= runs && host.paused_until < now + left {
            self.pause(store, left);
        }
        self.schedule(left, SimEvent::Starvation(store));
    }
}
