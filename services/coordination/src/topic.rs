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

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Row, Timestamp};

use crate::error::{check_range, check_size};
use crate::limits::{BATCH_MAX, PAYLOAD_BYTES_MAX};
use crate::name::key_suffix;
use crate::rows::Rows;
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
}

impl Cursors {
    fn get(&self, topic: &Name, subscription: &Name) -> Result<u64> {
        self.by_subscription.get(subscription.as_str()).copied().ok_or_else(|| {
            CoordinationError::SubscriptionNotFound { topic: topic.to_string(), subscription: subscription.to_string() }
        })
    }

    /// Writes the cursors, and deletes some messages that all of them have passed, but none from `end` on. Returns
    /// whether more can be deleted.
    async fn store(mut self, rows: &mut Rows<'_>, topic: &Name, end: u64) -> Result<bool> {
        let needed = self.by_subscription.values().copied().fold(end, u64::min);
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
    rows: &mut Rows<'_>,
    topic: &Name,
    subscription: &Name,
    offsets: &Range<u64>,
) -> Result<()> {
    let mut cursors: Cursors = rows.lock(&cursors_key(topic)).await?.unwrap_or_default();
    let (cursor, &Range { start, end }) = (cursors.get(topic, subscription)?, offsets);
    if cursor != start {
        let message = format!("the cursor of subscription '{subscription}' is at {cursor}, not at {start}: pull again");
        return Err(CoordinationError::Fenced(message));
    }
    let last = end.saturating_sub(1);
    // Reading the tail instead would conflict with every publisher.
    if start >= end || rows.lock_row(&message_key(topic, last)).await?.is_none() {
        let message =
            format!("topic '{topic}' does not have the offsets {start} to {last}: acknowledge what was pulled");
        return Err(CoordinationError::Invalid(message));
    }
    cursors.by_subscription.insert(subscription.to_string(), end);
    cursors.store(rows, topic, end).await.map(drop)
}

impl Coordinator {
    /// Creates a subscription that receives all messages published from now on, unless it exists. Returns its cursor.
    ///
    /// # Errors
    /// Returns `Invalid` if the topic already has 256 subscriptions.
    pub async fn subscribe(&self, topic: &Name, subscription: &Name, deadline: Duration) -> Result<u64> {
        let add = |cursors: &mut Cursors, next_offset| {
            *cursors.by_subscription.entry(subscription.to_string()).or_insert(next_offset)
        };
        self.change_subscriptions(topic, deadline, &add).await.map(|(cursor, _)| cursor)
    }

    /// Removes a subscription if it exists, and deletes the messages that only it needed.
    ///
    /// # Errors
    /// After a `Kv` error, the subscription may be gone while some of its messages remain. A retry deletes them.
    pub async fn unsubscribe(&self, topic: &Name, subscription: &Name, deadline: Duration) -> Result<()> {
        let remove = |cursors: &mut Cursors, _| cursors.by_subscription.remove(subscription.as_str());
        let (_, mut has_garbage) = self.change_subscriptions(topic, deadline, &remove).await?;
        while has_garbage {
            ((), has_garbage) = self.change_subscriptions(topic, deadline, &|_, _| ()).await?;
        }
        Ok(())
    }

    /// Calls `change` with the cursors and the next offset in a transaction. Returns its result, and whether messages
    /// remain that no subscription needs.
    async fn change_subscriptions<T>(
        &self,
        topic: &Name,
        deadline: Duration,
        change: &(dyn Fn(&mut Cursors, u64) -> T + Sync),
    ) -> Result<(T, bool)> {
        let changed = self.transact(deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let mut cursors: Cursors = rows.lock(&cursors_key(topic)).await?.unwrap_or_default();
            let Tail { next_offset, .. } = rows.lock(&tail_key(topic)).await?.unwrap_or_default();
            let result = change(&mut cursors, next_offset);
            let count = cursors.by_subscription.len();
            check_range("the number of subscriptions", count, 0..=SUBSCRIPTIONS_MAX)?;
            rows.put(tail_key(topic), &Tail { next_offset, has_subscriptions: count > 0 }).await?;
            let has_garbage = cursors.store(rows, topic, next_offset).await?;
            Ok((txn, (result, has_garbage)))
        });
        Ok(changed.await?.0)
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
        let mut tail = self.mirror_row(&tail_key, deadline).await?;
        loop {
            let cursors: Cursors = self.get(cursors_key(topic), deadline).await?.unwrap_or_default();
            let cursor = cursors.get(topic, subscription)?;
            if !tail.wait_for(wait_until, |tail| Ok(tail.record::<Tail>(&tail_key)?.next_offset > cursor)).await? {
                return Ok(Vec::new());
            }
            let end = tail.record::<Tail>(&tail_key)?.next_offset;
            let span = KeySpan { start: message_key(topic, cursor), end: message_key(topic, end) };
            let page = self.scan(&span, Some(tail.timestamp()), (count, 1 << 20), deadline).await?;
            // The messages are gone if another consumer has acknowledged them in the meantime.
            if !page.rows.is_empty() {
                return page.rows.into_iter().map(message).collect();
            }
        }
    }

    /// Returns the positions of a topic and of its subscriptions.
    ///
    /// # Errors
    /// Fails if the topic cannot be read.
    pub async fn topic_state(&self, topic: &Name, deadline: Duration) -> Result<TopicState> {
        let cursors: Cursors = self.get(cursors_key(topic), deadline).await?.unwrap_or_default();
        let tail: Tail = self.get(tail_key(topic), deadline).await?.unwrap_or_default();
        Ok(TopicState { next_offset: tail.next_offset, cursors: cursors.by_subscription })
    }
}

fn message(row: Row) -> Result<Message> {
    Ok(Message { offset: u64::from_be_bytes(key_suffix(&row.key)?), payload: row.value, published_at: row.timestamp })
}
