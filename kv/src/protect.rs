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
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::not_empty;
use crate::send::{Cut, Place};
use crate::{KvError, Router};

/// Number of ranges contacted concurrently. At this rate, 10,000 ranges take a few seconds over a WAN.
const RANGES_AT_ONCE: usize = 256;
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
    pub async fn protect(&self, asked: ProtectRequest, deadline: Duration) -> Result<Protection, KvError> {
        check(&asked)?;
        let now = self.shared.clock.now()?;
        let present = now.plus(self.shared.clock.max_offset());
        let timestamp = match asked.timestamp {
            Some(timestamp) if timestamp > present => return Err(KvError::FutureTimestamp { timestamp }),
            Some(timestamp) => timestamp,
            None => {
                // Every write acknowledged so far is at or below `present`. Wait until that is in the past.
                self.wait_for(present, deadline).await?;
                present
            }
        };
        let expires = now.plus(asked.lifetime);
        let enter = |protections: &mut Protections| {
            if let Some(known) = protections.list.iter().find(|known| known.id == asked.id) {
                let same = known.spans == asked.spans && asked.timestamp.is_none_or(|at| at == known.timestamp);
                return if same { Ok(known.clone()) } else { Err(KvError::Invalid { what: other_use(asked.id) }) };
            }
            let (id, spans, owner) = (asked.id, asked.spans.clone(), asked.owner.clone());
            let protection = Protection { id, spans, timestamp, expires, owner };
            protections.list.push(protection.clone());
            Ok(protection)
        };
        let (protection, recorded) = self.change_protections(deadline, enter).await?;
        self.have_kept(protection, recorded, deadline).await
    }

    /// Extends a protection so that it expires no earlier than `lifetime` from now.
    ///
    /// # Errors
    /// Returns `NoSuchProtection` if it was released or has expired, and `BelowGcThreshold` if a range's GC threshold
    /// has already reached its timestamp. See [`KvError`] for the rest.
    pub async fn renew_protection(
        &self,
        id: RequestId,
        lifetime: Duration,
        deadline: Duration,
    ) -> Result<Protection, KvError> {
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
        self.have_kept(protection, recorded, deadline).await
    }

    /// Releases a protection. Returns whether it existed.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn unprotect(&self, id: RequestId, deadline: Duration) -> Result<bool, KvError> {
        let mut found = false;
        let release = |protections: &mut Protections| {
            // Accumulate across attempts, because an ambiguous earlier attempt may have removed the protection.
            found |= protections.list.iter().any(|known| known.id == id);
            protections.list.retain(|known| known.id != id);
            Ok(())
        };
        self.change_protections(deadline, release).await?;
        Ok(found)
    }

    async fn read_protections(&self, deadline: Duration) -> Result<(Protections, Option<Row>), KvError> {
        let read = self.get(key(), deadline).await?;
        let as_of = read.timestamp;
        let Some(row) = read.row else { return Ok((Protections { as_of, list: Vec::new() }, None)) };
        let protections = Protections::decode(&row.value, as_of);
        let protections = protections.map_err(|error| KvError::Unavailable { range: None, why: error.to_string() })?;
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
        let mut doubt = None;
        loop {
            let tried = self.try_change_protections(deadline, &mut change).await;
            match tried {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {}
                // All changes are idempotent, so the next attempt resolves the ambiguity.
                Err(KvError::Ambiguous { why }) => doubt = Some(why),
                Err(error) => return Err(doubt.map_or(error, |why| KvError::Ambiguous { why })),
            }
            self.pause(backoff.pause(&self.shared.dice), deadline).await;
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
            return Err(KvError::TooManyProtections { there: before.len() });
        }
        let (expected, new) = (row.map(|row| row.value), Some(Bytes::from(record)));
        let write = Write::CompareAndSwap { key: key(), expected, new };
        let (result, written) = self.write(self.request_id()?, write, deadline).await?;
        Ok((result == WriteResult::Done).then_some((outcome, written)))
    }

    /// Collects the acknowledgement of every range in the protection's spans. Releases the protection if a range's GC
    /// threshold has already reached its timestamp.
    async fn have_kept(
        &self,
        protection: Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<Protection, KvError> {
        match self.ask_to_keep(&protection, recorded, deadline).await {
            Ok(()) => Ok(protection),
            Err(error @ KvError::BelowGcThreshold { .. }) => {
                // Best effort: a leftover protection only delays GC until it expires.
                let _ = self.unprotect(protection.id, deadline).await;
                Err(error)
            }
            Err(error) => {
                let why = format!("it is recorded, and not every range has pledged to heed it yet: {error}");
                Err(KvError::Ambiguous { why })
            }
        }
    }

    async fn ask_to_keep(
        &self,
        protection: &Protection,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let mut pieces = Vec::new();
        for span in &protection.spans {
            let mut rest = span.clone();
            for range in self.ranges(span, deadline).await? {
                if range.span.end > rest.start && range.span.end < rest.end {
                    pieces.push(KeySpan { start: rest.start, end: range.span.end.clone() });
                    rest.start = range.span.end;
                }
            }
            pieces.push(rest);
        }
        let ask = |piece| self.ask_piece(piece, protection.timestamp, recorded, deadline);
        let asked: Vec<_> = pieces.into_iter().map(ask).collect();
        stream::iter(asked).buffer_unordered(RANGES_AT_ONCE).try_collect().await
    }

    /// Collects the acknowledgements for a span that lay in one range when it was listed, but may have been split
    /// since.
    async fn ask_piece(
        &self,
        mut rest: KeySpan,
        timestamp: Timestamp,
        recorded: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
        while rest.start < rest.end {
            let mut end = rest.end.clone();
            let ask = |owner: &RangeDescriptor| {
                end = rest.end.clone().min(owner.span.end.clone());
                let span = KeySpan { start: rest.start.clone(), end: end.clone() };
                Cut::Ask(Command::Read { at, read: Read::Protect { span, timestamp } })
            };
            self.send(&Place::Of(rest.start.clone()), deadline, ask).await?;
            rest.start = end;
        }
        Ok(())
    }
}

fn check(asked: &ProtectRequest) -> Result<(), KvError> {
    let invalid = |what: String| Err(KvError::Invalid { what });
    if asked.spans.is_empty() || asked.spans.len() > Protection::SPANS_MAX {
        return invalid(format!("a protection names 1 to {} spans, not {}", Protection::SPANS_MAX, asked.spans.len()));
    }
    asked.spans.iter().try_for_each(not_empty)?;
    if asked.owner.len() > Protection::OWNER_MAX {
        return invalid(format!("the owner has {} bytes, more than {}", asked.owner.len(), Protection::OWNER_MAX));
    }
    check_lifetime(asked.lifetime)
}

fn check_lifetime(lifetime: Duration) -> Result<(), KvError> {
    if lifetime.is_zero() || lifetime > Protection::LIFETIME_MAX {
        let what = "a protection must expire, at least a millisecond and at most 366 days from now".to_owned();
        return Err(KvError::Invalid { what });
    }
    Ok(())
}

fn other_use(id: RequestId) -> String {
    format!("{id} protects something else already: make a new id")
}
