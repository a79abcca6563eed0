//! How much load there is: so many clients that wait for their answers (closed loop), or so many operations a second,
//! whether or not earlier ones were answered (open loop).
//!
//! In an open loop a slow target is not asked less, as the users of a service do not wait for each other either. The
//! latency of an operation counts from when it should have begun, so that those which had to wait for a free client show
//! what they waited (coordinated omission).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::Failure;
use crate::args::RunArgs;
use crate::report::Run;
use crate::rounds::failed_and_median;

/// The rate that a ramp begins with, if none is named.
const RAMP_FIRST: u32 = 1_000;
/// How often each rate from the knee on has its turn, of which the median counts: a single run may meet a compaction, or none.
const ROUNDS: usize = 7;
/// Shortest sleep between releases: what the harness itself may add to a latency, about.
const SLEEP_MIN: Duration = Duration::from_micros(100);
/// Longest sleep, so that the end of a run is noticed.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The load of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// How many clients there are: the most operations under way at once.
    pub(crate) clients: u32,
    /// Operations a second; `None` in a closed loop.
    pub(crate) rate: Option<u32>,
}

/// Does one run after the other, for each load that was asked for. Each has a seed of its own: with the same one it would use the same
/// keys again, which caches and memtables hold since the run before.
pub(crate) async fn each_load(
    args: &RunArgs,
    mut work: impl AsyncFnMut(&RunArgs, Load) -> Result<Run, Failure>,
) -> Result<Vec<Run>, Failure> {
    let mut own = args.clone();
    let mut run = async |load| {
        own.seed = own.seed.wrapping_add(1);
        work(&own, load).await
    };
    let mut runs = Vec::new();
    for clients in args.clients.iter().copied() {
        if args.ramp {
            let mut ramp = Ramp::new(args.rate.first().copied().unwrap_or(RAMP_FIRST));
            while let Some(rate) = ramp.next {
                let load = Load { clients, rate: Some(rate) };
                let mut done = run(load).await?;
                if !done.keeps_up() {
                    // Something else may have had the machine.
                    runs.push(std::mem::replace(&mut done, run(load).await?));
                }
                ramp.tried(rate, done.keeps_up());
                runs.push(done);
            }
            let mut rounds: Vec<_> = args.beyond.iter().map(|times| (*times, Vec::new())).collect();
            let rates = rounds.len();
            for turn in 0..ROUNDS * rates {
                // Another one begins each round: compactions come at intervals, and should not always meet the same.
                let (times, runs) = &mut rounds[(turn + turn / rates) % rates];
                runs.push(run(Load { clients, rate: Some(ramp.kept.max(1).saturating_mul(*times)) }).await?);
            }
            runs.extend(rounds.into_iter().flat_map(|(_, runs)| failed_and_median(runs)));
        } else if args.rate.is_empty() {
            runs.push(run(Load { clients, rate: None }).await?);
        } else {
            for rate in &args.rate {
                runs.push(run(Load { clients, rate: Some(*rate) }).await?);
            }
        }
    }
    Ok(runs)
}

/// Finds the highest rate with which a target keeps up: doubles until it does not, then halves the gap.
#[derive(Debug)]
struct Ramp {
    /// The highest rate that was kept up with; 0 before there was one.
    kept: u32,
    /// The lowest rate that was not.
    lost: Option<u32>,
    next: Option<u32>,
}

impl Ramp {
    const fn new(first: u32) -> Self {
        Self { kept: 0, lost: None, next: Some(first) }
    }

    fn tried(&mut self, rate: u32, kept_up: bool) {
        match kept_up {
            true => self.kept = rate,
            false => self.lost = Some(rate),
        }
        self.next = match self.lost {
            None => self.kept.checked_mul(2),
            // A tenth is what one run differs from the next anyway.
            Some(lost) => {
                (lost - self.kept > lost / 10).then_some(self.kept.midpoint(lost)).filter(|rate| *rate > self.kept)
            }
        };
    }
}

