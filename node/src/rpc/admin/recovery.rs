//! The `flotilla.v1.Recovery` service for operators, and the `Survivor` service on the peer port.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::internal::{self as wire, survivor_server::Survivor};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, affected_transaction::Record, recovery_server};
use flotilla_range::recovery::{AffectedTxn, Plan, PlanError, PlannedRange, RecordState};
use flotilla_system::repair::Report;
use flotilla_types::{KeySpan, StoreId, Timestamp};
use futures::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use crate::auth::audit;
use crate::cluster::{Recovery, RecoveryFailure};
use crate::rpc::admission::{Admission, not_serving};
use crate::rpc::status::{error_status, required};

/// Maximum number of transactions in a plan.
const TRANSACTIONS_MAX: usize = 10_000;
/// Maximum number of spans of one transaction. Further ones are merged with their neighbours.
const SPANS_MAX: usize = 16;
const SURVEY_CHUNK_BYTES: usize = 1 << 20;

/// Implements both services.
pub(crate) struct RecoveryService {
    pub(crate) admission: Admission,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl RecoveryService {
    fn recovery(&self) -> Result<Arc<Recovery>, Status> {
        let context = &self.admission.context;
        context.recovery().ok_or_else(|| match context.gateway_address() {
            Some(_) => error_status(Reason::WrongState, "a gateway cannot recover a cluster; connect to a node"),
            None => not_serving("node is starting"),
        })
    }
}

#[tonic::async_trait]
impl recovery_server::Recovery for RecoveryService {
    async fn plan(&self, request: Request<v1::PlanRecoveryRequest>) -> RpcResult<v1::RecoveryPlan> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        let remove = request.into_inner().remove_node_ids.into_iter().map(StoreId).collect();
        let (plan, transactions) = self.recovery()?.plan(&remove, admitted.deadline).await.map_err(failure_status)?;
        Ok(Response::new(v1::RecoveryPlan {
            id: plan.id(),
            encoded: plan.encode(),
            cluster_id: Bytes::copy_from_slice(&plan.cluster.0),
            removed_node_ids: plan.removed.iter().map(|store| store.0).collect(),
            surviving_node_ids: plan.survivors.iter().map(|store| store.0).collect(),
            ranges: plan.ranges.into_iter().map(range_message).collect(),
            transactions_total: transactions.len() as u64,
            transactions: transactions.into_iter().take(TRANSACTIONS_MAX).map(transaction_message).collect(),
        }))
    }

    async fn apply(&self, request: Request<v1::ApplyRecoveryRequest>) -> RpcResult<v1::ApplyRecoveryResponse> {
        let admitted = self.admission.admit_admin(&request)?;
        let plan = Plan::decode(&request.get_ref().plan)
            .map_err(|error| error_status(Reason::Invalid, &format!("{error}; run `flotilla recover plan` again")))?;
        audit::describe(&request, format_args!("plan {}, which removes {:?}", plan.id(), plan.removed));
        self.recovery()?.apply(&plan, admitted.deadline).await.map_err(failure_status)?;
        Ok(Response::new(v1::ApplyRecoveryResponse {}))
    }

    async fn verify(&self, request: Request<v1::VerifyRecoveryRequest>) -> RpcResult<v1::VerifyRecoveryResponse> {
        let admitted = self.admission.admit_admin(&request)?;
        Ok(Response::new(match self.recovery()?.verify(admitted.deadline).await {
            Ok((ranges, Report { obstacle, made, needed })) => v1::VerifyRecoveryResponse {
                problem: obstacle,
                ranges: ranges as u64,
                repairs_made: made,
                repairs_needed: needed,
            },
            Err(problem) => {
                v1::VerifyRecoveryResponse { problem: Some(problem), ..v1::VerifyRecoveryResponse::default() }
            }
        }))
    }
}

#[tonic::async_trait]
impl Survivor for RecoveryService {
    type SurveyStream = BoxStream<'static, Result<wire::SurveyChunk, Status>>;

    async fn state(&self, request: Request<wire::SurvivorStateRequest>) -> RpcResult<wire::SurvivorState> {
        self.recovery()?.state(request.into_inner().probe).await.map(Response::new)
    }

    async fn survey(&self, _: Request<wire::Empty>) -> RpcResult<Self::SurveyStream> {
        let encoded = self.recovery()?.survey().await?.encode();
        let chunks = encoded.chunks(SURVEY_CHUNK_BYTES).map(|data| wire::SurveyChunk { data: encoded.slice_ref(data) });
        Ok(Response::new(Box::pin(stream::iter(chunks.map(Ok).collect::<Vec<_>>()))))
    }

    async fn perform(&self, request: Request<wire::RecoveryStep>) -> RpcResult<wire::Empty> {
        self.recovery()?.perform(required(request.into_inner().step, "step")?).await?;
        Ok(Response::new(wire::Empty {}))
    }
}

fn failure_status(failure: RecoveryFailure) -> Status {
    let is_unknown = matches!(failure, RecoveryFailure::Plan(PlanError::Unknown(_)));
    error_status(if is_unknown { Reason::NodeNotFound } else { Reason::WrongState }, &failure.to_string())
}

fn range_message(PlannedRange { range, span, store, source, .. }: PlannedRange) -> v1::RecoveredRange {
    let source = source.map(|source| v1::RecoverySource {
        range_id: source.range.0,
        last_index: source.last.index.0,
        last_term: source.last.term.0,
        complete_until: (source.complete_until > Timestamp::ZERO).then(|| source.complete_until.into()),
        damaged: source.damaged,
    });
    v1::RecoveredRange { range_id: range.0, span: Some(span.into()), node_id: store.0, source }
}

fn transaction_message(AffectedTxn { txn, anchor, record, spans }: AffectedTxn) -> v1::AffectedTransaction {
    let record = match record {
        RecordState::Missing => Record::Missing,
        RecordState::Pending => Record::Pending,
        RecordState::Staging => Record::Staging,
        RecordState::Committed => Record::Committed,
    };
    let hull = |spans: &[KeySpan]| spans.iter().cloned().reduce(|hull, span| hull.hull(&span));
    v1::AffectedTransaction {
        txn_id: Bytes::copy_from_slice(&txn.0),
        anchor: anchor.into_bytes(),
        record: record.into(),
        spans: spans.chunks(spans.len().div_ceil(SPANS_MAX).max(1)).filter_map(hull).map(Into::into).collect(),
    }
}
