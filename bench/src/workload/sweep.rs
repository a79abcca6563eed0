//! Runs a workload at a series of load levels: the client counts and rates on the command line, or a ramp.
//!
//! A ramp searches for the *knee*, the highest rate that the target sustains, and can then measure multiples of it.

use crate::args::RunArgs;
use crate::error::BenchError;
use crate::report::Run;
use crate::report::rounds::failed_and_median;
use crate::runner::pace::Load;

/// Initial rate of a ramp without `--rate`, in operations per second.
const RAMP_FIRST: u32 = 1_000;

/// Number of runs at each multiple of the knee rate. The median is reported, because a single run may or may not
/// coincide with a compaction.
const ROUNDS: usize = 7;

/// Calls `work` for each load level that `args` requests and returns the runs to report.
///
/// Each run gets a new seed. A repeated seed would select the keys that the previous run left in caches and memtables.
pub(crate) async fn each_load(
    args: &RunArgs,
    mut work: impl AsyncFnMut(&RunArgs, Load) -> Result<Run, BenchError>,
) -> Result<Vec<Run>, BenchError> {
    let mut run_args = args.clone();
    let mut run = async |load| {
        run_args.seed = run_args.seed.wrapping_add(1);
        work(&run_args, load).await
    };
    let mut runs = Vec::new();
    for clients in args.clients.iter().copied() {
        if args.ramp {
            let mut ramp = Ramp::new(args.rate.first().copied().unwrap_or(RAMP_FIRST));
            while let Some(rate) = ramp.next {
                let load = Load { clients, rate: Some(rate) };
                let mut done = run(load).await?;
                if !done.sustains_rate() {
                    // Retry once: another process may have disturbed the run.
                    runs.push(std::mem::replace(&mut done, run(load).await?));
                }
                ramp.tried(rate, done.sustains_rate());
                runs.push(done);
            }
            let mut rounds: Vec<_> = args.knee_multiples.iter().map(|factor| (*factor, Vec::new())).collect();
            let rates = rounds.len();
            for index in 0..ROUNDS * rates {
                // Rotate the order in each round, so that periodic compactions do not always hit the same rate.
                let (factor, runs) = &mut rounds[(index + index / rates) % rates];
                runs.push(run(Load { clients, rate: Some(ramp.sustained.max(1).saturating_mul(*factor)) }).await?);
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

/// Searches for the highest sustainable rate: doubles the rate until the target falls behind, then bisects.
#[derive(Debug)]
struct Ramp {
    /// Highest rate that the target sustained, or 0 if there is none yet.
    sustained: u32,
    /// Lowest rate that the target did not sustain.
    unsustained: Option<u32>,
    /// The rate to try next, or `None` when the search has finished.
    next: Option<u32>,
}

impl Ramp {
    const fn new(first: u32) -> Self {
        Self { sustained: 0, unsustained: None, next: Some(first) }
    }

    fn tried(&mut self, rate: u32, sustained: bool) {
        match sustained {
            true => self.sustained = rate,
            false => self.unsustained = Some(rate),
        }
        self.next = match self.unsustained {
            None => self.sustained.checked_mul(2),
            // Stop at a precision of 10%, which is the usual variation between runs.
            Some(unsustained) => (unsustained - self.sustained > unsustained / 10)
                .then_some(self.sustained.midpoint(unsustained))
                .filter(|rate| *rate > self.sustained),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ramp_ends_just_below_the_knee() {
        for (first, knee) in [(1_000, 13_700), (1_000, 300), (500, 500), (7, 1_000_000)] {
            let (mut ramp, mut tries) = (Ramp::new(first), 0);
            while let Some(rate) = ramp.next {
                ramp.tried(rate, rate <= knee);
                tries += 1;
            }
            assert!(ramp.sustained <= knee && f64::from(ramp.sustained) > f64::from(knee) * 0.89, "{ramp:?}, {knee}");
            assert!(tries < 25, "{tries}");
        }
    }
}
