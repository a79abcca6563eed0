//! Cluster-wide rate limits for the users outside `admin`: on object ids, which never become free again, and on the
//! schema changes that need no privilege (ADR 0108).
//!
//! Each quota is a leaky bucket in one stored record, so more nodes, more users and restarts do not raise its rate. The
//! record says how much each user has in the bucket, and their parts drain equally fast. A user must leave some of the
//! bucket free, as with a `Budget`. A node charges several ids or changes at once, so most statements send no request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_sql_types::error::{Result, error};
use flotilla_types::{ClusterVersion, Purpose, Write, WriteResult};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{keys, window};
use crate::transaction::Transaction;

/// At this rate, the 1.6 billion object ids last for five years. The capacity is for test suites, which truncate
/// hundreds of tables after each test.
const OBJECT_IDS: Quota = Quota { name: "ids", capacity: 20_000_000.0, per_second: 10.0 };
const IDS_PER_CHARGE: u64 = 64;
/// One unit covers a user's changes on a node for [`DEFAULTS_PERIOD`], and so about seven seconds of the window.
const DEFAULTS: Quota = Quota { name: "defaults", capacity: 520.0, per_second: 0.01 };
/// Gives one user eight units at once, and hundreds of users one each.
const DEFAULTS_FREE_PER_USED: f64 = 64.0;
const DEFAULTS_PERIOD: Duration = Duration::from_secs(2);
/// The number of users at which a node forgets what it has charged in advance.
const USERS_MAX: usize = 4096;

/// What object ids are for. As a user's quota fills, the uses are rejected in this order.
#[derive(Clone, Copy)]
pub enum IdUse {
    /// The storage of a bulk load, which can use ordinary writes instead.
    Load,
    /// An object or its storage.
    Object,
    /// The marker of a job, which `DROP` needs too.
    Job,
}

impl IdUse {
    /// Returns how much of the bucket a user must leave free, as a fraction of the user's own part.
    const fn free_per_used(self) -> f64 {
        match self {
            Self::Load => 1.0,
            Self::Object => 0.25,
            Self::Job => 0.125,
        }
    }
}

#[derive(Clone, Copy)]
struct Quota {
    /// Part of the record's key.
    name: &'static str,
    capacity: f64,
    per_second: f64,
}

/// The stored state of a quota.
#[derive(Default, Serialize, Deserialize)]
struct Bucket {
    /// In nanoseconds since the Unix epoch. HAZARD: a clock that is ahead drains the bucket early, but only once.
    drained_at: u64,
    used: BTreeMap<String, f64>,
}

impl Bucket {
    /// Divides what has drained until `now` equally among the users, and removes those who have nothing left.
    fn drain(&mut self, quota: Quota, now: u64) {
        let mut rest = Duration::from_nanos(now.saturating_sub(self.drained_at)).as_secs_f64() * quota.per_second;
        self.drained_at = self.drained_at.max(now);
        let mut parts: Vec<&mut f64> = self.used.values_mut().collect();
        parts.sort_by(|a, b| f64::total_cmp(a, b));
        for (users_left, used) in (1..=parts.len()).rev().zip(parts) {
            let drained = f64::min(*used, rest / users_left as f64);
            *used -= drained;
            rest -= drained;
        }
        self.used.retain(|_, used| *used > 0.0);
    }

    /// Adds `amount` if that leaves `free_per_used` times the user's part free. Returns whether it did.
    fn try_add(&mut self, quota: Quota, user: &str, amount: f64, free_per_used: f64) -> bool {
        let own = self.used.get(user).copied().unwrap_or(0.0) + amount;
        let fits = quota.capacity - self.used.values().sum::<f64>() - amount >= own * free_per_used;
        if fits {
            self.used.insert(user.to_owned(), own);
        }
        fits
    }
}

