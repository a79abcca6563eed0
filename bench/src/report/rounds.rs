//! Statistics over repeated rounds of a measurement.
//!
//! The speed of a shared machine drifts within minutes. Two systems are therefore compared within each round, where
//! they ran seconds apart, and the median of these ratios is reported.

use std::fmt;

use serde::Serialize;

use super::run::Run;

/// The median and spread of a ratio over several rounds.
#[derive(Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    min: f64,
    max: f64,
}

impl Ratio {
    /// Summarises the per-round ratios. Returns `None` if there are none.
    pub(crate) fn new(rounds: Vec<f64>) -> Option<Self> {
        let (min, max) = (rounds.iter().copied().reduce(f64::min)?, rounds.iter().copied().reduce(f64::max)?);
        Some(Self { median: median(rounds)?, min, max })
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2} to {:.2})", self.median, self.min, self.max)
    }
}

/// Returns the median, or `None` if `values` is empty.
pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let upper = *values.get(middle)?;
    Some(if values.len() % 2 == 1 { upper } else { f64::midpoint(values[middle - 1], upper) })
}

/// Returns the first failed run, so that no failure is hidden, or else the run with the median throughput. Returns
/// `None` if `rounds` is empty.
pub(crate) fn median_run(mut rounds: Vec<Run>) -> Option<Run> {
    if let Some(failed) = rounds.iter().position(Run::failed) {
        return Some(rounds.swap_remove(failed));
    }
    rounds.sort_by(|a, b| a.operations_per_second.total_cmp(&b.operations_per_second));
    (!rounds.is_empty()).then(|| rounds.swap_remove(rounds.len() / 2))
}

/// Returns all failed runs and the run with the median throughput, which is last unless it failed too. Failed runs rank
/// below all others when the median is chosen.
pub(crate) fn failed_and_median(mut rounds: Vec<Run>) -> Vec<Run> {
    let rank = |run: &Run| if run.failed() { -1.0 } else { run.operations_per_second };
    rounds.sort_by(|a, b| rank(a).total_cmp(&rank(b)));
    let middle = rounds.len() / 2;
    let reported = rounds.into_iter().enumerate().filter(|(index, run)| *index == middle || run.failed());
    reported.map(|(_, run)| run).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_has_median_and_spread_of_rounds() {
        let ratio = |rounds: &[f64]| Ratio::new(rounds.to_vec());
        assert!(ratio(&[]).is_none());
        let odd = ratio(&[3.0, 1.0, 2.0]).unwrap();
        assert_eq!((odd.median, odd.min, odd.max), (2.0, 1.0, 3.0));
        assert_eq!(ratio(&[4.0, 1.0]).unwrap().median, 2.5);
    }

    #[test]
    fn failed_rounds_are_reported_and_rank_lowest() {
        let run = |(per_second, fails): &(u32, bool)| -> Run {
            let errors = if *fails { serde_json::json!({ "AMBIGUOUS": 1 }) } else { serde_json::json!({}) };
            let run = serde_json::json!({
                "clients": 1, "seconds": 1, "operations_per_second": per_second, "kinds": [], "errors": errors,
                "rejected": 1, "unsent": 0, "slowest_client_share": 1, "timeline": [],
            });
            serde_json::from_value(run).unwrap()
        };
        let reported = |rounds: &[(u32, bool)]| -> Vec<u32> {
            let reported = failed_and_median(rounds.iter().map(run).collect());
            reported.iter().map(|run| run.operations_per_second as u32).collect()
        };
        assert_eq!(reported(&[(3, false), (1, false), (2, false)]), [2]);
        assert_eq!(reported(&[(3, false), (9, true), (2, false)]), [9, 2]);
        assert_eq!(reported(&[(3, false), (9, true), (2, true)]), [9, 2], "the median is itself a failed round");
    }
}
