//! Slots: the durable positions of those who consume the cluster's changes (docs/design/backup.md, "Slots").
//!
//! A slot has a *confirmed* timestamp, up to which its consumer has made the changes durable, and keeps the later ones
//! from garbage collection.
//!
//! - The confirmed timestamp never decreases, and the protection never passes it.
//! - A slot has one [`Reader`]. A new one raises the epoch, and the confirmations of the old one then fail.
//! - A slot that holds back too much becomes *lost* for good, and releases its protection.

use std::time::Duration;

use flotilla_kv::{ProtectRequest, Router};
use flotilla_types::{Key, KeySpan, Protection, RequestId, SafetyRule, Timestamp, milliseconds, stable_hash};
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use crate::events::{Event, EventLog};
use crate::records::{self, Transaction};
use crate::{SystemError, settings};

const PREFIX: &str = "slots/";
const OWNER_PREFIX: &str = "slot ";

/// The record of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// Unique in the cluster.
    pub name: String,
    /// The consumer needs no changes at or below this timestamp.
    pub confirmed: Timestamp,
    /// The number of readers so far.
    pub epoch: u64,
    /// Why the slot is lost, if it is.
    pub lost: Option<String>,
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

/// Creates a slot whose consumer needs the changes above `confirmed`, unless it exists. Its reader must call
/// [`Reader::protect`] before these changes are garbage-collected.
///
/// # Errors
/// Fails if a transaction step fails.
pub async fn create_in(txn: &Transaction, name: &str, confirmed: Timestamp) -> Result<(), SystemError> {
    if txn.get_for_update::<Slot>(&key(name)).await?.is_none() {
        txn.put(&key(name), &Slot { name: name.to_owned(), confirmed, epoch: 0, lost: None }).await?;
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
    let mut slots: Vec<Slot> = records::scan(router, records::span(PREFIX), deadline).await?;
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
    let holds_garbage = |slot: &Slot| now.since(slot.confirmed) > settings.gc_ttl;
    let is_disk_low = slots.iter().any(holds_garbage) && is_disk_low.await;
    for slot in &slots {
        let reason = if now.since(slot.confirmed) > settings.slots_max_lag {
            format!("it lagged by more than slots.max_lag, {}", format_duration(settings.slots_max_lag))
        } else if is_disk_low && holds_garbage(slot) {
            "it lagged by more than gc.ttl while a disk was nearly full".to_owned()
        } else {
            continue;
        };
        lose(router, events, slot, &reason, deadline).await?;
    }
    Ok(())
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
        for spans in spans.chunks(Protection::SPANS_MAX) {
            let request = ProtectRequest {
                id: protection_id(name, at, spans),
                spans: spans.to_vec(),
                timestamp: Some(at),
                lifetime: Protection::LIFETIME_MAX,
                owner: format!("{OWNER_PREFIX}{name}"),
            };
            router.protect(request, deadline).await?;
        }
        // A former reader has a lower timestamp, and so cannot release the protection of the current one.
        for old in router.protections(deadline).await?.list {
            if holder(&old) == Some(name) && old.timestamp < at {
                router.unprotect(old.id, deadline).await?;
            }
        }
        Ok(())
    }
}
