//! Slots: the durable positions of those who consume the cluster's changes (docs/design/backup.md, "Slots").
//!
//! A slot has a *confirmed* timestamp, up to which its consumer has made the changes durable, and keeps the later ones
//! from garbage collection.
//!
//! - The confirmed timestamp never decreases, and the protection never passes it.
//! - A slot has one [`Reader`]. A new one raises the epoch, and the confirmations of the old one then fail.
//! - A slot that holds back too much becomes *lost* for good, and releases its protection.

use std::convert::Infallible;
use std::time::Duration;

use flotilla_kv::{KvError, ProtectRequest, Router};
use flotilla_types::{Key, KeySpan, Protection, RequestId, SafetyRule, Timestamp, keys, milliseconds, stable_hash};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use crate::events::{Event, EventLog};
use crate::records::{self, Transaction};
use crate::{SystemError, policies, settings};

const PREFIX: &str = "slots/";
const OWNER_PREFIX: &str = "slot ";
/// The time between two passes of [`protect_clients`], and the time limit of their requests.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
const PASS_TIMEOUT: Duration = Duration::from_secs(30);
/// How far the slot of a client advances before its protection follows.
const PROTECTION_STEP: Duration = Duration::from_secs(120);
const CONCURRENT_RANGES: usize = 64;

/// The reason for the loss of a slot after [`was_recovered`].
pub const RECOVERED: &str = "the cluster was recovered from a lost quorum";
/// The reason for the loss of a slot after `BelowGcThreshold`.
pub const COLLECTED: &str = "changes that it needed were garbage-collected";

/// The record of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// Unique in the cluster.
    pub name: String,
    /// The consumer needs no changes at or below this timestamp.
    pub confirmed: Timestamp,
    /// Increases with each reader.
    pub epoch: u64,
    /// Why the slot is lost, if it is.
    pub lost: Option<String>,
    /// Set if the consumer is a SQL client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<Client>,
}

/// The SQL client of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The role that has created the slot.
    pub owner: String,
    /// The [`origin`](crate::auth::Role::origin) of that role, which tells it from a later one of the same name.
    pub owner_origin: Timestamp,
    /// The OID of the database whose changes the client reads.
    pub database: u32,
}

fn key(name: &str) -> Key {
    records::key(&format!("{PREFIX}{name}"), &[])
}

fn protection_id(name: &str, at: Timestamp, spans: &[KeySpan]) -> RequestId {
    let keys = spans.iter().flat_map(|span| span.start.as_bytes().iter().chain(span.end.as_bytes()));
    let hash = keys.chain(name.as_bytes()).fold(at.wall, |hash, byte| stable_hash(hash, (*byte).into()));
    RequestId::new(milliseconds(at.since(Timestamp::ZERO)), hash, at.logical)
}

/// Returns the name of the slot that holds `protection`. An operator's protection may have any owner, but has a random
/// id.
fn holder(protection: &Protection) -> Option<&str> {
    let name = protection.owner.strip_prefix(OWNER_PREFIX);
    name.filter(|name| protection.id == protection_id(name, protection.timestamp, &protection.spans))
}

/// Reads a slot, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn get(router: &Router, name: &str, deadline: Duration) -> Result<Option<Slot>, SystemError> {
    records::get(router, &key(name), deadline).await
}

/// Reads all slots.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn list(router: &Router, deadline: Duration) -> Result<Vec<Slot>, SystemError> {
    records::scan(router, records::span(PREFIX), deadline).await
}

/// Reads the slots whose names start with `prefix`.
///
/// # Errors
/// Fails if a transaction step fails.
pub async fn list_in(txn: &Transaction, prefix: &str) -> Result<Vec<Slot>, SystemError> {
    txn.scan(records::span(&format!("{PREFIX}{prefix}"))).await
}

/// Reads and locks a slot, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if a transaction step fails.
pub async fn lock_in(txn: &Transaction, name: &str) -> Result<Option<Slot>, SystemError> {
    txn.get_for_update(&key(name)).await
}

/// Creates a slot whose consumer needs the changes above `confirmed`, unless it exists. Without a `client`, its reader
/// must call [`Reader::protect`] before these changes are garbage-collected.
///
/// # Errors
/// Fails if a transaction step fails.
pub async fn create_in(
    txn: &Transaction,
    name: &str,
    confirmed: Timestamp,
    client: Option<Client>,
) -> Result<(), SystemError> {
    if lock_in(txn, name).await?.is_none() {
        // A reader of an earlier slot of this name must not find its own epoch.
        let epoch = confirmed.wall;
        txn.put(&key(name), &Slot { name: name.to_owned(), confirmed, epoch, lost: None, client }).await?;
    }
    Ok(())
}

/// Deletes a slot, if it exists. [`enforce_limits`] then releases its protection.
///
/// # Errors
/// Fails if a transaction step fails.
pub async fn remove_in(txn: &Transaction, name: &str) -> Result<(), SystemError> {
    txn.delete(&key(name)).await
}

