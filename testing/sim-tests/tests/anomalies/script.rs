//! Parser for anomaly scripts. Each file describes one anomaly:
//!
//! ```text
//! # Both transactions increment a, and one increment is lost.
//! name: lost update (P4)
//! given: a=10 b=20
//!
//! T1 get a
//! T2 put a 11
//! T2 commit
//! T1 put a =a+1
//! T1 commit
//!
//! anomaly if T1 committed, T2 committed, finally a = 11
//! ```
//!
//! All values are integers. `=a+1` is the value that the transaction last read from `a`, plus one. A transaction begins
//! with its first step. With the first seed, T1 uses store 1 as its gateway, T2 uses store 2, and so on, modulo 3.
//!
//! Transaction steps: `get K`, `lock K` (get for update), `share K` (get for share), `put K V`, `delete K`, `increment
//! K N`, `cas K OLD NEW`, `scan K..K`, `delete-range K..K`, `savepoint`, `rollback-to` (the last savepoint), `commit`
//! and `rollback`.
//!
//! Cluster events:
//!
//! - `cut S S` and `reconnect S S` drop and restore messages from the first store to the second.
//! - `clock S MS` steps a store's wall clock.
//! - `pause MS` advances time.
//! - `lead K S` transfers the leadership of a key's range to a store.
//! - `split K` splits a range at a key.
//!
//! Optional headers:
//!
//! - `pace: no pauses` skips the run with pauses between steps. Scripts about real-time order need this.
//! - `weaker levels: unbuffered` runs READ COMMITTED and SNAPSHOT without buffering, for an anomaly that needs that.
//! - `token: T2 of T1` begins T2 with T1's commit timestamp as its causality token.
//! - `autocommit: prevented` declares that the anomaly cannot occur even if each step is its own transaction.
//!
//! The anomaly has occurred if all conditions on any one `anomaly if` line hold. The conditions are `T1 committed`, `T1
//! committed before T2`, `T1 read a = 10 then b = none` (in this order, possibly with other reads in between) and
//! `finally a = 11`.

use std::collections::BTreeMap;

/// The line that separates a script from its recorded traces.
pub(crate) const TRACES: &str = "==== traces ====";

/// A parsed script.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) name: String,
    pub(crate) given: Vec<(String, i64)>,
    pub(crate) steps: Vec<Step>,
    /// The anomaly has occurred if all conditions in any one of these lists hold.
    pub(crate) anomaly: Vec<Vec<Condition>>,
    /// Whether the script must run without pauses between its steps.
    pub(crate) no_pauses: bool,
    /// Whether the levels below SERIALIZABLE run with the option `unbuffered`.
    pub(crate) weaker_levels_unbuffered: bool,
    /// Maps a transaction to the transaction whose causality token it begins with.
    pub(crate) tokens: BTreeMap<usize, usize>,
    /// Whether the anomaly is prevented even if each step is its own transaction.
    pub(crate) prevented_in_autocommit: bool,
    /// The script's source text, without the traces.
    pub(crate) head: String,
}

/// One step of a script, with its source text.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Txn { txn: usize, op: Op, text: String },
    Cluster(Event, String),
}

/// A change to the cluster between transaction steps.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    Cut(u64, u64),
    Reconnect(u64, u64),
    Clock(u64, i64),
    Lead(String, u64),
    Split(String),
    Pause(u64),
}

/// An operation within a transaction.
#[derive(Debug, Clone)]
pub(crate) enum Op {
    Get(String),
    Lock {
        key: String,
        exclusive: bool,
    },
    Put(String, Value),
    Delete(String),
    Increment(String, i64),
    CompareAndSet {
        key: String,
        expected: i64,
        new: i64,
    },
    Scan(String, String),
    DeleteRange(String, String),
    Savepoint,
    /// Rolls back to the last savepoint.
    RollbackTo,
    Commit,
    Rollback,
}

/// The value of a put.
#[derive(Debug, Clone)]
pub(crate) enum Value {
    Number(i64),
    /// The value that the transaction last read from a key, plus a delta.
    Read(String, i64),
}

/// A condition that is evaluated after the script has finished.
#[derive(Debug, Clone)]
pub(crate) enum Condition {
    Committed(usize),
    CommittedBefore(usize, usize),
    Read(usize, Vec<(String, String)>),
    Finally(String, String),
}

/// Parses a script. Panics on an invalid line, or if the name or the condition is missing.
pub(crate) fn parse(text: &str) -> Script {
    let head = text.split_once(TRACES).map_or(text, |(head, _)| head);
    let mut script = Script {
        name: String::new(),
        given: Vec::new(),
        steps: Vec::new(),
        anomaly: Vec::new(),
        no_pauses: false,
        weaker_levels_unbuffered: false,
        tokens: BTreeMap::new(),
        prevented_in_autocommit: false,
        head: head.trim_end().to_owned(),
    };
    for line in head.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if take_line(&mut script, line).is_none() {
            panic!("invalid script line: {line}");
        }
    }
    assert!(!script.name.is_empty() && !script.anomaly.is_empty(), "a script needs a name and a condition:\n{head}");
    script
}

