//! What consistency checks have found about a replica (docs/design/durability.md, "Consistency checks").

use std::time::Duration;

/// How long an inconsistent leader tries to transfer leadership before it is quarantined regardless.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
struct Inconsistency {
    reason: String,
    found_at: Duration,
}

/// The outcome of consistency checks for one replica. The default is healthy.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The replica differs from the majority and is about to be quarantined.
    inconsistency: Option<Box<Inconsistency>>,
    /// The range's replicas differ and no majority agrees, so none of them can be trusted.
    diverged: bool,
    quarantine_reported: bool,
}

impl Health {
    /// Returns the health of a replica that was split off from this one.
    pub(super) fn inherit(&self) -> Self {
        Self { inconsistency: self.inconsistency.clone(), diverged: self.diverged, quarantine_reported: false }
    }

    pub(super) const fn is_inconsistent(&self) -> bool {
        self.inconsistency.is_some()
    }

    pub(super) const fn is_diverged(&self) -> bool {
        self.diverged
    }

    pub(super) fn mark_inconsistent(&mut self, reason: String, mono: Duration) {
        self.inconsistency = Some(Box::new(Inconsistency { reason, found_at: mono }));
    }

    pub(super) const fn set_diverged(&mut self, diverged: bool) {
        self.diverged = diverged;
    }

    /// Returns whether the replica was found inconsistent so recently that a leader may still try to transfer
    /// leadership.
    pub(super) fn in_transfer_grace(&self, mono: Duration) -> bool {
        self.inconsistency.as_ref().is_some_and(|found| mono.saturating_sub(found.found_at) < TRANSFER_GRACE)
    }

    /// Returns and clears the description of the inconsistency. The caller quarantines the replica.
    pub(super) fn take_inconsistency(&mut self) -> Option<String> {
        self.inconsistency.take().map(|found| found.reason)
    }

    /// Marks the replica's quarantine as reported. Returns `true` on the first call only.
    pub(super) const fn report_quarantine(&mut self) -> bool {
        !std::mem::replace(&mut self.quarantine_reported, true)
    }
}
