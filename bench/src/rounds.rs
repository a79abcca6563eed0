//! What several rounds of the same measurement come to.
//!
//! A shared machine changes its speed within minutes. So two things are compared within each round, where they were measured seconds apart,
//! and what is told is the median of these ratios.

use std::fmt;

use serde::Serialize;

use crate::report::Run;

/// One figure over another, in each of the rounds.
#[derive(Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    min: f64,
    max: f64,
}

impl Ratio {
    /// `None` if there were no rounds.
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

/// The figure in the middle, or the mean of the two there.
pub(crate) fn median(mut figures: Vec<f64>) -> Option<f64> {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    let upper = *figures.get(middle)?;
    Some(if figures.len() % 2 == 1 { upper } else { f64::midpoint(figures[middle - 1], upper) })
}

/// The run with the median throughput, or one that failed, which must not hide behind the others; `None` if there is none.
pub(crate) fn median_run(mut rounds: Vec<Run>) -> Option<Run> {
    if let Some(failed) = rounds.iter().position(Run::failed) {
        return Some(rounds.swap_remove(failed));
    }
    rounds.sort_by(|a, b| a.operations_per_second.total_cmp(&b.operations_per_second));
    (!rounds.is_empty()).then(|| rounds.swap_remove(rounds.len() / 2))
}

/// The rounds that failed, and last the one with the median throughput. Those that failed count as the slowest: they neither hide behind the
/// others, nor hide them.
pub(crate) fn failed_and_median(mut rounds: Vec<Run>) -> Vec<Run> {
    let done = |run: &Run| if run.failed() { -1.0 } else { run.operations_per_second };
    rounds.sort_by(|a, b| done(a).total_cmp(&done(b)));
    let middle = rounds.len() / 2;
    let told = rounds.into_iter().enumerate().filter(|(place, run)| *place == middle || run.failed());
    told.map(|(_, run)| run).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_the_median_of_its_rounds_with_their_spread() {
        let ratio = |rounds: &[f64]| Ratio::new(rounds.to_vec());
        assert!(ratio(&[]).is_none());
        let odd = ratio(&[3.0, 1.0, 2.0]).unwrap();
        assert_eq!((odd.median, odd.min, odd.max), (2.0, 1.0, 3.0));
        assert_eq!(ratio(&[4.0, 1.0]).unwrap().median, 2.5);
    }

    #[test]
    fn a_round_that_failed_is_told_beside_the_median_and_counts_as_the_slowest() {
        let run = |(per_second, fails): &(u32, bool)| -> Run {
            let errors = if *fails { serde_json::json!({ "AMBIGUOUS": 1 }) } else { serde_json::json!({}) };
            let run = serde_json::json!({
                "clients": 1, "seconds": 1, "operations_per_second": per_second, "kinds": [], "errors": errors,
                "refused": 1, "unsent": 0, "slowest_client_share": 1, "time_line": [],
            });
            serde_json::from_value(run).unwrap()
        };
        let told = |rounds: &[(u32, bool)]| -> Vec<u32> {
            let told = failed_and_median(rounds.iter().map(run).collect());
            told.iter().map(|run| run.operations_per_second as u32).collect()
        };
        assert_eq!(told(&[(3, false), (1, false), (2, false)]), [2]);
        assert_eq!(told(&[(3, false), (9, true), (2, false)]), [9, 2]);
        assert_eq!(told(&[(3, false), (9, true), (2, true)]), [9, 2], "no good one stands for them");
    }
}
