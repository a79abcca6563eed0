//! Conversions for `RangeError`.

use std::time::Duration;

use flotilla_types::{Key, RangeDescriptor, RangeError, RangeId, StoreId, Term, nanoseconds};

use super::{WireError, key_out, required, txn};
use crate::internal::{self as wire, range_error::Kind};

impl From<RangeError> for wire::RangeError {
    fn from(error: RangeError) -> Self {
        let of = |kind: Kind| Self { kind: kind.into(), ..Self::default() };
        match error {
            RangeError::NotLeaseholder { range, leader, term } => Self {
                range_id: range.0,
                store_id: leader.map_or(0, |store| store.0),
                term: term.0,
                ..of(Kind::NotLeaseholder)
            },
            RangeError::NoReadLease { range, leader, term, holders } => Self {
                range_id: range.0,
                store_id: leader.map_or(0, |store| store.0),
                term: term.0,
                holder_store_ids: holders.iter().map(|store| store.0).collect(),
                ..of(Kind::NoReadLease)
            },
            RangeError::RangeNotFound { range, store } => {
                Self { range_id: range.0, store_id: store.0, ..of(Kind::RangeNotFound) }
            }
            RangeError::RangeMismatch { range, span, known } => Self {
                range_id: range.0,
                span: Some((&span).into()),
                descriptors: known.iter().map(Into::into).collect(),
                ..of(Kind::RangeMismatch)
            },
            RangeError::RangeUnavailable { range, reason } => {
                Self { range_id: range.0, text: reason, ..of(Kind::RangeUnavailable) }
            }
            RangeError::StoreNotServing { store, reason } => {
                Self { store_id: store.0, text: reason, ..of(Kind::StoreNotServing) }
            }
            RangeError::Overloaded { queue, retry_after } => {
                Self { text: queue.into_owned(), retry_after_ns: nanoseconds(retry_after), ..of(Kind::Overloaded) }
            }
            RangeError::NotReady { range, reason } => {
                Self { range_id: range.0, text: reason.into_owned(), ..of(Kind::NotReady) }
            }
            RangeError::DiskFull { store, over_quota } => {
                Self { store_id: store.0, ..of(if over_quota { Kind::DiskQuota } else { Kind::DiskFull }) }
            }
            RangeError::Uncertain { key, read, existing } => Self {
                key: key_out(&key),
                timestamp: Some(read.into()),
                other_timestamp: Some(existing.into()),
                ..of(Kind::Uncertain)
            },
            RangeError::FutureTimestamp { timestamp } => {
                Self { timestamp: Some(timestamp.into()), ..of(Kind::FutureTimestamp) }
            }
            RangeError::BelowGcThreshold { timestamp, threshold } => Self {
                timestamp: Some(timestamp.into()),
                other_timestamp: Some(threshold.into()),
                ..of(Kind::BelowGcThreshold)
            },
            RangeError::GenerationMismatch { current } => {
                Self { descriptors: vec![current.as_ref().into()], ..of(Kind::GenerationMismatch) }
            }
            RangeError::DeadlineExceeded { range } => Self { range_id: range.0, ..of(Kind::DeadlineExceeded) },
            RangeError::Ambiguous { reason } => Self { text: reason, ..of(Kind::Ambiguous) },
            RangeError::TooOld { range, floor } => {
                Self { range_id: range.0, timestamp: Some(floor.into()), ..of(Kind::TooOld) }
            }
            RangeError::Diverged { range } => Self { range_id: range.0, ..of(Kind::Diverged) },
            RangeError::DataLoss { range, store, cause } => {
                Self { range_id: range.0, store_id: store.0, text: cause, ..of(Kind::Diverged) }
            }
            RangeError::Offline { range, job } => Self { range_id: range.0, job_id: job, ..of(Kind::Offline) },
            RangeError::ReadOnly { job } => Self { job_id: job, ..of(Kind::ReadOnly) },
            RangeError::Txn(rejection) => txn::rejection_out(rejection),
            RangeError::Invalid { message } => Self { text: message, ..of(Kind::Invalid) },
        }
    }
}

impl TryFrom<wire::RangeError> for RangeError {
    type Error = WireError;

    fn try_from(error: wire::RangeError) -> Result<Self, WireError> {
        let (range, store) = (RangeId(error.range_id), StoreId(error.store_id));
        if let Some(rejection) = txn::rejection_in(&error)? {
            return Ok(Self::Txn(rejection));
        }
        let kind = error.kind();
        let timestamp = || required(error.timestamp, "an error's timestamp").map(Into::into);
        let other = || required(error.other_timestamp, "an error's other timestamp").map(Into::into);
        Ok(match kind {
            Kind::NotLeaseholder => {
                Self::NotLeaseholder { range, leader: (store.0 != 0).then_some(store), term: Term(error.term) }
            }
            Kind::NoReadLease => Self::NoReadLease {
                range,
                leader: (store.0 != 0).then_some(store),
                term: Term(error.term),
                holders: error.holder_store_ids.into_iter().map(StoreId).collect(),
            },
            Kind::RangeNotFound => Self::RangeNotFound { range, store },
            Kind::RangeMismatch => Self::RangeMismatch {
                range,
                span: required(error.span, "an error's span")?.try_into()?,
                known: error.descriptors.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            },
            Kind::RangeUnavailable => Self::RangeUnavailable { range, reason: error.text },
            Kind::StoreNotServing => Self::StoreNotServing { store, reason: error.text },
            Kind::Overloaded => {
                let queue = error.text.into();
                Self::Overloaded { queue, retry_after: Duration::from_nanos(error.retry_after_ns) }
            }
            Kind::NotReady => Self::NotReady { range, reason: error.text.into() },
            Kind::DiskFull => Self::DiskFull { store, over_quota: false },
            Kind::DiskQuota => Self::DiskFull { store, over_quota: true },
            Kind::Uncertain => {
                Self::Uncertain { key: Key::new(error.key.clone()), read: timestamp()?, existing: other()? }
            }
            Kind::FutureTimestamp => Self::FutureTimestamp { timestamp: timestamp()? },
            Kind::BelowGcThreshold => Self::BelowGcThreshold { timestamp: timestamp()?, threshold: other()? },
            Kind::GenerationMismatch => {
                let current = required(error.descriptors.into_iter().next(), "an error's descriptor")?;
                Self::GenerationMismatch { current: Box::new(RangeDescriptor::try_from(current)?) }
            }
            Kind::DeadlineExceeded => Self::DeadlineExceeded { range },
            Kind::Ambiguous => Self::Ambiguous { reason: error.text },
            Kind::TooOld => Self::TooOld { range, floor: timestamp()? },
            Kind::Diverged if store.0 == 0 => Self::Diverged { range },
            Kind::Diverged => Self::DataLoss { range, store, cause: error.text },
            Kind::Offline => Self::Offline { range, job: error.job_id },
            Kind::ReadOnly => Self::ReadOnly { job: error.job_id },
            Kind::Invalid => Self::Invalid { message: error.text },
            Kind::Unspecified => return Err(WireError::new("an error has no kind")),
            // `txn::rejection_in` has handled these kinds above.
            Kind::WriteTooOld
            | Kind::TxnPushed
            | Kind::RefreshFailed
            | Kind::LocksLost
            | Kind::TxnAborted
            | Kind::LockHeld
            | Kind::LockTimeout
            | Kind::Deadlock
            | Kind::StaleWrite
            | Kind::AlreadyCommitted => return Err(WireError::new("unexpected transaction rejection kind")),
        })
    }
}
