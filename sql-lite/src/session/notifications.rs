//! The part of `LISTEN` and `NOTIFY` that involves the session's transaction and its client.

use std::pin::pin;
use std::sync::Arc;

use flotilla_sql_exec::transaction::TimeLimits;
use flotilla_sql_types::error::{Result, SqlError};
use futures::FutureExt;
use futures::future::{Either, select};

use super::shared::Shared;
use super::transaction::SqlTransaction;
use super::{Client, Output, Session};

impl Session {
    /// Waits until notifications have arrived for [`Self::send_notifications`].
    pub fn notified(&self) -> impl Future<Output = ()> + Send + '_ {
        self.shared.notifications.wait()
    }

    /// Sends the notifications that have arrived, unless a transaction is open. Call this before `ReadyForQuery`, and
    /// whenever [`Self::notified`] completes while the session is idle. After an error, the session must end.
    pub async fn send_notifications(&mut self, client: &mut dyn Client) -> Result<(), SqlError> {
        let shared = &self.shared;
        // The records that arrive meanwhile wait for the next call, so that this one ends.
        let count = if self.runner.txn.is_none() { shared.notifications.queued_records() } else { 0 };
        for _ in 0..count {
            let sent = client.send(&mut shared.notifications.take_record().into_iter().map(Output::Notification));
            match select(sent, pin!(shared.cancel.terminated())).await {
                Either::Left((sent, _)) => sent?,
                Either::Right((reason, _)) => return Err(reason),
            }
        }
        Ok(())
    }
}

/// Subscribes to the transaction's new channels, and writes its notifications. The commit must follow.
pub(super) async fn before_commit(session: &Arc<Shared>, txn: &mut SqlTransaction, limits: TimeLimits) -> Result<()> {
    let notifications = &session.notifications;
    let prepare = async {
        notifications.subscribe(session.node.deadline()).await?;
        if !notifications.has_outgoing() {
            return Ok(());
        }
        // A historical transaction cannot write, and has nothing else to commit.
        if txn.as_of.take().is_some() {
            txn.discard_work().await;
        }
        if txn.work.is_none() {
            txn.begin_statement(session, limits).await?;
            txn.end_statement().await;
        }
        let work = txn.work.as_mut().ok_or_else(|| SqlError::internal("a statement has no KV transaction"))?;
        work.catalog.txn().set_limits(limits);
        notifications.write(work.catalog.txn()).await
    };
    session.interruptible(limits.deadline, pin!(prepare)).await
}

/// Applies the commands of a transaction that has committed. As in PostgreSQL, the session's own notifications then
/// precede its next `ReadyForQuery`.
pub(super) async fn after_commit(session: &Shared) {
    if let Some(at) = session.notifications.end_transaction(true) {
        // An interruption only ends the wait, because the transaction has committed.
        let _ = session.interruptible(None, pin!(session.notifications.wait_until_queued(at).map(Ok))).await;
    }
}
