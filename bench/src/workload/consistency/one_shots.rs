//! Random one-shot transactions and standalone gets and puts. A write with an ambiguous result is retried with the same
//! request id.

use std::future::Future;

use bytes::Bytes;
use flotilla_client::{Branch, Client, Error, Transact, Transacted};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::history::Op;
use super::objects::{COUNTERS, LISTS, REGISTERS, SETS, count, elements, encode};
use super::steps::{OUTCOME_ATTEMPTS, TxnGenerator, TxnResult};

/// A one-shot transaction together with the history operations that describe it.
#[derive(Default)]
struct PlannedTxn {
    transact: Transact,
    /// The reads that are implied if the comparisons succeed.
    compared: Vec<Op>,
    /// The operations of the success branch. Read results are filled in from the response.
    success: Vec<Op>,
    /// The operations of the failure branch.
    failure: Vec<Op>,
}

impl TxnGenerator<'_> {
    /// Runs a random one-shot transaction.
    pub(super) async fn one_shot(&mut self, client: &Client) -> TxnResult {
        let plan = match self.random.random_bool(0.5) {
            true => self.writes(),
            false => match self.appends(client).await {
                Ok(plan) => plan,
                Err(error) => return TxnResult::failed(error, false),
            },
        };
        let transact = |client: Client| {
            let transact = plan.transact.clone();
            async move { client.transact(transact).await }
        };
        match retry_while_ambiguous(client, transact).await {
            (Ok(Transacted { succeeded, results, timestamp }), settled) => {
                let (implied_reads, steps) =
                    if succeeded { (plan.compared, plan.success) } else { (Vec::new(), plan.failure) };
                self.ops = implied_reads.into_iter().chain(with_results(steps, &results)).collect();
                TxnResult::committed(Some(timestamp), settled)
            }
            (Err(error), settled) => {
                self.ops = with_results(plan.success, &[]);
                TxnResult::failed(error, settled)
            }
        }
    }

    /// Builds a transaction that reads or writes a few registers, and sometimes adds to a set or increments a counter.
    fn writes(&mut self) -> PlannedTxn {
        let mut registers: Vec<u8> = (0..REGISTERS).collect();
        registers.shuffle(self.random);
        let (mut branch, mut ops) = (Branch::new(), Vec::new());
        for register in registers.into_iter().take(self.random.random_range(1..5)) {
            let key = self.round.register(register);
            if self.random.random_bool(0.4) {
                branch = branch.get(key);
                ops.push(Op::ReadRegister { register, element: None, written: None });
            } else {
                let element = self.next_element();
                branch = branch.put(key, encode(element));
                ops.push(Op::Write { register, element });
            }
        }
        if self.random.random_bool(0.3) {
            let (set, element) = (self.random.random_range(0..SETS), self.next_element());
            branch = branch.put(self.round.member(set, element), encode(element));
            ops.push(Op::Add { set, element });
        }
        if self.random.random_bool(0.2) {
            let counter = self.random.random_range(0..COUNTERS);
            branch = branch.increment(self.round.counter(counter), 1);
            ops.push(Op::Increment { counter, to: None });
        }
        PlannedTxn { transact: Transact::new().success(branch), success: ops, ..PlannedTxn::default() }
    }

    /// Reads two lists and builds a compare-and-swap that appends to both. If either list has changed, the transaction
    /// reads both instead.
    async fn appends(&mut self, client: &Client) -> Result<PlannedTxn, Error> {
        let first = self.random.random_range(0..LISTS);
        let second = (first + self.random.random_range(1..LISTS)) % LISTS;
        let (mut plan, mut success, mut failure) = (PlannedTxn::default(), Branch::new(), Branch::new());
        for list in [first, second] {
            let (key, element) = (self.round.list(list), self.next_element());
            let found = client.get(key.clone()).await?.map(|found| found.value);
            let value = found.clone().unwrap_or_default();
            plan.transact = plan.transact.compare(key.clone(), found);
            plan.compared.push(Op::ReadList { list, elements: elements(&value) });
            success = success.put(key.clone(), [&value[..], &element.to_be_bytes()].concat());
            plan.success.push(Op::Append { list, element });
            failure = failure.get(key);
            plan.failure.push(Op::ReadList { list, elements: Vec::new() });
        }
        plan.transact = plan.transact.success(success).failure(failure);
        Ok(plan)
    }

    /// Writes a register outside a transaction.
    pub(super) async fn put(&mut self, client: &Client) -> TxnResult {
        let (register, element) = (self.random.random_range(0..REGISTERS), self.next_element());
        let key = self.round.register(register);
        self.ops.push(Op::Write { register, element });
        let put = |client: Client| {
            let key = key.clone();
            async move { client.put(key, encode(element)).await }
        };
        match retry_while_ambiguous(client, put).await {
            (Ok(commit_ts), settled) => TxnResult::committed(Some(commit_ts), settled),
            (Err(error), settled) => TxnResult::failed(error, settled),
        }
    }

    /// Reads a register outside a transaction.
    pub(super) async fn get(&mut self, client: &Client) -> TxnResult {
        let register = self.random.random_range(0..REGISTERS);
        match client.get(self.round.register(register)).await {
            Ok(found) => {
                self.ops.push(Op::register(register, found.as_ref()));
                TxnResult::committed(None, false)
            }
            Err(error) => TxnResult::failed(error, false),
        }
    }
}

/// Fills in the results of a branch's operations. Reads without a result are dropped: the response to a deduplicated
/// retry does not include the values that the first attempt read.
fn with_results(steps: Vec<Op>, results: &[Option<Bytes>]) -> Vec<Op> {
    let read = |value: &Option<Bytes>| value.as_ref().map_or(Vec::new(), |value| elements(value));
    let ops = steps.into_iter().enumerate().filter_map(|(index, step)| match (step, results.get(index)) {
        (Op::ReadRegister { register, .. }, Some(value)) => {
            Some(Op::ReadRegister { register, element: read(value).pop(), written: None })
        }
        (Op::ReadList { list, .. }, Some(value)) => Some(Op::ReadList { list, elements: read(value) }),
        (Op::ReadRegister { .. } | Op::ReadList { .. }, None) => None,
        (Op::Increment { counter, .. }, Some(value)) => {
            Some(Op::Increment { counter, to: Some(count(value.as_ref())) })
        }
        (step, _) => Some(step),
    });
    ops.collect()
}

/// Sends a request and retries it with the same request id while its outcome is ambiguous, up to [`OUTCOME_ATTEMPTS`]
/// times. Returns the result and whether a retry was needed.
async fn retry_while_ambiguous<T, F, Fut>(client: &Client, send: F) -> (Result<T, Error>, bool)
where
    F: Fn(Client) -> Fut,
    Fut: Future<Output = Result<T, Error>>,
{
    let mut result = send(client.clone()).await;
    for retries in 0..OUTCOME_ATTEMPTS {
        let Err(Error::Ambiguous { request_id: Some(id), .. }) = &result else { return (result, retries > 0) };
        result = send(client.resuming(*id)).await;
    }
    (result, true)
}
