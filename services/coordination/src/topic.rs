//! Publish-subscribe with durable cursors.
//!
//! A topic is a log with consecutive offsets, like one partition in Kafka. Each subscription has a stored cursor, and a
//! message is deleted when all cursors have passed it. Cursors are offsets and not timestamps, so a subscriber may stay
//! away for longer than the GC TTL. A watch only wakes the subscribers that have read everything.
//!
//! | key | content |
//! |---|---|
//! | `topic/NAME\0cursors` | the cursors of all subscriptions |
//! | `topic/NAME\0message/OFFSET` | one message |
//! | `topic/NAME\0tail` | the next offset, which publishers lock. It sorts next to the newest messages |
//!
//! After a restore or a recovery, new messages take the stored offsets of lost ones. Clients therefore see the stored
//! offsets plus a *shift*, which is the time of the last such event in microseconds. No offset then names two messages,
//! and the acknowledgement of a lost message cannot skip a new one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Txn;
use flotilla_types::{Key, KeySpan, Purpose, RequestId, Row, Timestamp};

use crate::error::{check_range, check_size};
use crate::limits::{BATCH_MAX, PAYLOAD_BYTES_MAX};
use crate::name::key_suffix;
use crate::rows::{Rows, decode, encode, result_unknown};
use crate::{CoordinationError, Coordinator, Name, Result};

const SUBSCRIPTIONS_MAX: usize = 256;
/// Maximum number of messages that one transaction deletes. It exceeds what one pull returns, so deletion keeps up.
const DELETED_MAX: u64 = 2 * BATCH_MAX as u64;

/// A published message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The message's position in its topic.
    pub offset: u64,
    /// The content.
    pub payload: Bytes,
    /// The commit timestamp of the transaction that published the message.
    pub published_at: Timestamp,
}

/// The positions of a topic and of its subscriptions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicState {
    /// The offset that the next message will get.
    pub next_offset: u64,
    /// The offset of the first unacknowledged message of each subscription.
    pub cursors: BTreeMap<String, u64>,
}

#[derive(prost::Message)]
struct Tail {
    #[prost(uint64, tag = "1")]
    next_offset: u64,
    #[prost(bool, tag = "2")]
    has_subscriptions: bool,
}

#[derive(prost::Message)]
struct Cursors {
    #[prost(btree_map = "string, uint64", tag = "1")]
    by_subscription: BTreeMap<String, u64>,
    /// The messages below this offset have been deleted.
    #[prost(uint64, tag = "2")]
    first_stored: u64,
    /// The shift as of the last restore or change of subscriptions. See `Coordinator::offset_shift`.
    #[prost(uint64, tag = "3")]
    shift: u64,
}

impl Cursors {
    fn get(&self, topic: &Name, subscription: &Name) -> Result<u64> {
        self.by_subscription.get(subscription.as_str()).copied().ok_or_else(|| {
            CoordinationError::SubscriptionNotFound { topic: topic.to_string(), subscription: subscription.to_string() }
        })
    }

    /// Returns the lowest offset that a subscription has not passed, or `end` if that is lower.
    fn first_needed(&self, end: u64) -> u64 {
        self.by_subscription.values().copied().fold(end, u64::min)
    }

    /// Writes the cursors, and deletes some messages that all of them have passed, but none from `end` on. Returns
    /// whether more can be deleted.
    async fn store(mut self, rows: &mut Rows<'_>, topic: &Name, end: u64) -> Result<bool> {
        let needed = self.first_needed(end);
        for offset in self.first_stored..needed.min(self.first_stored + DELETED_MAX) {
            rows.delete(message_key(topic, offset)).await?;
            self.first_stored = offset + 1;
        }
        rows.put(cursors_key(topic), &self).await?;
        Ok(self.first_stored < needed)
    }
}

pub(crate) fn tail_key(topic: &Name) -> Key {
    topic.key("topic", &[b"tail"])
}

pub(crate) fn cursors_key(topic: &Name) -> Key {
    topic.key("topic", &[b"cursors"])
}

