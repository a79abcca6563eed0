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
}
