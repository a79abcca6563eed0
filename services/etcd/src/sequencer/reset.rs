//! Starts a new log after a restore or a recovery.

use super::checkpoint::CheckpointWriter;
use crate::log::StoredLog;
use crate::records::{Head, State};
use crate::{EtcdError, Result};

/// Repairs the rows, and returns the first head of the new log.
pub(super) async fn run(stored: &StoredLog, head: Head, _state: State) -> Result<Head> {
    let _ = CheckpointWriter { stored, id: head.id, page_bytes: 0 };
    Err(EtcdError::unavailable("TO BE WRITTEN"))
}
