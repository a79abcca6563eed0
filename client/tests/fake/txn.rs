//! Fake interactive transactions, with optimistic concurrency control: writes are buffered, and the commit validates
//! the reads.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use flotilla_client::Reason;
use flotilla_client::messages::{self as v1, txn_request::Step, txn_response::Reply};
use parking_lot::MutexGuard;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Fault, Node, World, number};

/// Spawns a task that serves one transaction.
pub(super) fn serve(
    node: Node,
    mut steps: Streaming<v1::TxnRequest>,
) -> ReceiverStream<Result<v1::TxnResponse, Status>> {
    let (to, responses) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut session = Session::new(node);
        loop {
            let step = tokio::select! {
                step = steps.message() => step,
                () = to.closed() => break,
            };
            let Ok(Some(v1::TxnRequest { step: Some(step), .. })) = step else { break };
            let ends = matches!(step, Step::Commit(_) | Step::Rollback(_));
            match session.step(step) {
                Some(Ok(reply)) => drop(to.send(Ok(reply)).await),
                Some(Err(status)) => {
                    drop(to.send(Err(status)).await);
                    break;
                }
                None => to.closed().await,
            }
            if ends {
                break;
            }
        }
        session.end();
    });
    ReceiverStream::new(responses)
}

type Span = (Bound<Bytes>, Bound<Bytes>);
type Writes = BTreeMap<Bytes, Option<Bytes>>;

struct Session {
    node: Node,
    id: Bytes,
    began: v1::Timestamp,
    writes: Writes,
    /// Each span read, with the keys and version timestamps found in it.
    reads: Vec<(Span, Vec<(Bytes, u64)>)>,
    savepoints: Vec<(String, Writes)>,
    locked: bool,
    failed: bool,
    failures: u32,
}

impl Session {
    fn new(node: Node) -> Self {
        let began = node.world.lock().now();
        let id = Bytes::copy_from_slice(&u128::from(began.wall).to_be_bytes());
        let (writes, reads, savepoints) = (Writes::new(), Vec::new(), Vec::new());
        Self { node, id, began, writes, reads, savepoints, locked: false, failed: false, failures: 0 }
    }

    /// Executes a step. Returns its response, an error that ends the stream, or `None` to hang.
    fn step(&mut self, step: Step) -> Option<Result<v1::TxnResponse, Status>> {
        let world = std::sync::Arc::clone(&self.node.world);
        let mut world = world.lock();
        let name = name(&step);
        world.requests.push((self.node.number, name, self.id.clone()));
        let fault = match world.step_faults.front() {
            Some((at, _)) if *at == name => world.step_faults.pop_front().map(|(_, fault)| fault),
            _ => None,
        };
        let lost = || Some(Err(Status::unavailable("connection reset")));
        let reply = match fault {
            Some(Fault::Reject(reason)) => Err(reason),
            Some(Fault::Overloaded) => Err(Reason::Overloaded),
            Some(Fault::LoseRequest) => return lost(),
            Some(Fault::LoseWrite) => {
                self.writes.pop_last();
                self.work(&mut world, step)
            }
            Some(Fault::LoseResponse | Fault::Hang | Fault::EndStream | Fault::BreakAfter(_)) | None => {
                self.work(&mut world, step)
            }
        };
        match fault {
            Some(Fault::LoseResponse) => return lost(),
            Some(Fault::Hang) => return None,
            _ => {}
        }
        let reply = reply.unwrap_or_else(|reason| {
            self.failed |= !matches!(reason, Reason::Locked | Reason::Invalid);
            self.failures += 1;
            let (reason, message) = (reason.as_str().to_owned(), "rejected".to_owned());
            Reply::Failure(v1::TxnFailure { reason, message, key: Some("contended".into()), other_txn_id: None })
        });
        let handle = self.locked.then(|| self.id.clone());
        Some(Ok(v1::TxnResponse { reply: Some(reply), handle }))
    }

