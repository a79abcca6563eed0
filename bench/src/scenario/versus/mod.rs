//! `flotilla-bench versus`: runs the same load on Flotilla and on another system, and reports the ratios of their
//! results. Every ratio is oriented so that a value above 1 favours Flotilla. `postgres-large` instead reports
//! multiples of PostgreSQL's time.

mod etcd;
mod etcd_api;
mod postgres;

use std::path::Path;

use tokio::process::Command;

use crate::args::Baseline;
use crate::error::{BenchError, ServerError};

/// Runs the comparison. Returns `false` if a run failed.
pub(crate) async fn run(baseline: &Baseline) -> Result<bool, BenchError> {
    match baseline {
        Baseline::Etcd(args) => etcd::run(args).await,
        Baseline::EtcdApi(args) => etcd_api::run(args).await,
        Baseline::Postgres(args) => postgres::run(args).await,
        Baseline::PostgresLarge(args) => postgres::large::run(args).await,
    }
}

/// Returns the first word of `program --version` that starts with a digit. `option` is the command-line option that
/// selects the program, for the error message.
pub(super) async fn version(program: &Path, option: &str) -> Result<String, ServerError> {
    let output = Command::new(program).arg("--version").output().await;
    let action = || format!("run {} (install it, or set its path with {option})", program.display());
    let output = output.map_err(|error| ServerError::System(action(), error))?;
    let output = String::from_utf8_lossy(&output.stdout);
    let version = output.split_whitespace().find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
    Ok(version.unwrap_or_default().to_owned())
}

/// Returns the order of the sides in `round`. The first side rotates, and the order of the others is reversed after
/// each full rotation.
pub(super) fn round_order<S: Clone>(sides: &[S], round: usize) -> Vec<S> {
    let mut order = sides.to_vec();
    order.rotate_left(round % sides.len());
    if round / sides.len() % 2 == 1 {
        order[1..].reverse();
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_of_sides_is_balanced_and_changes_every_round() {
        for sides in [&['a', 'b'][..], &['a', 'b', 'c']] {
            let orders: Vec<Vec<char>> = (0..2 * sides.len()).map(|round| round_order(sides, round)).collect();
            let first = |side: &char| orders.iter().filter(|order| order[0] == *side).count();
            assert!(sides.iter().all(|side| first(side) == 2), "{orders:?}");
            assert!(orders.windows(2).all(|rounds| rounds[0] != rounds[1]), "{orders:?}");
        }
    }
}
