//! `Txn`. As in etcd, all comparisons are evaluated first, including those of nested transactions. The operations of
//! the chosen branches are then checked, and only then do they run, each on the result of the earlier ones.

use std::cmp::Ordering;

use futures::future::BoxFuture;

use super::read_ahead::{Found, ReadKind};
use super::{EvalError, Evaluator};
use crate::protocol::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::protocol::request_op::Request;
use crate::protocol::response_op::Response;
use crate::protocol::{Compare, ResponseHeader, ResponseOp, TxnRequest, TxnResponse};
use crate::records::{Record, Selection};
use crate::{EtcdError, KeyRange, Result};

/// The number of values that a comparison of a range loads at a time.
const COMPARED_VALUES_MAX: usize = 8;

/// Calls `visit` for a transaction and for all that are nested in either of its branches.
pub(crate) fn visit_txns<'a>(txn: &'a TxnRequest, visit: &mut impl FnMut(&'a TxnRequest)) {
    visit(txn);
    for request in operations(txn) {
        if let Request::RequestTxn(nested) = request {
            visit_txns(nested, visit);
        }
    }
}

/// Returns the operations of both branches.
pub(crate) fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn branch(txn: &TxnRequest, succeeded: bool) -> impl Iterator<Item = &Request> {
    (if succeeded { &txn.success } else { &txn.failure }).iter().filter_map(|op| op.request.as_ref())
}

/// The results of the comparisons of a transaction and its nested ones, and the operations that will run, in order.
#[derive(Default)]
struct Path<'a> {
    results: Vec<bool>,
    operations: Vec<&'a Request>,
}

impl Evaluator<'_> {
    pub(crate) async fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, EvalError> {
        let mut path = Path::default();
        self.choose_branches(txn, &mut path).await?;
        for request in &path.operations {
            let Request::RequestPut(put) = request else { continue };
            if (put.ignore_value || put.ignore_lease) && self.snapshot.get(&put.key, self.deadline).await?.is_none() {
                return Err(EtcdError::KEY_NOT_FOUND.into());
            }
            self.check_lease(put.lease)?;
        }
        for request in &path.operations {
            if let Request::RequestRange(range) = request {
                self.check_revision(range.revision)?;
            }
        }
        let response = self.run(txn, &mut path.results.into_iter()).await?;
        Ok(TxnResponse { header: self.header(), ..response })
    }

    fn choose_branches<'a, 't: 'a>(
        &'a mut self,
        txn: &'t TxnRequest,
        path: &'a mut Path<'t>,
    ) -> BoxFuture<'a, Result<(), EvalError>> {
        Box::pin(async move {
            let mut succeeded = true;
            for compare in &txn.compare {
                succeeded = succeeded && self.holds(compare).await?;
            }
            path.results.push(succeeded);
            for request in branch(txn, succeeded) {
                match request {
                    Request::RequestTxn(nested) => self.choose_branches(nested, path).await?,
                    _ => path.operations.push(request),
                }
            }
            Ok(())
        })
    }

    fn run<'a>(
        &'a mut self,
        txn: &'a TxnRequest,
        results: &'a mut std::vec::IntoIter<bool>,
    ) -> BoxFuture<'a, Result<TxnResponse, EvalError>> {
        Box::pin(async move {
            let succeeded = results.next().expect("every transaction on the path has a result");
            let mut responses = Vec::new();
            for request in branch(txn, succeeded) {
                let response = match request {
                    Request::RequestRange(range) => Response::ResponseRange(self.range(range).await?),
                    Request::RequestPut(put) => Response::ResponsePut(self.put(put).await?),
                    Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete).await?),
                    Request::RequestTxn(nested) => Response::ResponseTxn(self.run(nested, results).await?),
                };
                responses.push(ResponseOp { response: Some(response) });
            }
            Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
        })
    }

    async fn holds(&mut self, compare: &Compare) -> Result<bool, EvalError> {
        let selection = Selection::range(KeyRange::of(&compare.key, &compare.range_end));
        self.begin_read(&selection.range).await?;
        if let Some(Found::Bool(holds)) = self.recall(ReadKind::Compare, compare, &selection)? {
            return Ok(holds);
        }
        // The unchanged keys still satisfy the comparison. A range that may have become empty has another rule.
        if matches!(self.recorded(ReadKind::Compare, compare, &selection.range), Some(Found::Bool(true)))
            && self.changed.written(&selection).next().is_some()
        {
            return Ok(self.changed.written(&selection).all(|(_, record)| satisfies(record, compare)));
        }
        let holds = self.compare_keys(compare, selection.clone()).await?;
        self.remember(ReadKind::Compare, compare, &selection, || Found::Bool(holds))?;
        Ok(holds)
    }

    async fn compare_keys(&self, compare: &Compare, selection: Selection) -> Result<bool> {
        let is_of_value = compare.target() == CompareTarget::Value;
        let mut scan = self.snapshot.scan(selection, 0);
        let mut is_empty = true;
        while let Some(page) = scan.next_page(self.deadline).await? {
            for chunk in page.chunks(COMPARED_VALUES_MAX) {
                let mut rows = chunk.to_vec();
                if is_of_value {
                    self.load_values(&self.snapshot, &mut rows).await?;
                }
                if !rows.iter().all(|(_, record)| satisfies(record, compare)) {
                    return Ok(false);
                }
                is_empty = false;
            }
        }
        // A key that does not exist has zero for all numbers, but no value that could be compared.
        Ok(!is_empty || (!is_of_value && satisfies(&Record::default(), compare)))
    }
}

/// Evaluates a comparison for one key. An operand of another kind than the target counts as zero or as empty.
fn satisfies(record: &Record, compare: &Compare) -> bool {
    let operand = compare.target_union.as_ref();
    let number = match (compare.target(), operand) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    let ordering = match compare.target() {
        CompareTarget::Version => record.version.cmp(&number),
        CompareTarget::Create => record.create_revision.cmp(&number),
        CompareTarget::Mod => record.mod_revision.cmp(&number),
        CompareTarget::Lease => record.lease.cmp(&number),
        CompareTarget::Value => {
            let expected = if let Some(TargetUnion::Value(value)) = operand { &value[..] } else { &[] };
            record.value.as_deref().unwrap_or_default().cmp(expected)
        }
    };
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::NotEqual => ordering != Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
    }
}
