//! Checks a history at one isolation level: infers the version order, builds the dependency graph and finds cycles.

use super::model::{Ended, Finding, Level, Malformed, Phenomenon, Transaction};
use super::{cycles, graph, versions};

/// Returns at least one example of each phenomenon in the history, in the order of [`Phenomenon`]'s variants. Use
/// [`violation`] to check against an isolation level.
///
/// # Errors
/// Returns [`Malformed`] if the history is invalid.
pub fn phenomena(history: &[Transaction]) -> Result<Vec<Finding>, Malformed> {
    search(history, |_| true)
}

/// Returns the first finding that `level` forbids, or `None` if the history satisfies the level.
///
/// # Errors
/// Returns [`Malformed`] if the history is invalid.
pub fn violation(history: &[Transaction], level: Level) -> Result<Option<Finding>, Malformed> {
    let found = search(history, |phenomenon| level.forbids(phenomenon))?;
    Ok(found.into_iter().find(|finding| level.forbids(finding.phenomenon)))
}

/// Runs all checks, but searches only for the `wanted` types of cycle. Histories at weak levels contain many legal
/// cycles, which would be slow to enumerate.
fn search(history: &[Transaction], wanted: impl Fn(Phenomenon) -> bool) -> Result<Vec<Finding>, Malformed> {
    for (index, transaction) in history.iter().enumerate() {
        if matches!(transaction.ended, Ended::Committed(at) if at < transaction.began) {
            return Err(Malformed::EndsBeforeItBegins(index));
        }
    }
    let (versions, mut findings) = versions::Versions::of(history)?;
    let graph = graph::Graph::of(history, &versions, wanted(Phenomenon::RealTime));
    findings.extend(versions.lost_updates(history));
    findings.extend(cycles::cycles(&graph, wanted));
    findings.sort_by_key(|finding| finding.phenomenon);
    Ok(findings)
}
