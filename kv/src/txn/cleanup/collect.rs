//! Replaces the records of committed transactions with dedup records, once their locks are resolved.
//!
//! Nobody waits for this, so a gateway gathers the transactions for a while and sends one command per range. A record
//! that is not collected, because a request fails or the gateway stops, only takes up space until its leader's scan for
//! old records finds it.

use std::time::Duration;

use flotilla_types::{Command, RangeDescriptor, RecordOp, TxnMeta};
use futures::FutureExt;

use super::{CONCURRENT_RANGES, for_each_range};
use crate::router::send::{Action, Target};
use crate::state::txn::collect::Queued;
use crate::{KvError, Router};

/// How long the first transaction of a batch waits for others. It is far below the time after which an idle range
/// sleeps, and after which a leader takes a record for abandoned.
const DELAY: Duration = Duration::from_millis(500);
/// Time limit for collecting one batch.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of records in one command.
const RECORDS_MAX: usize = 128;

impl Router {
    /// Has the record of a committed transaction collected soon. All its locks must have been resolved.
    pub(crate) fn collect(&self, meta: TxnMeta) {
        match self.shared.collect_queue.push(meta) {
            Queued::First => {
                let router = self.clone();
                let timer = async move {
                    router.shared.clock.sleep(DELAY).await;
                    let metas = router.shared.collect_queue.take();
                    router.spawn_cleanup(router.clone().collect_batch(metas));
                };
                // A shutdown does not wait for the delay.
                self.shared.tasks.spawn_detached(timer.boxed());
            }
            Queued::Joined => {}
            Queued::Rejected => metrics::counter!("flotilla_txn_cleanups_skipped_total").increment(1),
        }
    }

    async fn collect_batch(self, mut metas: Vec<TxnMeta>) {
        let deadline = self.shared.clock.mono() + TIMEOUT;
        metas.sort_by(|a, b| a.anchor.cmp(&b.anchor));
        let anchors: Vec<_> = metas.iter().map(|meta| meta.anchor.clone()).collect();
        let mut tasks = Vec::new();
        for run in self.runs_by_range(&anchors, deadline).await {
            tasks.push(self.collect_in_range(&metas[run], deadline).boxed());
        }
        drop(for_each_range(tasks, CONCURRENT_RANGES).await);
    }

    /// Collects records, sorted by anchor, that lay in one range at lookup time.
    async fn collect_in_range(&self, mut rest: &[TxnMeta], deadline: Duration) -> Result<(), KvError> {
        while let Some(first) = rest.first() {
            let mut done = 1;
            let build = |owner: &RangeDescriptor| {
                done = rest.partition_point(|meta| meta.anchor < owner.span.end).clamp(1, RECORDS_MAX);
                Action::Send(Command::Record(Box::new(RecordOp::Collect { metas: rest[..done].to_vec() })))
            };
            self.send(&Target::Key(first.anchor.clone()), deadline, build).await?;
            rest = &rest[done..];
        }
        Ok(())
    }
}