fn message_key(topic: &Name, offset: u64) -> Key {
    topic.key("topic", &[b"message/", &offset.to_be_bytes()])
}

/// Appends messages to a topic. A topic without subscriptions discards them.
pub(crate) async fn publish(rows: &mut Rows<'_>, topic: &Name, payloads: &[Bytes]) -> Result<()> {
    check_range("the number of messages", payloads.len(), 1..=BATCH_MAX)?;
    payloads.iter().try_for_each(|payload| check_size("a message", payload, PAYLOAD_BYTES_MAX))?;
    let Some(mut tail) = rows.lock::<Tail>(&tail_key(topic)).await?.filter(|tail| tail.has_subscriptions) else {
        return Ok(());
    };
    for payload in payloads {
        rows.write(message_key(topic, tail.next_offset), Some(payload.clone())).await?;
        tail.next_offset += 1;
    }
    rows.put(tail_key(topic), &tail).await
}

/// Moves a subscription's cursor from the start of `offsets` to its end.
pub(crate) async fn acknowledge(
    coordinator: &Coordinator,
    rows: &mut Rows<'_>,
    topic: &Name,
    subscription: &Name,
    offsets: &Range<u64>,
) -> Result<()> {
    let mut cursors: Cursors = rows.lock(&cursors_key(topic)).await?.unwrap_or_default();
    let (stored, &Range { start, end }) = (cursors.get(topic, subscription)?, offsets);
    let shift = coordinator.offset_shift(topic, &cursors, rows.deadline).await?;
    let cursor = stored + shift;
    let mut is_next = start == cursor;
    if start > cursor {
        // A recovery from a lost quorum can lose the messages at the cursor, and a pull then starts after them.
        let skipped = KeySpan { start: message_key(topic, stored), end: message_key(topic, start - shift) };
        is_next = coordinator.scan(&skipped, None, (1, u64::MAX), rows.deadline).await?.rows.is_empty();
    }
    if !is_next {
        let message = format!("the cursor of subscription '{subscription}' is at {cursor}, not at {start}: pull again");
        return Err(CoordinationError::Fenced(message));
    }
    let last = end.saturating_sub(1);
    // Reading the tail instead would conflict with every publisher.
    if start >= end || rows.lock_row(&message_key(topic, last - shift)).await?.is_none() {
        let message =
            format!("topic '{topic}' does not have the offsets {start} to {last}: acknowledge what was pulled");
        return Err(CoordinationError::Invalid(message));
    }
    cursors.by_subscription.insert(subscription.to_string(), end - shift);
    cursors.store(rows, topic, end - shift).await.map(drop)
}

/// Reads and locks the cursors, with their current shift, and the next stored offset.
async fn lock_subscriptions(coordinator: &Coordinator, rows: &mut Rows<'_>, topic: &Name) -> Result<(Cursors, u64)> {
    let mut cursors: Cursors = match rows.lock(&cursors_key(topic)).await? {
        Some(cursors) => cursors,
        // A topic of this name may have been created after the backup from which the cluster was restored.
        None => {
            let shift = shift_at(coordinator.router.history_start(&cursors_key(topic), rows.deadline).await?);
            Cursors { shift, ..Cursors::default() }
        }
    };
    let Tail { next_offset, .. } = rows.lock(&tail_key(topic)).await?.unwrap_or_default();
    cursors.shift = coordinator.offset_shift(topic, &cursors, rows.deadline).await?;
    Ok((cursors, next_offset))
}

/// Writes a changed set of subscriptions. Returns whether messages remain that none of them needs.
async fn store_subscriptions(rows: &mut Rows<'_>, topic: &Name, cursors: Cursors, next_offset: u64) -> Result<bool> {
    rows.put(tail_key(topic), &Tail { next_offset, has_subscriptions: !cursors.by_subscription.is_empty() }).await?;
    cursors.store(rows, topic, next_offset).await
}

