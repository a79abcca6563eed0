//! Protected timestamps, which keep GC from removing the versions that a backup or a long read needs
//! (docs/design/durability.md, "Protected timestamps").
//!
//! One record in the system range lists all protections. Creating or renewing a protection takes two steps:
//! 1. Update the record with a compare-and-swap.
//! 2. Send a read at the timestamp of that update to every range in the protected spans. By serving it, a leaseholder
//!    acknowledges that the GC threshold will not be raised based on an older version of the record.
//!
//! The protection is guaranteed once all ranges have acknowledged it. Both steps are idempotent, so after an ambiguous
//! result the caller retries with the same id.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Key, KeySpan, Protection, Protections, RangeDescriptor, Read, ReadAt, RequestId, Row, Timestamp, Write,
    WriteResult, keys,
};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::not_empty;
use crate::router::send::{Action, Target};
use crate::{KvError, Router};

/// Number of ranges contacted concurrently. At this rate, 10,000 ranges take a few seconds over a WAN.
const CONCURRENT_RANGES: usize = 256;
/// Maximum size of the protections record, which every node reads periodically.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// A request to protect a timestamp from garbage collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectRequest {
    /// The protection's id. Retries must use the same id.
    pub id: RequestId,
    /// The keys to protect.
    pub spans: Vec<KeySpan>,
    /// The timestamp to protect. `None` chooses a current one that includes all previously acknowledged writes.
    pub timestamp: Option<Timestamp>,
    /// The time from now until the protection expires.
    pub lifetime: Duration,
    /// A human-readable note on who needs the protection and why.
    pub owner: String,
}

fn key() -> Key {
    keys::system("protections")
}