/// Marks a slot as lost for `reason`, unless it is lost, is gone, or has advanced beyond `slot`.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn lose(
    router: &Router,
    events: &EventLog,
    slot: &Slot,
    reason: &str,
    deadline: Duration,
) -> Result<(), SystemError> {
    let key = &key(&slot.name);
    records::transact(router, deadline, |txn| async move {
        let stored = txn.get_for_update::<Slot>(key).await?;
        let Some(stored) = stored.filter(|it| it.lost.is_none() && it.confirmed == slot.confirmed) else {
            return Ok(());
        };
        txn.put(key, &Slot { lost: Some(reason.to_owned()), ..stored }).await?;
        events.append(&txn, Event::new("slot.lost", format!("slot {} is lost, because {reason}", slot.name))).await
    })
    .await
}

/// Marks the slots as lost that lag by more than `slots.max_lag`, or that hold back garbage collection while
/// `is_disk_low`. Releases the protections of the slots that were lost or removed. One node should call this every few
/// seconds.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn enforce_limits(
    router: &Router,
    events: &EventLog,
    is_disk_low: impl Future<Output = bool>,
    deadline: Duration,
) -> Result<(), SystemError> {
    // The slots are read second, so that one that is created meanwhile does not count as removed.
    let protections = router.protections(deadline).await?.list;
    let mut slots = list(router, deadline).await?;
    slots.retain(|slot| slot.lost.is_none());
    for protection in &protections {
        if holder(protection).is_some_and(|name| slots.iter().all(|slot| slot.name != name)) {
            router.unprotect(protection.id, deadline).await?;
        }
    }
    if slots.is_empty() {
        return Ok(());
    }
    let (settings, now) = (settings::read(router, deadline).await?, Timestamp::from_wall(records::now(router)));
    let ttl = policies::read(router, deadline).await?.gc_ttls().shortest(settings.gc_ttl);
    let holds_garbage = |slot: &Slot| now.since(slot.confirmed) > ttl;
    let is_disk_low = slots.iter().any(holds_garbage) && is_disk_low.await;
    for slot in &slots {
        let reason = if now.since(slot.confirmed) > settings.slots_max_lag {
            format!("it lagged by more than slots.max_lag, {}", format_duration(settings.slots_max_lag))
        } else if is_disk_low && holds_garbage(slot) {
            format!("it lagged by more than a GC TTL, {}, while a disk was nearly full", format_duration(ttl))
        } else {
            continue;
        };
        lose(router, events, slot, &reason, deadline).await?;
    }
    Ok(())
}

/// Keeps all permanent SQL data protected for the slots of clients, and reports their state in the metrics, until the
/// future is dropped. One node should run this. A client cannot do it, because it may be connected only briefly.
pub async fn protect_clients(router: &Router, events: &EventLog) -> Infallible {
    struct Gauges([metrics::Gauge; 2]);

    impl Drop for Gauges {
        fn drop(&mut self) {
            self.0.iter().for_each(|gauge| gauge.set(0));
        }
    }

    let Gauges([lag, lost]) = &Gauges([
        metrics::gauge!("flotilla_replication_slot_lag_seconds"),
        metrics::gauge!("flotilla_replication_slots_lost"),
    ]);
    loop {
        let deadline = || router.clock().mono() + PASS_TIMEOUT;
        let pass = async {
            let slots = list(router, deadline()).await?.into_iter().filter(|slot| slot.client.is_some());
            let (usable, unusable): (Vec<_>, Vec<_>) = slots.partition(|slot| slot.lost.is_none());
            let oldest = usable.iter().map(|slot| slot.confirmed).min().unwrap_or(Timestamp::MAX);
            lag.set(router.clock().physical().since(oldest));
            lost.set(unusable.len() as f64);
            // An unavailable range must not keep the other ranges from being protected for all slots.
            let results = join_all(usable.into_iter().map(|slot| protect_client(router, events, slot, deadline())));
            results.await.into_iter().collect::<Result<(), _>>()
        };
        if let Err(error) = pass.await {
            tracing::debug!(%error, "cannot move the protections of replication slots yet");
        }
        router.clock().sleep(PASS_INTERVAL).await;
    }
}

async fn protect_client(router: &Router, events: &EventLog, slot: Slot, deadline: Duration) -> Result<(), SystemError> {
    let protections = router.protections(deadline).await?.list;
    let held: Vec<_> = protections.iter().filter(|it| holder(it) == Some(&slot.name)).map(|it| it.timestamp).collect();
    if matches!(held[..], [at] if at <= slot.confirmed && slot.confirmed < at.plus(PROTECTION_STEP)) {
        return Ok(());
    }
    let (reader, spans) = (Reader { slot }, [KeySpan { start: keys::SQL, end: keys::SQL_TEMPORARY }]);
    match reader.protect(router, &spans, deadline).await {
        Err(SystemError::Kv(KvError::BelowGcThreshold { .. })) => {
            lose(router, events, &reader.slot, COLLECTED, deadline).await
        }
        result => result,
    }
}

