//! Lets a node serve SQL for a chosen period after it has lost contact with the catalog's range.
//!
//! The cluster setting `sql.cut_off_period` only says what the operator wants. The period in effect is part of the
//! catalog's state record, where it is ordered with the reads that rely on it and the schema changes that it delays
//! ([`window`]). Any node that finds the two different updates the record.

use std::time::Duration;

use flotilla_kv::{Router, TxnOptions};
use flotilla_sql_types::error::Result;
use flotilla_system::settings;
use flotilla_types::Purpose;

use super::Catalog;
use super::window::{self, State};
use crate::transaction::{TimeLimits, Transaction};

/// Interval at which a node reads the catalog while the period is not zero. It is below the lead time of schema
/// changes ([`window`]), so that a node that is cut off between two reads still has the whole period.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);

impl Catalog {
    /// Keeps the stored period equal to the setting, and the cache renewed while there is a period, even on an idle
    /// node. `setting` returns the node's copy of the setting. Also keeps row ids in reserve. Never returns.
    pub async fn follow_cut_off_period(self, setting: Box<dyn Fn() -> Duration + Send + Sync>) {
        let (clock, mut stored) = (self.router().clock(), Duration::ZERO);
        loop {
            let (wanted, pause) = (setting(), clock.sleep(RENEWAL_INTERVAL));
            if !(wanted.is_zero() && stored.is_zero() && self.cached_period().is_zero()) {
                match self.renew(wanted, clock.mono() + TIMEOUT).await {
                    Ok(period) => stored = period,
                    Err(error) => tracing::debug!(%error, "cannot renew the catalog for sql.cut_off_period"),
                }
            }
            if let Err(error) = self.reserve_row_ids_ahead(clock.mono() + TIMEOUT).await {
                tracing::debug!(%error, "cannot reserve row ids ahead");
            }
            pause.await;
        }
    }

    /// Reads everything that a statement needs from outside its tables, and returns the stored period.
    async fn renew(&self, wanted: Duration, deadline: Duration) -> Result<Duration> {
        let stored = self.read(deadline).await?.period;
        self.keep_row_ids_ahead();
        drop(self.statistics().check_if_due());
        self.awaits_repair(None, || deadline).await?;
        if stored != wanted {
            store_period(self.router(), deadline).await?;
        }
        Ok(stored)
    }

    /// Waits for the schema change window if a cut-off period delays it, and returns how long that took. A commit
    /// would wait too, but cannot be cancelled.
    pub async fn await_delayed_window(&self, router: &Router, deadline: Duration) -> Result<Duration> {
        let began = router.clock().mono();
        if self.cached().is_some_and(|cached| cached.is_delayed) {
            window::open(router, deadline).await?;
        }
        Ok(router.clock().mono().saturating_sub(began))
    }
}

/// Copies the setting into the state record. It is read again, because the node's copy may be older than the record.
async fn store_period(router: &Router, deadline: Duration) -> Result<()> {
    let router = &router.for_purpose(Purpose::FreeSpace);
    let period = settings::read(router, deadline).await?.cut_off_period;
    let stored = router.get(super::keys::state(), deadline).await?.row;
    if State::decode(stored.as_ref().map(|row| &row.value[..]))?.period() == period {
        return Ok(());
    }
    let txn = Transaction::begin(router, TxnOptions::default())?;
    txn.set_limits(TimeLimits { deadline: Some(deadline), lock_timeout: None });
    let state = State::lock(&txn).await?;
    if state.period() == period {
        // Another node was faster.
        txn.rollback().await;
        return Ok(());
    }
    let (lead_time, now) = (window::lead_time(router), window::now(router)?);
    let commit_by = now.plus(2 * lead_time);
    txn.set_commit_deadline(commit_by).await?;
    txn.write_many(vec![state.with_period(period, commit_by, lead_time).to_write()?]).await?;
    txn.commit().await.map(drop)
}