impl Router {
    /// Returns all unexpired protections.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn protections(&self, deadline: Duration) -> Result<Protections, KvError> {
        Ok(self.read_protections(deadline).await?.0)
    }

    /// Keeps the requested spans readable at a timestamp until the protection is released or expires.
    ///
    /// # Errors
    /// Returns `BelowGcThreshold`, and protects nothing, if a range's GC threshold has already reached the timestamp.
    /// After `Ambiguous`, retry with the same id. See [`KvError`] for the rest.
    pub fn protect(&self, request: ProtectRequest, deadline: Duration) -> BoxFuture<'_, Result<Protection, KvError>> {
        Box::pin(async move {
            check(&request)?;
            let now = self.shared.clock.now()?;
            let max_cluster_time = now.plus(self.shared.clock.max_offset());
            let timestamp = match request.timestamp {
                Some(timestamp) if timestamp > max_cluster_time => return Err(KvError::FutureTimestamp { timestamp }),
                Some(timestamp) => timestamp,
                None => self.await_poll(&self.join_clock_poll(), max_cluster_time, deadline).await?,
            };
            let expires = now.plus(request.lifetime);
            let insert = |protections: &mut Protections| {
                if let Some(known) = protections.list.iter().find(|known| known.id == request.id) {
                    let same = known.spans == request.spans && request.timestamp.is_none_or(|at| at == known.timestamp);
                    return if same {
                        Ok(known.clone())
                    } else {
                        Err(KvError::Invalid { message: id_conflict(request.id) })
                    };
                }
                let (id, spans, owner) = (request.id, request.spans.clone(), request.owner.clone());
                let protection = Protection { id, spans, timestamp, expires, owner };
                protections.list.push(protection.clone());
                Ok(protection)
            };
            let (protection, recorded) = self.change_protections(deadline, insert).await?;
            self.confirm_protection(protection, recorded, deadline).await
        })
    }

    /// Extends a protection so that it expires no earlier than `lifetime` from now.
    ///
    /// # Errors
    /// Returns `NoSuchProtection` if it was released or has expired, and `BelowGcThreshold` if a range's GC threshold
    /// has already reached its timestamp. See [`KvError`] for the rest.
    pub fn renew_protection(
        &self,
        id: RequestId,
        lifetime: Duration,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Protection, KvError>> {
        Box::pin(async move {
            check_lifetime(lifetime)?;
            let expires = self.shared.clock.now()?.plus(lifetime);
            let renew = |protections: &mut Protections| {
                let known = protections.list.iter_mut().find(|known| known.id == id);
                let known = known.ok_or(KvError::NoSuchProtection { id })?;
                known.expires = known.expires.max(expires);
                Ok(known.clone())
            };
            let (protection, recorded) = self.change_protections(deadline, renew).await?;
            // Always collect the acknowledgements again: the original call may have failed before it got all of them.
            self.confirm_protection(protection, recorded, deadline).await
        })
    }

    /// Releases a protection. Returns whether it existed.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn unprotect(&self, id: RequestId, deadline: Duration) -> BoxFuture<'_, Result<bool, KvError>> {
        Box::pin(async move {
            let mut found = false;
            let release = |protections: &mut Protections| {
                // Accumulate across attempts, because an ambiguous earlier attempt may have removed the protection.
                found |= protections.list.iter().any(|known| known.id == id);
                protections.list.retain(|known| known.id != id);
                Ok(())
            };
            self.change_protections(deadline, release).await?;
            Ok(found)
        })
    }

    async fn read_protections(&self, deadline: Duration) -> Result<(Protections, Option<Row>), KvError> {
        let read = self.get(key(), deadline).await?;
        let as_of = read.timestamp;
        let Some(row) = read.row else { return Ok((Protections { as_of, list: Vec::new() }, None)) };
        let protections = Protections::decode(&row.value, as_of);
        let protections =
            protections.map_err(|error| KvError::Unavailable { range: None, message: error.to_string() })?;
        Ok((protections, Some(row)))
    }

    /// Applies `change` to the record, retrying on concurrent updates. Returns the result of `change` and the timestamp
    /// of a record version that includes the change.
    async fn change_protections<T>(
        &self,
        deadline: Duration,
        mut change: impl FnMut(&mut Protections) -> Result<T, KvError>,
    ) -> Result<(T, Timestamp), KvError> {
        let mut backoff = self.backoff();
        let mut ambiguity = None;
        loop {
            let tried = self.try_change_protections(deadline, &mut change).await;
            match tried {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {}
                // All changes are idempotent, so the next attempt resolves the ambiguity.
                Err(KvError::Ambiguous { message }) => ambiguity = Some(message),
                Err(error) => return Err(ambiguity.map_or(error, |message| KvError::Ambiguous { message })),
            }
            self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
        }
    }

    /// Makes one compare-and-swap attempt. Returns `None` if a concurrent update won.
    async fn try_change_protections<T>(
        &self,
        deadline: Duration,
        change: &mut impl FnMut(&mut Protections) -> Result<T, KvError>,
    ) -> Result<Option<(T, Timestamp)>, KvError> {
        let (mut protections, row) = self.read_protections(deadline).await?;
        let before = protections.list.clone();
        let outcome = change(&mut protections)?;
        if protections.list == before {
            return Ok(Some((outcome, row.map_or(protections.as_of, |row| row.timestamp))));
        }
        let record = protections.encode();
        let grows = protections.list.len() > before.len();
        if grows && (protections.list.len() > Protections::MAX || record.len() > RECORD_BYTES_MAX) {
            return Err(KvError::TooManyProtections { count: before.len() });
        }
        let (expected, new) = (row.map(|row| row.value), Some(Bytes::from(record)));
        let write = Write::CompareAndSwap { key: key(), expected, new };
        let (result, written) = self.write(self.request_id()?, write, deadline).await?;
        Ok((result == WriteResult::Done).then_some((outcome, written)))
    }

    /// Collects the acknowledgement of every range in the protection's spans. Releases the protection if a range's GC
    /// threshold has already reached its timestamp.
    async fn confirm_protection(
        &self,
        protection: Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<Protection, KvError> {
        match self.collect_acks(&protection, recorded, deadline).await {
            Ok(()) => Ok(protection),
            Err(error @ KvError::BelowGcThreshold { .. }) => {
                // Best effort: a leftover protection only delays GC until it expires.
                let _ = self.unprotect(protection.id, deadline).await;
                Err(error)
            }
            Err(error) => {
                let message = format!("the protection is recorded, but not all ranges have acknowledged it: {error}");
                Err(KvError::Ambiguous { message })
            }
        }
    }

    async fn collect_acks(
        &self,
        protection: &Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let mut pieces = Vec::new();
        for span in &protection.spans {
            pieces.extend(self.divide_by_range(span, deadline).await?);
        }
        let collect = |piece| self.collect_span_acks(piece, protection.timestamp, recorded, deadline);
        let acks: Vec<_> = pieces.into_iter().map(collect).collect();
        stream::iter(acks).buffer_unordered(CONCURRENT_RANGES).try_collect().await
    }

    /// Collects the acknowledgements for a span that lay in one range when it was listed, but may have been split
    /// since.
    async fn collect_span_acks(
        &self,
        mut rest: KeySpan,
        timestamp: Timestamp,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
        while rest.start < rest.end {
            let mut end = rest.end.clone();
            let build = |owner: &RangeDescriptor| {
                end = rest.end.clone().min(owner.span.end.clone());
                let span = KeySpan { start: rest.start.clone(), end: end.clone() };
                Action::Send(Command::Read { at, read: Read::Protect { span, timestamp } })
            };
            self.send(&Target::Key(rest.start.clone()), deadline, build).await?;
            rest.start = end;
        }
        Ok(())
    }
}

fn check(request: &ProtectRequest) -> Result<(), KvError> {
    let invalid = |message: String| Err(KvError::Invalid { message });
    if request.spans.is_empty() || request.spans.len() > Protection::SPANS_MAX {
        return invalid(format!(
            "a protection needs 1 to {} spans, got {}",
            Protection::SPANS_MAX,
            request.spans.len()
        ));
    }
    request.spans.iter().try_for_each(not_empty)?;
    if request.owner.len() > Protection::OWNER_MAX {
        return invalid(format!(
            "the owner is {} bytes long, but the limit is {}",
            request.owner.len(),
            Protection::OWNER_MAX
        ));
    }
    check_lifetime(request.lifetime)
}

fn check_lifetime(lifetime: Duration) -> Result<(), KvError> {
    if lifetime.is_zero() || lifetime > Protection::LIFETIME_MAX {
        let message = "a protection's lifetime must be greater than zero and at most 366 days".to_owned();
        return Err(KvError::Invalid { message });
    }
    Ok(())
}

fn id_conflict(id: RequestId) -> String {
    format!("protection {id} already exists with other spans or another timestamp: use a new id")
}