/// Returns whether a recovery from a lost quorum may have discarded versions above `after` in one of `ranges`. Each of
/// these spans must lie in one range. A subscription to such a range always reports that changes are missing.
///
/// # Errors
/// Fails if a range is unavailable.
pub async fn was_recovered(
    router: &Router,
    ranges: &[KeySpan],
    after: Timestamp,
    deadline: Duration,
) -> Result<bool, KvError> {
    let check = |start: Key| async move {
        let was_reset = router.history_start(&start, deadline).await? > after;
        Ok(was_reset && router.recovered_at(&start, deadline).await? > after)
    };
    let starts: Vec<_> = ranges.iter().map(|span| span.start.clone()).collect();
    stream::iter(starts).map(check).buffer_unordered(CONCURRENT_RANGES).try_any(std::future::ready).await
}

/// The right to advance a slot, until another reader acquires it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader {
    slot: Slot,
}

fn usable(name: &str, slot: Option<Slot>) -> Result<Slot, SystemError> {
    match slot {
        None => Err(SystemError::Rejected(format!("slot {name} does not exist"))),
        Some(Slot { lost: Some(reason), .. }) => {
            Err(SystemError::Rejected(format!("slot {name} is lost, because {reason}")))
        }
        Some(slot) => Ok(slot),
    }
}

impl Reader {
    /// Becomes the reader of the slot `name`, if `txn` commits.
    ///
    /// # Errors
    /// Returns `Rejected` if the slot is lost or does not exist.
    pub async fn acquire_in(txn: &Transaction, name: &str) -> Result<Self, SystemError> {
        let mut slot = usable(name, txn.get_for_update(&key(name)).await?)?;
        slot.epoch += 1;
        txn.put(&key(name), &slot).await.map(|()| Self { slot })
    }

    /// Returns the slot as of this reader's last successful call.
    #[must_use]
    pub const fn slot(&self) -> &Slot {
        &self.slot
    }

    fn check(&self, router: &Router, stored: Option<Slot>) -> Result<Slot, SystemError> {
        let slot = usable(&self.slot.name, stored)?;
        if slot.epoch != self.slot.epoch && router.follows(SafetyRule::SlotEpoch) {
            return Err(SystemError::Rejected(format!("slot {} has another reader", slot.name)));
        }
        Ok(slot)
    }

    /// Reads the slot.
    ///
    /// # Errors
    /// Returns `Rejected` if the slot is lost, is gone, or has another reader.
    pub async fn read(&self, router: &Router, deadline: Duration) -> Result<Slot, SystemError> {
        self.check(router, get(router, &self.slot.name, deadline).await?)
    }

    /// Records that the consumer has made the changes up to `at` durable. A lower timestamp than before has no effect.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub async fn confirm(&mut self, router: &Router, at: Timestamp, deadline: Duration) -> Result<(), SystemError> {
        let (this, key) = (&*self, &key(&self.slot.name));
        let confirm = |txn: Transaction| async move {
            let mut slot = this.check(router, txn.get_for_update(key).await?)?;
            slot.confirmed = slot.confirmed.max(at);
            txn.put(key, &slot).await.map(|()| slot)
        };
        self.slot = records::transact(router, deadline, confirm).await?;
        Ok(())
    }

    /// Moves the slot's protection to `spans` and the confirmed timestamp. This sends a request to each of their
    /// ranges, so call it rarely, but more often than `gc.ttl`.
    ///
    /// # Errors
    /// Returns `BelowGcThreshold` if some changes are gone. See [`Router::protect`] for the others.
    pub async fn protect(&self, router: &Router, spans: &[KeySpan], deadline: Duration) -> Result<(), SystemError> {
        let Slot { name, confirmed, .. } = &self.slot;
        let is_safe = router.follows(SafetyRule::SlotProtectsConfirmed);
        let at = if is_safe { *confirmed } else { Timestamp::from_wall(records::now(router)) };
        let (chunks, now) = (|| spans.chunks(Protection::SPANS_MAX), router.clock().mono());
        let protect = async {
            for spans in chunks() {
                let request = ProtectRequest {
                    id: protection_id(name, at, spans),
                    spans: spans.to_vec(),
                    timestamp: Some(at),
                    lifetime: Protection::LIFETIME_MAX,
                    owner: format!("{OWNER_PREFIX}{name}"),
                };
                // The rest of the time is for releasing the old protections.
                router.protect(request, now + deadline.saturating_sub(now) * 3 / 4).await?;
            }
            Ok(())
        };
        let (result, list) = (protect.await, router.protections(deadline).await?.list);
        // The old protections can go once the new ones are recorded, even if an unavailable range has not acknowledged
        // those: every version of the record that it may read has one or the other.
        if chunks().all(|spans| list.iter().any(|it| it.id == protection_id(name, at, spans))) {
            // A former reader has a lower timestamp, and so cannot release the protection of the current one.
            for old in list.iter().filter(|old| holder(old) == Some(name) && old.timestamp < at) {
                router.unprotect(old.id, deadline).await?;
            }
        }
        result
    }
}
