//! Operations on the spans that a restore writes to (docs/design/durability.md, "Offline ranges"). All are idempotent.

use flotilla_etcd::KeyspaceName;
use flotilla_etcd::reset::is_row_of_unused_keyspace;
use flotilla_kv::{KvError, ScanRequest};
use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::{Key, KeySpan, RestorePhase, RestoreState, Row};
use futures::{StreamExt, TryStreamExt, stream};

use crate::environment::Environment;
use crate::{Result, tasks};

/// The number of ranges that are changed or searched at a time.
const CONCURRENT_RANGES: usize = 16;

/// The spans that one restore job writes to.
pub(super) struct Destination<'a> {
    pub(super) env: &'a Environment,
    pub(super) job: JobId,
    pub(super) spans: Vec<KeySpan>,
}

/// Checks the result of a scan for one row, and returns the key at which to continue.
fn require_empty(rows: &[Row], resume: Option<Key>) -> Result<Option<Key>> {
    let Some(row @ Row { key, .. }) = rows.first() else { return Ok(resume) };
    if is_row_of_unused_keyspace(row) {
        return Ok(Some(key.next()));
    }
    if let Some(name) = KeyspaceName::of_row(key) {
        return Err(SystemError::Rejected(format!(
            "the destination is not empty: etcd keyspace {name} is in use. A restore never overwrites data: stop its \
             clients and run `flotilla etcd drop {name} --yes`, or restore it under another name"
        )));
    }
    Err(SystemError::Rejected(format!(
        "the destination is not empty: it has the key {key}. A restore never overwrites data: restore into a new \
         cluster or under another prefix, or delete the existing keys first"
    )))
}

impl Destination<'_> {
    /// Calls `step` with the rest of each range, until it returns no key at which to continue.
    async fn for_each_range<F>(&self, step: impl Fn(KeySpan) -> F + Sync) -> Result<()>
    where
        F: Future<Output = Result<Option<Key>>> + Send,
    {
        let (step, mut ranges) = (&step, Vec::new());
        for span in &self.spans {
            ranges.extend(self.env.router.divide_by_range(span, self.env.deadline()).await?);
        }
        let run = |mut rest: KeySpan| async move {
            while let Some(next) = step(rest.clone()).await?.filter(|next| *next < rest.end) {
                rest.start = next;
            }
            Ok(())
        };
        stream::iter(ranges).map(run).buffer_unordered(CONCURRENT_RANGES).try_collect().await
    }

    /// Fails if there is a key, so that a mistaken restore does not take live data offline even briefly.
    pub(super) async fn check_empty(&self) -> Result<()> {
        self.for_each_range(|span| async move {
            let request = ScanRequest { span, reverse: false, rows_max: 1, bytes_max: 1, at: None };
            let chunk = self.env.router.scan(request, self.env.deadline()).await?;
            require_empty(&chunk.rows, chunk.resume)
        })
        .await
    }

    /// Makes the ranges reject writes, and waits for the transactions that have already written there.
    pub(super) async fn make_read_only(&self) -> Result<()> {
        self.set_phase(RestorePhase::ReadOnly).await?;
        self.for_each_range(|span| async move {
            Ok(self.env.router.first_offline_row(self.job.0, &span, self.env.deadline()).await?.resume)
        })
        .await
    }

    /// Undoes [`Self::make_read_only`], even if that has not reached every range.
    pub(super) async fn make_writable(&self) -> Result<()> {
        self.for_each_range(|rest| async move {
            // A range keeps its history, and its watchers, only if the job ends there after this phase.
            match self.set_range_phase(&rest, RestorePhase::ReadOnly).await {
                Ok(_) | Err(KvError::Invalid { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            Ok(Some(self.set_range_phase(&rest, RestorePhase::Ended).await?))
        })
        .await
    }

    /// Fails if a range is no longer offline. A recovery from a lost quorum causes that, and may have lost its rows.
    pub(super) async fn check_still_offline(&self) -> Result<()> {
        self.for_each_range(|span| async move {
            self.env.router.first_offline_row(self.job.0, &span, self.env.deadline()).await?;
            Ok(None)
        })
        .await
    }

    /// Splits at both ends of each span, because only whole ranges can be offline.
    pub(super) async fn split_off(&self) -> Result<()> {
        for span in &self.spans {
            self.env.split(&span.start).await?;
            self.env.split(&span.end).await?;
        }
        Ok(())
    }

    /// Takes the ranges offline, and fails if a client has written to them since [`Self::check_empty`]. A standby
    /// deletes the rows of unused etcd keyspaces, because the primary may yet create and drop one of the same name.
    pub(super) async fn take_offline(&self, is_standby: bool) -> Result<()> {
        self.set_phase(RestorePhase::Loading).await?;
        self.for_each_range(|span| async move {
            let page = self.env.router.first_offline_row(self.job.0, &span, self.env.deadline()).await?;
            let next = require_empty(&page.rows, page.resume)?;
            let unused: Vec<_> = page.rows.into_iter().filter(|_| is_standby).map(|row| (row.key, None)).collect();
            self.env.router.restore_rows(self.job.0, 0, &unused, self.env.deadline()).await?;
            Ok(next)
        })
        .await
    }

    /// Starts a range at each of the ascending `keys`, and spreads the ranges over the cluster while they are empty.
    pub(super) async fn split_and_scatter(&self, keys: &[Key]) -> Result<()> {
        // From right to left, each split is one of the same range, which has a leader already.
        for key in keys.iter().rev() {
            self.env.split(key).await?;
        }
        for span in &self.spans {
            if keys.iter().any(|key| span.contains(key))
                && let Err(error) = tasks::scatter(self.env, span.clone()).await
            {
                tracing::warn!(%span, %error, "cannot scatter the ranges of a restore, which may therefore be slower");
            }
        }
        Ok(())
    }

    /// Stops all further loading, also by a former owner of the job, and deletes all keys.
    pub(super) async fn clear(&self) -> Result<()> {
        self.for_each_range(|rest| async move {
            match self.set_range_phase(&rest, RestorePhase::Clearing).await {
                Ok(_) => Ok(self.env.router.clear_offline(self.job.0, &rest, self.env.deadline()).await?),
                // Only a recovery from a lost quorum causes this. The other ranges must still be brought online.
                Err(error @ KvError::Invalid { .. }) => {
                    tracing::error!(span = %rest, %error, "cannot undo a restore; the span may hold some of its keys");
                    Ok(None)
                }
                Err(error) => Err(error.into()),
            }
        })
        .await
    }

    /// Lets the ranges serve clients again. They reject all further requests of the job.
    pub(super) async fn bring_online(&self) -> Result<()> {
        self.set_phase(RestorePhase::Ended).await
    }

    async fn set_phase(&self, phase: RestorePhase) -> Result<()> {
        self.for_each_range(|rest| async move { Ok(Some(self.set_range_phase(&rest, phase).await?)) }).await
    }

    /// Sets the phase of the first range of `rest`, and returns that range's end key.
    async fn set_range_phase(&self, rest: &KeySpan, phase: RestorePhase) -> std::result::Result<Key, KvError> {
        let span = self.spans.iter().find(|span| span.covers(rest)).expect("the range is part of a span");
        let state = RestoreState::new(self.job.0, phase);
        self.env.router.set_restore_state(span, &rest.start, state, self.env.deadline()).await
    }
}
