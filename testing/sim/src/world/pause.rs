//! Ends the pause of a process early.

use flotilla_types::StoreId;

use super::{SimEvent, World};

impl World {
    /// Lets a paused process continue now, with the events that have waited for the end of its pause.
    pub(crate) fn resume(&mut self, store: StoreId) {
        let now = self.now();
        let Some(host) = self.hosts.get_mut(&store).filter(|host| host.paused_until > now) else { return };
        let until = std::mem::replace(&mut host.paused_until, now);
        let waiting: Vec<_> = self.queue.range((until, 0)..=(until, u64::MAX)).map(|(key, _)| *key).collect();
        for key in waiting {
            let Some(mut event) = self.queue.remove(&key) else { continue };
            let at = match &mut event {
                SimEvent::Arrival { to, delay, .. } if *to == store => {
                    *delay = delay.saturating_sub(until - now);
                    now
                }
                SimEvent::Work(to, ..) | SimEvent::Control { to, .. } if *to == store => now,
                _ => until,
            };
            self.schedule_at(at, event);
        }
    }
}
