//! Crashes at chosen steps of a transaction.

use flotilla_types::{Reply, TxnOpResult};

/// Crashes a node when the next response for a given transaction step arrives: either the gateway that receives the
/// response or the leader that sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CrashTrigger {
    pub(crate) step: Step,
    pub(crate) kills_gateway: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// A transactional write succeeded.
    Written,
    /// The transaction record was staged for a parallel commit.
    Staged,
    /// The transaction record was committed or aborted.
    Ended,
}

impl CrashTrigger {
    /// Returns whether `reply` completes the step. `stages` is set if it responds to a write that carried a staging.
    pub(crate) const fn matches(self, reply: &Reply, stages: bool) -> bool {
        match self.step {
            Step::Written => matches!(reply, Reply::Txn { result: TxnOpResult::Written, .. }),
            Step::Staged => stages || matches!(reply, Reply::Staged),
            Step::Ended => matches!(reply, Reply::Ended(_)),
        }
    }
}