impl Quota {
    /// Runs [`Bucket::try_add`] on the stored record, outside `txn`. A rejection writes nothing.
    async fn try_charge(self, txn: &Transaction, user: &str, amount: u64, free_per_used: f64) -> Result<bool> {
        // `DROP` and `TRUNCATE` must work on a nearly full disk.
        let router = txn.router().for_purpose(Purpose::FreeSpace);
        let (key, deadline) = (keys::quota(self.name), txn.deadline());
        loop {
            let expected = router.get(key.clone(), deadline).await?.row.map(|row| row.value);
            let mut bucket = expected.as_deref().map(keys::decode::<Bucket>).transpose()?.unwrap_or_default();
            bucket.drain(self, window::now(&router)?.wall);
            if !bucket.try_add(self, user, amount as f64, free_per_used) {
                return Ok(false);
            }
            let swap = Write::CompareAndSwap { key: key.clone(), expected, new: Some(keys::encode(&bucket)?) };
            match router.write(router.request_id()?, swap, deadline).await {
                Ok((WriteResult::Done, _)) => return Ok(true),
                Ok(_) | Err(KvError::Ambiguous { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// What a node has charged to one user in advance.
#[derive(Default)]
struct Prepaid {
    ids: u64,
    /// On the monotonic clock.
    defaults_until: Duration,
}

/// A node's access to the quotas. The sessions of a user take turns, so they cannot keep others from a record.
#[derive(Default)]
pub(super) struct NodeQuotas(Mutex<BTreeMap<String, Arc<AsyncMutex<Prepaid>>>>);

impl NodeQuotas {
    /// Returns the user of `txn`, or `None` if the quotas do not apply.
    fn user_of(&self, txn: &Transaction) -> Option<(String, Arc<AsyncMutex<Prepaid>>)> {
        if txn.is_privileged() || txn.router().cluster_version() < ClusterVersion::V0_2 {
            return None;
        }
        let user = txn.consumer().name()?.to_owned();
        let mut users = self.0.lock();
        if users.len() >= USERS_MAX {
            users.clear();
        }
        Some((user.clone(), Arc::clone(users.entry(user).or_default())))
    }

    /// Charges `count` object ids to the user of `txn`, or fails with SQLSTATE 53400.
    pub(super) async fn charge_ids(&self, txn: &Transaction, count: u64, id_use: IdUse) -> Result<()> {
        let Some((user, prepaid)) = self.user_of(txn) else { return Ok(()) };
        let mut prepaid = prepaid.lock().await;
        if prepaid.ids < count {
            let amount = (count - prepaid.ids).max(IDS_PER_CHARGE);
            if !OBJECT_IDS.try_charge(txn, &user, amount, id_use.free_per_used()).await? {
                let rate = OBJECT_IDS.per_second;
                return Err(error!(CONFIGURATION_LIMIT_EXCEEDED, "user \"{user}\" has used its share of object ids")
                    .with_detail(format!("Users outside the role admin together regain {rate} ids per second."))
                    .with_hint("Retry later, or as an administrator. Temporary tables and DELETE need no ids."));
            }
            prepaid.ids += amount;
        }
        prepaid.ids -= count;
        Ok(())
    }

    /// Charges a change of stored defaults that has needed no privilege, or fails with SQLSTATE 53400.
    pub(super) async fn charge_defaults(&self, txn: &Transaction) -> Result<()> {
        let Some((user, prepaid)) = self.user_of(txn) else { return Ok(()) };
        let mut prepaid = prepaid.lock().await;
        if txn.router().clock().mono() < prepaid.defaults_until {
            return Ok(());
        }
        if !DEFAULTS.try_charge(txn, &user, 1, DEFAULTS_FREE_PER_USED).await? {
            let message = format!("user \"{user}\" has changed its stored settings or default privileges too often");
            return Err(error!(CONFIGURATION_LIMIT_EXCEEDED, "{message}")
                .with_hint("Retry in a few minutes with all changes in one transaction, or use SET."));
        }
        prepaid.defaults_until = txn.router().clock().mono() + DEFAULTS_PERIOD;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_users_together_get_no_more_than_the_rate() {
        let quota = Quota { name: "", capacity: 100.0, per_second: 10.0 };
        let (mut bucket, mut taken) = (Bucket::default(), [0_u32; 5]);
        for second in 0..1000 {
            bucket.drain(quota, second * 1_000_000_000);
            for (user, taken) in taken.iter_mut().enumerate() {
                while bucket.try_add(quota, &user.to_string(), 1.0, 0.25) {
                    *taken += 1;
                }
            }
        }
        assert!((9000..=10_100).contains(&taken.iter().sum::<u32>()), "{taken:?}");
        assert!(taken.iter().all(|taken| *taken > 500), "{taken:?}");
    }
}
