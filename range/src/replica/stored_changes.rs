//! Reads of stored changes, with which a watch catches up (docs/design/watch.md, "Catching up").
//!
//! The caller knows that the requested interval is resolved, so all its versions are committed in the Raft log, and the
//! current leaseholder has applied them. The read therefore runs like a follower read: without latches, without a
//! check for locks, and without waking the range.

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc;
use flotilla_storage::state::Replacements;
use flotilla_types::{ChangesPage, ChangesRequest, FeedReply, RangeReply, Reply};

use super::core::ReplicaCore;
use super::follower_read::{FollowerRead, FollowerResult};
use crate::eval::{EvalError, reads};
use crate::event::{ReadClass, ReadTask};
use crate::raft::Ctx;

/// Evaluates `request`, whose span lies in the range, if this replica holds the lease. `engine` must not block.
pub(super) fn serve(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    engine: &dyn Reader,
    request: &ChangesRequest,
    class: ReadClass,
) -> FollowerRead {
    if !core.group.usable() || !core.can_serve_current_reads(ctx) {
        return FollowerRead::NeedsLeaseholder;
    }
    let (timestamp, Replacements { history_start, recovered_at, .. }) = (ctx.now, core.state.replacements());
    let reply = move |page: ChangesPage| {
        let page = ChangesPage { history_start, recovered_at, ..page };
        Some(RangeReply::new(timestamp, Reply::Feed(Box::new(FeedReply::Changes(page)))))
    };
    if let Err(error) = core.state.check_gc_threshold(request.after) {
        return FollowerRead::Evaluated(Err(error.into()));
    }
    if request.after >= request.up_to.min(core.state.applied.newest_version) {
        return FollowerRead::Evaluated(Ok(reply(ChangesPage::default())));
    }
    let request = request.clone();
    let read = move |reader: &dyn Reader| -> FollowerResult { Ok(reply(mvcc::changes(reader, &request)?)) };
    let result = read(&reads::if_short(engine));
    if !matches!(result, Err(EvalError::WouldBlock)) {
        return FollowerRead::Evaluated(result);
    }
    let size = |result: &FollowerResult| result.iter().flatten().map(reads::reply_bytes).sum();
    let (task, handle) = ReadTask::new(core.range(), class, read, size);
    FollowerRead::NeedsPool(task, handle)
}
