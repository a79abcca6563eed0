//! Reads log heads in format v1, which stored each field under its own key in the group of the range's entries.
//!
//! This format is never written. When a head changes, it is written in the current format, which then takes precedence.

use flotilla_types::{LogIndex, RangeId, RecordError, RecordReader, ReplicaId, Term};

use super::{Engine, read_lead_support, read_split_origin};
use crate::log::{HardState, LogHead, LogPos};

const OWNER: &[u8] = b"o";
const SPLIT_ORIGIN: &[u8] = b"b";
const TRUNCATED: &[u8] = b"t";
const HARD: &[u8] = b"h";
const LEAD_SUPPORT: &[u8] = b"p";
const VERSION: u8 = 1;

/// Reads the head of `range`. The caller must set `last` from the last entry.
pub(super) fn head(engine: &Engine, range: RangeId) -> Result<LogHead, RecordError> {
    let raw = |key: &[u8]| engine.get(range.0, key);
    let replica = part("log owner", raw(OWNER), |owner| owner.u64().map(ReplicaId))?;
    let trunc = part("truncated position", raw(TRUNCATED), position)?;
    let (hard, hard_last) = part("hard state", raw(HARD), |hard| {
        let (term, vote, commit) = (Term(hard.u64()?), ReplicaId(hard.u64()?), LogIndex(hard.u64()?));
        Ok((HardState { term, vote, commit }, position(hard)?))
    })?;
    let split_origin = raw(SPLIT_ORIGIN)
        .map(|split_origin| part("split origin", Some(split_origin), read_split_origin))
        .transpose()?;
    let lead_support = raw(LEAD_SUPPORT)
        .map(|lead_support| part("lead support", Some(lead_support), read_lead_support))
        .transpose()?;
    Ok(LogHead { replica, split_origin, hard, hard_last, lead_support, trunc, last: trunc })
}

fn part<T>(
    name: &'static str,
    bytes: Option<Vec<u8>>,
    read: impl FnOnce(&mut RecordReader<'_>) -> Result<T, RecordError>,
) -> Result<T, RecordError> {
    let bytes = bytes.unwrap_or_default();
    let mut record = RecordReader::new(name, VERSION, &bytes)?;
    let read = read(&mut record)?;
    record.end()?;
    Ok(read)
}

fn position(record: &mut RecordReader<'_>) -> Result<LogPos, RecordError> {
    Ok(LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) })
}
