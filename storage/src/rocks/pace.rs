//! Compactions give way to clients: while many writes come, one rests three times as long as it has worked.
//!
//! Left alone it takes all that a processor and the disk give, for many seconds, and the replicas of the same ranges do so at the same time.
//! A share of time needs no figure for what the disk can do, as a limit in bytes would: when that slows down, the rests grow with it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// So much is read between two rests: as much as is given to the disk at a time.
const STEP_BYTES: usize = super::MIB;
/// Times the work before it.
const REST: u32 = 3;
/// A step that met a stall says little about the time after it.
const REST_MAX: Duration = Duration::from_secs(2);
/// What is not said again ends after so long: a store that stops waits for its compactions.
const SAID_FOR: Duration = Duration::from_secs(10);

/// Whether the compactions of an engine rest. At first they do not.
#[derive(Debug, Default)]
pub(super) struct Pace {
    slow_until: Mutex<Option<Instant>>,
    hurried: Condvar,
}

impl Pace {
    /// Has them rest for a while from `now` on.
    pub(super) fn slow(&self, now: Instant) {
        *self.slow_until() = Some(now + SAID_FOR);
    }

    /// Ends their rests, also those that have begun.
    pub(super) fn hurry(&self) {
        if self.slow_until().take().is_some() {
            self.hurried.notify_all();
        }
    }

    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.slow_until().is_some_and(|until| now < until)
    }

    fn rest(&self, at_most: Duration) {
        drop(self.hurried.wait_timeout_while(self.slow_until(), at_most, |until| until.is_some()));
    }

    /// The value is replaced as a whole, so it is good even if somebody panicked.
    fn slow_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.slow_until.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How far one compaction has come since its last rest.
#[derive(Debug)]
pub(super) struct Step {
    pace: Arc<Pace>,
    began: Instant,
    bytes: usize,
}

impl Step {
    pub(super) fn first(pace: Arc<Pace>) -> Self {
        Self { pace, began: Instant::now(), bytes: 0 }
    }

    /// Counts what was read, and blocks for a rest if one is due.
    pub(super) fn read(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            if let Some(rest) = self.rest(Instant::now()) {
                self.pace.rest(rest);
            }
            (self.began, self.bytes) = (Instant::now(), 0);
        }
    }

    fn rest(&self, now: Instant) -> Option<Duration> {
        let worked = now.saturating_duration_since(self.began);
        self.pace.is_slow(now).then(|| worked.saturating_mul(REST).min(REST_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, WriteBatch};
    use crate::rocks::{FILES_HURRIED, RocksEngine, RocksOptions};

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn rests_grow_with_the_work_before_them_and_only_while_they_are_asked_for() {
        let step = Step::first(Arc::default());
        let rest_after = |worked| step.rest(step.began + worked);
        assert_eq!(rest_after(5 * MS), None);
        step.pace.slow(step.began);
        assert_eq!(rest_after(5 * MS), Some(15 * MS));
        assert_eq!(rest_after(100 * MS), Some(300 * MS));
        assert_eq!(rest_after(REST_MAX), Some(REST_MAX));
        assert_eq!(rest_after(SAID_FOR), None, "nobody said it again");
        step.pace.hurry();
        assert_eq!(rest_after(5 * MS), None);
    }

    #[test]
    fn a_rest_comes_after_a_whole_step() {
        let mut step = Step::first(Arc::default());
        let began = step.began.checked_sub(10 * MS).unwrap();
        step.began = began;
        step.pace.slow(Instant::now() + 100 * SAID_FOR);
        step.read(STEP_BYTES - 1);
        assert_eq!(step.began, began);
        step.read(1);
        assert!(step.began - began >= 40 * MS, "ten of work and thirty of rest");
        assert_eq!(step.bytes, 0);
    }

    #[test]
    fn who_rests_is_woken_when_there_is_a_hurry() {
        let pace = Arc::new(Pace::default());
        pace.slow(Instant::now());
        let (woken, waits) = std::sync::mpsc::sync_channel(1);
        let resting = Arc::clone(&pace);
        std::thread::spawn(move || {
            resting.rest(Duration::from_secs(3_600));
            woken.send(())
        });
        assert!(waits.recv_timeout(20 * MS).is_err());
        pace.hurry();
        waits.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn an_engine_hurries_at_leisure_and_when_it_falls_behind() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions { cache_bytes: 1 << 20, background_jobs: 2 }).unwrap();
        engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        let is_slow = |leisure| {
            let now = Instant::now();
            engine.at_leisure(leisure).unwrap();
            engine.pace.is_slow(now)
        };
        assert!(is_slow(false) && !is_slow(true));
        for files in 0..FILES_HURRIED {
            assert!(is_slow(false), "{files} files wait");
            let mut batch = WriteBatch::default();
            batch.put(b"key".to_vec(), files.to_be_bytes().to_vec());
            engine.write(&batch).unwrap();
            engine.flush().unwrap();
        }
        assert!(!is_slow(false));
    }
}
