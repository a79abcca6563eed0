//! For whom, why and how urgently a request is sent. A store whose disk is nearly full admits writes by the first two
//! (docs/design/durability.md, "A full disk"), and the read pool schedules scans by the third (docs/design/reads.md).

use serde::{Deserialize, Serialize};

use crate::{TraceContext, stable_hash};

/// What a write is for. Only the code of a node chooses this, never a client. The variants are ordered from the
/// least to the most privileged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Purpose {
    /// Stores data. Below the watermark, only the deletes and locks of such a request are admitted.
    #[default]
    Data,
    /// Leads to less data, although it writes values: for example, it drops an index or claims a task.
    FreeSpace,
    /// Keeps a session or a claim alive, or releases something that others wait for.
    Liveness,
}

/// Identifies the user against whose quota a write counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Account(pub u64);

impl Account {
    /// The account of the cluster's own work, such as jobs, and of administrative RPCs. This is the default.
    pub const CLUSTER: Self = Self(0);

    /// Returns the account of a user. It is the same on all nodes.
    #[must_use]
    pub fn of_user(name: &str) -> Self {
        Self(name.bytes().fold(1, |hash, byte| stable_hash(hash, byte.into())).max(1))
    }
}

/// The priority of a scan or a lock resolution. Only the code of a node chooses this, never a client. Other requests
/// ignore it, because they are short or hold latches. The variants are ordered from the higher priority to the lower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum WorkClass {
    /// A scan that is short so far, or whose transaction holds locks that others may wait for.
    #[default]
    Foreground,
    /// A large scan, or the scan of a job, which yields busy CPUs to all other work. Also the resolution of locks after
    /// a commit, which may wait briefly in order to share a Raft entry.
    Background,
}

/// The account, the purpose, the work class and the trace of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Origin {
    /// For whom the request is sent.
    pub account: Account,
    /// What its writes are for.
    pub purpose: Purpose,
    /// The priority of its scans and lock resolutions.
    pub class: WorkClass,
    /// The span of the attempt that has sent it, if it is sampled.
    pub trace: Option<TraceContext>,
}