    fn work(&mut self, world: &mut MutexGuard<'_, World>, step: Step) -> Result<Reply, Reason> {
        let done = Ok(Reply::Done(v1::TxnDone {}));
        let point = |key: &Bytes| (Bound::Included(key.clone()), Bound::Included(key.clone()));
        if self.failed && !matches!(step, Step::RollbackTo(_) | Step::Rollback(_)) {
            return Err(Reason::TxnFailed);
        }
        match step {
            Step::Begin(_) => Ok(Reply::Begun(v1::TxnBegun { txn_id: self.id.clone() })),
            Step::Get(get) => {
                self.locked |= get.lock != 0;
                let row = self.read(world, point(&get.key)).pop();
                let written_at = row.as_ref().and_then(|row| row.timestamp);
                Ok(Reply::Value(v1::TxnValue { value: row.map(|row| row.value), written_at }))
            }
            Step::GetMany(get) => {
                self.locked |= get.lock != 0;
                let rows = get.keys.iter().map(|key| self.read(world, point(key)).pop());
                let values = rows.map(|row| v1::TxnValue { value: row.map(|row| row.value), written_at: None });
                Ok(Reply::Values(v1::TxnValues { values: values.collect() }))
            }
            Step::WriteMany(batch) => {
                batch.writes.into_iter().for_each(|write| self.write(write.key, write.value));
                done
            }
            Step::Put(put) => {
                self.write(put.key, Some(put.value));
                done
            }
            Step::Delete(delete) => {
                self.write(delete.key, None);
                done
            }
            Step::Scan(scan) => {
                let end = scan.end.map_or(Bound::Unbounded, Bound::Excluded);
                let mut rows = self.read(world, (Bound::Included(scan.start), end));
                if scan.reverse {
                    rows.reverse();
                }
                // Use small chunks to force clients to resume.
                let most = if scan.rows_max == 0 { 2 } else { scan.rows_max.min(2) } as usize;
                let more = rows.len() > most;
                rows.truncate(most);
                let next = |last: &v1::Row| match scan.reverse {
                    true => last.key.clone(),
                    false => [&last.key[..], b"\0"].concat().into(),
                };
                let resume = rows.last().filter(|_| more).map(next);
                Ok(Reply::Scan(v1::ScanResponse { rows, resume, timestamp: Some(world.now()) }))
            }
            Step::DeleteRange(delete) => {
                let end = delete.end.map_or(Bound::Unbounded, Bound::Excluded);
                let rows = self.read(world, (Bound::Included(delete.start), end));
                let count = rows.len() as u64;
                rows.into_iter().for_each(|row| self.write(row.key, None));
                Ok(Reply::Deleted(count))
            }
            Step::CompareAndSet(set) => {
                let actual = self.read(world, point(&set.key)).pop().map(|row| row.value);
                let swapped = actual == set.expected;
                if swapped {
                    self.write(set.key, set.new);
                }
                Ok(Reply::Compared(v1::TxnCompared { swapped, actual: actual.filter(|_| !swapped) }))
            }
            Step::Increment(v1::TransactIncrement { key, by }) => {
                let value = self.read(world, point(&key)).pop().map(|row| row.value);
                let sum = number(value.as_ref()).map_err(|_| Reason::Invalid)? + by;
                self.write(key, Some(Bytes::copy_from_slice(&sum.to_be_bytes())));
                Ok(Reply::Number(sum))
            }
            Step::Savepoint(name) => {
                self.savepoints.push((name, self.writes.clone()));
                done
            }
            Step::RollbackTo(name) => {
                let at = self.savepoint(&name)?;
                self.savepoints.truncate(at + 1);
                self.writes = self.savepoints[at].1.clone();
                self.failed = false;
                done
            }
            Step::Release(name) => {
                let at = self.savepoint(&name)?;
                self.savepoints.truncate(at);
                done
            }
            Step::Commit(commit) if commit.failures < self.failures => Err(Reason::TxnFailed),
            Step::Commit(_) => self.commit(world),
            Step::Rollback(_) => done,
            Step::Enqueue(_) | Step::Complete(_) | Step::Publish(_) | Step::Acknowledge(_) => Err(Reason::Invalid),
        }
    }

    fn savepoint(&self, name: &str) -> Result<usize, Reason> {
        self.savepoints.iter().rposition(|(known, _)| known == name).ok_or(Reason::Invalid)
    }

    /// Reads a span, overlaid with the transaction's own writes.
    fn read(&mut self, world: &World, span: Span) -> Vec<v1::Row> {
        let row = |key: &Bytes, value: &Bytes, timestamp| v1::Row { key: key.clone(), value: value.clone(), timestamp };
        let there = world.rows.range(span.clone());
        let mut rows: BTreeMap<Bytes, v1::Row> =
            there.map(|(key, (value, written_at))| (key.clone(), row(key, value, Some(*written_at)))).collect();
        self.reads.push((span.clone(), versions(world, &span)));
        for (key, value) in self.writes.range(span) {
            match value {
                Some(value) => rows.insert(key.clone(), row(key, value, None)),
                None => rows.remove(key),
            };
        }
        rows.into_values().collect()
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>) {
        self.locked = true;
        self.writes.insert(key, value);
    }

    fn commit(&mut self, world: &mut World) -> Result<Reply, Reason> {
        if world.ended.contains_key(&self.id) {
            return Err(Reason::TxnAborted);
        }
        if self.reads.iter().any(|(span, seen)| versions(world, span) != *seen) {
            return Err(Reason::RetryTxn);
        }
        // As on a real node, a read-only transaction commits at its read timestamp.
        let now = if self.writes.is_empty() { self.began } else { world.now() };
        for (key, value) in std::mem::take(&mut self.writes) {
            world.set(key, value, now);
        }
        world.ended.insert(self.id.clone(), Some(now));
        Ok(Reply::Committed(v1::TxnCommitted { timestamp: Some(now) }))
    }

    /// Rolls the transaction back unless it has committed.
    fn end(self) {
        self.node.world.lock().ended.entry(self.id).or_default();
    }
}

fn versions(world: &World, span: &Span) -> Vec<(Bytes, u64)> {
    world.rows.range(span.clone()).map(|(key, (_, written_at))| (key.clone(), written_at.wall)).collect()
}

/// Returns a step's name in the request log and in `step_faults`.
const fn name(step: &Step) -> &'static str {
    match step {
        Step::Begin(_) => "begin",
        Step::Get(get) if get.lock != 0 => "txn get with lock",
        Step::Get(_) => "txn get",
        Step::GetMany(get) if get.lock != 0 => "txn get_many with lock",
        Step::GetMany(_) => "txn get_many",
        Step::WriteMany(_) => "txn write_many",
        Step::Put(_) => "txn put",
        Step::Delete(_) => "txn delete",
        Step::Scan(_) => "txn scan",
        Step::DeleteRange(_) => "txn delete_range",
        Step::CompareAndSet(_) => "txn compare_and_set",
        Step::Increment(_) => "txn increment",
        Step::Savepoint(_) => "savepoint",
        Step::RollbackTo(_) => "rollback_to",
        Step::Release(_) => "release",
        Step::Commit(_) => "commit",
        Step::Rollback(_) => "rollback",
        Step::Enqueue(_) | Step::Complete(_) | Step::Publish(_) | Step::Acknowledge(_) => "txn messaging",
    }
}