/// Removes `subscription`, if there is one, and some of the messages that no other needs. Returns whether more of those
/// remain. Writes nothing if there is nothing to remove, so that it cannot create a topic on a nearly full disk.
async fn remove_subscription(
    coordinator: &Coordinator,
    mut txn: Txn,
    topic: &Name,
    subscription: Option<&Name>,
    deadline: Duration,
) -> Result<(Txn, bool)> {
    let rows = &mut Rows::new(&mut txn, deadline);
    let (mut cursors, next_offset) = lock_subscriptions(coordinator, rows, topic).await?;
    let was_removed = subscription.and_then(|name| cursors.by_subscription.remove(name.as_str())).is_some();
    let has_work = was_removed || cursors.first_stored < cursors.first_needed(next_offset);
    let has_garbage = has_work && store_subscriptions(rows, topic, cursors, next_offset).await?;
    Ok((txn, has_garbage))
}

impl Coordinator {
    /// Creates a subscription that receives all messages published from now on, unless it exists, at most once per
    /// `id`. Returns its cursor as of the commit.
    ///
    /// # Errors
    /// Returns `Invalid` if the topic already has 256 subscriptions.
    pub async fn subscribe(&self, id: RequestId, topic: &Name, subscription: &Name, deadline: Duration) -> Result<u64> {
        let key = cursors_key(topic);
        let subscribed = self.apply_once(id, &key, deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let (mut cursors, next_offset) = lock_subscriptions(self, rows, topic).await?;
            let shift = cursors.shift;
            if let Ok(cursor) = cursors.get(topic, subscription) {
                return Ok((txn, cursor + shift));
            }
            cursors.by_subscription.insert(subscription.to_string(), next_offset);
            check_range("the number of subscriptions", cursors.by_subscription.len(), 0..=SUBSCRIPTIONS_MAX)?;
            store_subscriptions(rows, topic, cursors, next_offset).await?;
            Ok((txn, next_offset + shift))
        });
        let at = match subscribed.await? {
            (Some(cursor), _) => return Ok(cursor),
            (None, at) => at,
        };
        let row = self.router.get_at(key, at, deadline).await.map_err(|error| result_unknown(at, error))?.row;
        let cursors = row.as_ref().map(decode::<Cursors>).transpose()?.unwrap_or_default();
        Ok(cursors.get(topic, subscription)? + self.offset_shift(topic, &cursors, deadline).await?)
    }

    /// Removes a subscription if it exists, at most once per `id`, and deletes the messages that only it needed.
    ///
    /// # Errors
    /// After a `Kv` error, the subscription may be gone while some of its messages remain. A retry deletes them.
    pub async fn unsubscribe(
        &self,
        id: RequestId,
        topic: &Name,
        subscription: &Name,
        deadline: Duration,
    ) -> Result<()> {
        let (anchor, this) = (cursors_key(topic), self.for_purpose(Purpose::FreeSpace));
        let remove = |txn| remove_subscription(self, txn, topic, Some(subscription), deadline);
        let mut has_garbage = this.apply_once(id, &anchor, deadline, remove).await?.0.unwrap_or(true);
        while has_garbage {
            (has_garbage, _) =
                this.transact(deadline, |txn| remove_subscription(self, txn, topic, None, deadline)).await?;
        }
        Ok(())
    }

    /// Returns up to `count` messages, and about a megabyte, from a subscription's cursor on. Waits for the first one
    /// until `wait_until`. Only [`Action::Acknowledge`](crate::Action::Acknowledge) moves the cursor.
    ///
    /// # Errors
    /// Returns `SubscriptionNotFound`, and `Invalid` unless `count` is between 1 and 1,024.
    pub async fn pull(
        &self,
        topic: &Name,
        subscription: &Name,
        count: usize,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<Vec<Message>> {
        check_range("the number of messages", count, 1..=BATCH_MAX)?;
        let tail_key = tail_key(topic);
        let (mut tail, mut searched) = (self.mirror_row(&tail_key, deadline).await?, 0);
        loop {
            let cursors: Cursors = self.get(cursors_key(topic), deadline).await?.unwrap_or_default();
            let cursor = cursors.get(topic, subscription)?.max(searched);
            if !tail.wait_for(wait_until, |tail| Ok(tail.record::<Tail>(&tail_key)?.next_offset > cursor)).await? {
                return Ok(Vec::new());
            }
            let end = tail.record::<Tail>(&tail_key)?.next_offset;
            let span = KeySpan { start: message_key(topic, cursor), end: message_key(topic, end) };
            let page = self.scan(&span, Some(tail.timestamp()), (count, 1 << 20), deadline).await?;
            // The messages are gone if another consumer has acknowledged them, or a recovery has lost them.
            if !page.rows.is_empty() {
                let shift = self.offset_shift(topic, &cursors, deadline).await?;
                return page.rows.into_iter().map(|row| message(row, shift)).collect();
            }
            searched = end;
        }
    }

    /// Returns the positions of a topic and of its subscriptions.
    ///
    /// # Errors
    /// Fails if the topic cannot be read.
    pub async fn topic_state(&self, topic: &Name, deadline: Duration) -> Result<TopicState> {
        let cursors: Cursors = self.get(cursors_key(topic), deadline).await?.unwrap_or_default();
        let tail: Tail = self.get(tail_key(topic), deadline).await?.unwrap_or_default();
        let shift = self.offset_shift(topic, &cursors, deadline).await?;
        let cursors = cursors.by_subscription.into_iter().map(|(name, cursor)| (name, cursor + shift)).collect();
        Ok(TopicState { next_offset: tail.next_offset + shift, cursors })
    }

    /// Returns the number that is added to the stored offsets of a topic. A recovery raises it without writing a row.
    async fn offset_shift(&self, topic: &Name, cursors: &Cursors, deadline: Duration) -> Result<u64> {
        let mut shift = cursors.shift;
        for key in [cursors_key(topic), tail_key(topic)] {
            shift = shift.max(shift_at(self.router.recovered_at(&key, deadline).await?));
        }
        Ok(shift)
    }
}