/// Says when operations begin. The queue of those that are due is a number, however long it grows.
pub(crate) struct Arrivals {
    shared: Arc<Schedule>,
    pacer: Option<JoinHandle<()>>,
}

struct Schedule {
    began: Instant,
    rate: f64,
    /// Operations that are due and were not taken yet.
    due: Semaphore,
    taken: AtomicU64,
}

impl Arrivals {
    /// From now on, so many operations a second.
    pub(crate) fn start(rate: u32) -> Self {
        let schedule =
            Schedule { began: Instant::now(), rate: f64::from(rate), due: Semaphore::new(0), taken: AtomicU64::new(0) };
        let shared = Arc::new(schedule);
        // A thread of its own, because timers of the runtime tick in milliseconds.
        let pacer = std::thread::spawn({
            let shared = Arc::clone(&shared);
            move || shared.release()
        });
        Self { shared, pacer: Some(pacer) }
    }

    /// Waits until the next operation is due, and says since when it is; `None` after [`Arrivals::stop`].
    pub(crate) async fn next(&self) -> Option<Instant> {
        self.shared.due.acquire().await.ok()?.forget();
        Some(self.shared.at(self.shared.taken.fetch_add(1, Ordering::Relaxed)))
    }

    /// How many operations have been due for so long and were not taken.
    pub(crate) fn overdue(&self, since: Duration) -> u64 {
        let until = self.shared.began.elapsed().saturating_sub(since);
        let due = (until.as_secs_f64() * self.shared.rate) as u64;
        due.saturating_sub(self.shared.taken.load(Ordering::Relaxed))
    }

    /// Nothing is due any more.
    pub(crate) fn stop(&self) {
        self.shared.due.close();
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.stop();
        if let Some(pacer) = self.pacer.take() {
            // It has nothing to tell.
            let _ = pacer.join();
        }
    }
}

impl Schedule {
    fn at(&self, number: u64) -> Instant {
        self.began + Duration::from_secs_f64(number as f64 / self.rate)
    }

    fn release(&self) {
        let mut released = 0;
        while !self.due.is_closed() {
            let due = (self.began.elapsed().as_secs_f64() * self.rate) as u64 + 1;
            self.due.add_permits((due - released) as usize);
            released = due;
            let pause = self.at(released).saturating_duration_since(Instant::now());
            std::thread::sleep(pause.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ramp_ends_close_below_the_knee() {
        for (first, knee) in [(1_000, 13_700), (1_000, 300), (500, 500), (7, 1_000_000)] {
            let (mut ramp, mut tries) = (Ramp::new(first), 0);
            while let Some(rate) = ramp.next {
                ramp.tried(rate, rate <= knee);
                tries += 1;
            }
            assert!(ramp.kept <= knee && f64::from(ramp.kept) > f64::from(knee) * 0.89, "{ramp:?}, {knee}");
            assert!(tries < 25, "{tries}");
        }
    }

    #[test]
    fn what_is_due_and_was_not_taken_is_overdue_after_a_while() {
        let began = Instant::now().checked_sub(Duration::from_secs(2)).unwrap();
        let shared = Schedule { began, rate: 10.0, due: Semaphore::new(0), taken: AtomicU64::new(3) };
        let arrivals = Arrivals { shared: Arc::new(shared), pacer: None };
        assert!(arrivals.overdue(Duration::ZERO) >= 17);
        assert_eq!(arrivals.overdue(Duration::from_secs(3_600)), 0);
    }

    #[tokio::test]
    async fn operations_are_due_at_their_time_and_not_before() {
        let arrivals = Arrivals::start(2_000);
        let began = arrivals.shared.began;
        for number in 0..100 {
            let at = arrivals.next().await.unwrap();
            assert!(at <= Instant::now());
            assert_eq!(at, began + Duration::from_secs_f64(f64::from(number) / 2_000.0));
        }
        arrivals.stop();
        assert!(arrivals.next().await.is_none());
    }
}
