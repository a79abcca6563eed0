//! Checks that the etcd workload finishes after all faults are healed, and checks its history.

use std::time::Duration;

use super::recovery::eventually;
use crate::run::Run;

const SETTLED_WITHIN: Duration = Duration::from_secs(90);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the watchers have caught up, all leases have ended, and only the rows of the keys are left.
pub(crate) fn workload_ends(run: &mut Run) {
    eventually(run, SETTLED_WITHIN, CHECK_INTERVAL, |run| run.etcd.as_ref().map_or(Ok(()), |it| it.settle(&run.world)));
    // Even if the keyspaces have not settled, a violation in the history says more about the cause.
    if let Some(Err(violation)) = run.etcd.take().map(|etcd| etcd.finish(&mut run.world)) {
        run.world.fail(violation);
    }
}