fn message(row: Row, shift: u64) -> Result<Message> {
    let offset = u64::from_be_bytes(key_suffix(&row.key)?) + shift;
    Ok(Message { offset, payload: row.value, published_at: row.timestamp })
}

/// Returns the shift after a restore or a recovery at `at`. It grows faster than any topic.
const fn shift_at(at: Timestamp) -> u64 {
    at.wall / 1000
}

/// Returns the value of a topic's cursors after a restore that began at `at`, or `None` if it is corrupt.
pub(crate) fn renumbered(value: &Bytes, at: Timestamp) -> Option<Bytes> {
    let cursors = <Cursors as prost::Message>::decode(value.clone()).ok()?;
    Some(encode(&Cursors { shift: cursors.shift.max(shift_at(at)), ..cursors }))
}

/// Moves a tail that a recovery has rolled back past the cursors and the messages among `keys`, which publishers would
/// otherwise overwrite. Returns the number of changes.
pub(crate) async fn repair(rows: &mut Rows<'_>, topic: &Name, keys: &[Key]) -> Result<u64> {
    let cursors: Cursors = rows.lock(&cursors_key(topic)).await?.unwrap_or_default();
    let tail: Tail = rows.lock(&tail_key(topic)).await?.unwrap_or_default();
    let mut next_offset =
        cursors.by_subscription.values().copied().fold(tail.next_offset.max(cursors.first_stored), u64::max);
    for key in keys.iter().filter(|key| (message_key(topic, 0)..message_key(topic, u64::MAX)).contains(*key)) {
        next_offset = next_offset.max(u64::from_be_bytes(key_suffix(key)?) + 1);
    }
    let has_subscriptions = !cursors.by_subscription.is_empty();
    if (next_offset, has_subscriptions) == (tail.next_offset, tail.has_subscriptions) {
        return Ok(0);
    }
    rows.put(tail_key(topic), &Tail { next_offset, has_subscriptions }).await.map(|()| 1)
}
