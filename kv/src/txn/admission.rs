//! The admission of a client's transaction, before its first read or write (docs/design/admission.md).

use std::time::Duration;

use flotilla_types::{Key, Priority};

use super::{AsOf, Txn};
use crate::{FirstAccess, KvError};

/// Replaces the time until the deadline for a transaction of low priority, which thus waits for half as long.
const LOW_PRIORITY_TIMEOUT: Duration = Duration::from_millis(500);

impl Txn {
    /// Returns whether [`Self::admit`] might wait. A transaction with locks never does, because others wait for it.
    #[must_use]
    pub fn needs_admission(&self) -> bool {
        self.permit.is_none()
            && self.record.meta().is_none()
            && self.options.priority != Priority::High
            && self.state.is_active()
    }

    /// Waits until the store that serves `key` has capacity for a new transaction, unless this one has been admitted.
    /// Call it before a client's step. `locks` says whether that step writes or locks.
    ///
    /// Returns whether it has waited. A read timestamp that was chosen earlier then moves to the present if it can, so
    /// the wait adds no conflicts. The caller must check its guards, as after any step.
    ///
    /// # Errors
    /// Those of [`Router::admit`](crate::Router::admit), and `Overloaded` after a short wait at low priority. They fail
    /// the transaction.
    pub async fn admit(&mut self, key: &Key, locks: bool, deadline: Duration) -> Result<bool, KvError> {
        if !self.needs_admission() {
            return Ok(false);
        }
        let access = match self.options.as_of {
            _ if locks => FirstAccess::Write,
            Some(AsOf::At(at)) => FirstAccess::Read(Some(at)),
            Some(AsOf::MaxStaleness(bound)) => FirstAccess::Read(Some(self.router.clock().physical().minus(bound))),
            None => FirstAccess::Read(None),
        };
        let wait_deadline = match self.options.priority {
            Priority::Low => deadline.min(self.router.clock().mono() + LOW_PRIORITY_TIMEOUT),
            Priority::Normal | Priority::High => deadline,
        };
        let admitted = self.router.admit_and_report(key, access, wait_deadline).await;
        let (permit, has_waited) = admitted.inspect_err(|error| self.fail(error))?;
        (self.router.admitted, self.permit) = (Some(permit.source()), Some(permit));
        let may_move = self.options.as_of.is_none() && !self.timestamps.has_fixed_snapshot() && self.reads.is_empty();
        if has_waited && may_move && self.timestamps.get().is_some() {
            let now = self.read_clock()?;
            self.refresh_to(now, deadline).await?;
        }
        Ok(has_waited)
    }
}