fn take_line(script: &mut Script, line: &str) -> Option<()> {
    if let Some(name) = line.strip_prefix("name: ") {
        script.name = name.to_owned();
    } else if let Some(given) = line.strip_prefix("given: ") {
        for pair in given.split(' ') {
            let (key, value) = pair.split_once('=')?;
            script.given.push((key.to_owned(), value.parse().ok()?));
        }
    } else if let Some(conditions) = line.strip_prefix("anomaly if ") {
        script.anomaly.push(conditions.split(", ").map(condition).collect::<Option<_>>()?);
    } else if let Some(token) = line.strip_prefix("token: ") {
        let (to, of) = token.split_once(" of ")?;
        script.tokens.insert(txn_number(to)?, txn_number(of)?);
    } else if line == "pace: no pauses" {
        script.no_pauses = true;
    } else if line == "weaker levels: unbuffered" {
        script.weaker_levels_unbuffered = true;
    } else if line == "autocommit: prevented" {
        script.prevented_in_autocommit = true;
    } else {
        script.steps.push(step(line)?);
    }
    Some(())
}

/// Parses a transaction name: `T1` is 1.
fn txn_number(word: &str) -> Option<usize> {
    word.strip_prefix('T')?.parse().ok()
}

fn step(line: &str) -> Option<Step> {
    let words: Vec<_> = line.split(' ').collect();
    let text = line.to_owned();
    if let Some(event) = event(&words) {
        return Some(Step::Cluster(event, text));
    }
    let (name, rest) = words.split_first()?;
    Some(Step::Txn { txn: txn_number(name)?, op: op(rest)?, text })
}

fn event(words: &[&str]) -> Option<Event> {
    Some(match *words {
        ["cut", from, to] => Event::Cut(from.parse().ok()?, to.parse().ok()?),
        ["reconnect", from, to] => Event::Reconnect(from.parse().ok()?, to.parse().ok()?),
        ["clock", store, by] => Event::Clock(store.parse().ok()?, by.parse().ok()?),
        ["lead", key, store] => Event::Lead(key.to_owned(), store.parse().ok()?),
        ["split", key] => Event::Split(key.to_owned()),
        ["pause", ms] => Event::Pause(ms.parse().ok()?),
        _ => return None,
    })
}

fn op(words: &[&str]) -> Option<Op> {
    let span = |word: &str| word.split_once("..").map(|(from, to)| (from.to_owned(), to.to_owned()));
    Some(match *words {
        ["get", key] => Op::Get(key.to_owned()),
        ["lock", key] => Op::Lock { key: key.to_owned(), exclusive: true },
        ["share", key] => Op::Lock { key: key.to_owned(), exclusive: false },
        ["put", key, value] => Op::Put(key.to_owned(), self::value(value)?),
        ["delete", key] => Op::Delete(key.to_owned()),
        ["increment", key, by] => Op::Increment(key.to_owned(), by.parse().ok()?),
        ["cas", key, expected, new] => {
            let (expected, new) = (expected.parse().ok()?, new.parse().ok()?);
            Op::CompareAndSet { key: key.to_owned(), expected, new }
        }
        ["scan", spanned] => span(spanned).map(|(from, to)| Op::Scan(from, to))?,
        ["delete-range", spanned] => span(spanned).map(|(from, to)| Op::DeleteRange(from, to))?,
        ["savepoint"] => Op::Savepoint,
        ["rollback-to"] => Op::RollbackTo,
        ["commit"] => Op::Commit,
        ["rollback"] => Op::Rollback,
        _ => return None,
    })
}

fn value(word: &str) -> Option<Value> {
    let Some(read) = word.strip_prefix('=') else { return word.parse().ok().map(Value::Number) };
    let sign = read.find(['+', '-'])?;
    let (key, more) = read.split_at(sign);
    Some(Value::Read(key.to_owned(), more.parse().ok()?))
}

fn condition(text: &str) -> Option<Condition> {
    let pair = |pair: &str| pair.split_once(" = ").map(|(key, value)| (key.to_owned(), value.to_owned()));
    if let Some(of) = text.strip_prefix("finally ") {
        return pair(of).map(|(key, value)| Condition::Finally(key, value));
    }
    let (txn, rest) = text.split_once(' ')?;
    let txn = txn_number(txn)?;
    if let Some(read) = rest.strip_prefix("read ") {
        return read.split(" then ").map(pair).collect::<Option<_>>().map(|reads| Condition::Read(txn, reads));
    }
    if let Some(other) = rest.strip_prefix("committed before ") {
        return Some(Condition::CommittedBefore(txn, txn_number(other)?));
    }
    (rest == "committed").then_some(Condition::Committed(txn))
}
