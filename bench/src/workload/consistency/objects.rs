//! Key layout, value encoding and reads of the lists, registers, sets and counters.

use bytes::Bytes;
use flotilla_client::{Error, Span, Txn, Value};

use super::history::Op;

pub(super) const LISTS: u8 = 6;
pub(super) const REGISTERS: u8 = 6;
pub(super) const SETS: u8 = 2;
pub(super) const COUNTERS: u8 = 2;

/// A group of transactions that share one set of objects. Keys start with the object's name, so a range split between
/// two objects separates them in every round.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub(super) run: u64,
    pub(super) number: u64,
}

impl Round {
    fn key(self, object: char, n: u8) -> String {
        format!("consistency/{object}{n}/{:x}/{:06}", self.run, self.number)
    }

    pub(super) fn list(self, n: u8) -> Bytes {
        self.key('l', n).into()
    }

    pub(super) fn register(self, n: u8) -> Bytes {
        self.key('r', n).into()
    }

    pub(super) fn counter(self, n: u8) -> Bytes {
        self.key('c', n).into()
    }

    /// Returns the span of a set, which has one key per element.
    pub(super) fn set(self, n: u8) -> Span {
        Span::prefix(self.key('s', n) + "/")
    }

    pub(super) fn member(self, n: u8, element: u64) -> Bytes {
        format!("{}/{element:016x}", self.key('s', n)).into()
    }
}

/// Decodes a value into elements. A malformed chunk becomes 0, which no transaction writes, so the checker reports it.
pub(super) fn elements(value: &[u8]) -> Vec<u64> {
    value.chunks(8).map(|chunk| chunk.try_into().map_or(0, u64::from_be_bytes)).collect()
}

pub(super) fn encode(element: u64) -> Bytes {
    Bytes::copy_from_slice(&element.to_be_bytes())
}

/// Decodes a counter. A missing value is 0. A malformed one becomes `i64::MIN`, so the checker reports it.
pub(super) fn count(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| value[..].try_into().map_or(i64::MIN, i64::from_be_bytes))
}

impl Op {
    /// Creates the history operation for a register read that returned `found`.
    pub(super) fn register(register: u8, found: Option<&Value>) -> Self {
        let element = found.and_then(|found| elements(&found.value).pop());
        Self::ReadRegister { register, element, written: found.map(|found| found.written_at) }
    }
}

/// Reads all objects of a round: each kind of single keys in one batch, and each set with a scan.
pub(super) async fn read_all(txn: &Txn, round: Round) -> Result<Vec<Op>, Error> {
    let keys = |count: u8, key: fn(Round, u8) -> Bytes| (0..count).map(|n| key(round, n)).collect::<Vec<_>>();
    let mut ops = Vec::new();
    for (register, found) in (0..).zip(txn.get_many(keys(REGISTERS, Round::register)).await?) {
        ops.push(Op::register(register, found.as_ref()));
    }
    for (list, found) in (0..).zip(txn.get_many(keys(LISTS, Round::list)).await?) {
        ops.push(Op::ReadList { list, elements: found.map_or(Vec::new(), |found| elements(&found.value)) });
    }
    for set in 0..SETS {
        ops.push(read_set(txn, round, set).await?);
    }
    for (counter, found) in (0..).zip(txn.get_many(keys(COUNTERS, Round::counter)).await?) {
        ops.push(Op::ReadCounter { counter, value: count(found.as_ref().map(|found| &found.value)) });
    }
    Ok(ops)
}

pub(super) async fn read_register(txn: &Txn, round: Round, register: u8) -> Result<Op, Error> {
    Ok(Op::register(register, txn.get(round.register(register)).await?.as_ref()))
}

pub(super) async fn read_set(txn: &Txn, round: Round, set: u8) -> Result<Op, Error> {
    let rows = txn.scan(round.set(set)).collect().await?;
    Ok(Op::ReadSet { set, elements: rows.iter().flat_map(|row| elements(&row.value)).collect() })
}

pub(super) async fn read_counter(txn: &Txn, round: Round, counter: u8) -> Result<Op, Error> {
    let found = txn.get(round.counter(counter)).await?;
    Ok(Op::ReadCounter { counter, value: count(found.as_ref().map(|found| &found.value)) })
}
