//! Conversions between Raft, liveness and consistency-check messages and their protobuf forms.

use std::time::Duration;

use flotilla_proto::convert::{WireError, required};
use flotilla_proto::internal as wire;
use flotilla_range::check::{Chunk, ChunkedHash};
use flotilla_range::liveness::{Delays, HealthReport, Heartbeat, HeartbeatResponse, SupportHint};
use flotilla_range::message::{Envelope, RaftHeartbeat, RaftHeartbeatResponse};
use flotilla_types::{LogIndex, RangeId, ReplicaHash, ReplicaId, StoreId, Term, Timestamp, nanoseconds};

pub(super) fn envelope_to_wire(envelope: Envelope) -> wire::Envelope {
    wire::Envelope {
        range_id: envelope.range.0,
        from: envelope.from.0,
        to: envelope.to.0,
        lead_epoch: envelope.lead_epoch,
        message: envelope.message,
    }
}

/// The raft-rs payload is not decoded here. The receiving range validates it.
pub(super) fn envelope_from_wire(envelope: wire::Envelope) -> Envelope {
    Envelope {
        range: RangeId(envelope.range_id),
        from: ReplicaId(envelope.from),
        to: ReplicaId(envelope.to),
        lead_epoch: envelope.lead_epoch,
        message: envelope.message,
    }
}

pub(super) fn raft_heartbeat_to_wire(heartbeat: RaftHeartbeat) -> wire::RaftHeartbeat {
    wire::RaftHeartbeat {
        range_id: heartbeat.range.0,
        from: heartbeat.from.0,
        to: heartbeat.to.0,
        term: heartbeat.term.0,
        commit: heartbeat.commit.0,
        sleep_at: heartbeat.sleep_at.0,
        keep_from: heartbeat.keep_from.0,
    }
}

pub(super) fn raft_heartbeat_from_wire(heartbeat: wire::RaftHeartbeat) -> RaftHeartbeat {
    RaftHeartbeat {
        range: RangeId(heartbeat.range_id),
        from: ReplicaId(heartbeat.from),
        to: ReplicaId(heartbeat.to),
        term: Term(heartbeat.term),
        commit: LogIndex(heartbeat.commit),
        sleep_at: LogIndex(heartbeat.sleep_at),
        keep_from: LogIndex(heartbeat.keep_from),
    }
}

pub(super) fn raft_heartbeat_response_to_wire(reply: RaftHeartbeatResponse) -> wire::RaftHeartbeatResponse {
    wire::RaftHeartbeatResponse {
        range_id: reply.range.0,
        from: reply.from.0,
        to: reply.to.0,
        term: reply.term.0,
        commit: reply.commit.0,
        applied: reply.applied.0,
        checksum: if reply.damaged { !reply.checksum } else { reply.checksum },
        lead_epoch: reply.lead_epoch,
        asleep: reply.asleep,
        damaged: reply.damaged,
    }
}

pub(super) fn raft_heartbeat_response_from_wire(reply: wire::RaftHeartbeatResponse) -> RaftHeartbeatResponse {
    RaftHeartbeatResponse {
        range: RangeId(reply.range_id),
        from: ReplicaId(reply.from),
        to: ReplicaId(reply.to),
        term: Term(reply.term),
        commit: LogIndex(reply.commit),
        applied: LogIndex(reply.applied),
        checksum: if reply.damaged { !reply.checksum } else { reply.checksum },
        lead_epoch: reply.lead_epoch,
        asleep: reply.asleep,
        damaged: reply.damaged,
    }
}

pub(super) fn liveness_heartbeat_to_wire(heartbeat: &Heartbeat) -> wire::LivenessHeartbeat {
    let hints = heartbeat.support_hints.iter();
    wire::LivenessHeartbeat {
        epoch: heartbeat.epoch,
        until: Some(heartbeat.until.into()),
        support_ns: nanoseconds(heartbeat.support_duration),
        observed_clock: Some(heartbeat.observed_clock.into()),
        support_hints: hints
            .map(|hint| wire::SupportHint { store_id: hint.store.0, boot: hint.boot, active: hint.active })
            .collect(),
        request_sent_ns: nanoseconds(heartbeat.request_sent_at),
        disk_headroom: heartbeat.disk_headroom,
        has_many_requests: heartbeat.has_many_requests,
        is_active: heartbeat.is_active,
        health: heartbeat.health.as_ref().map(|health| wire::HealthReport {
            file_delay_ns: nanoseconds(health.delays.file),
            scheduling_delay_ns: nanoseconds(health.delays.scheduling),
            response_delay_ns: nanoseconds(health.delays.response),
            observed_delay_ns: health.observed_delay.map(nanoseconds),
            backlog: health.backlog.into(),
            is_ready: health.is_ready,
            out_of_service_since: health.out_of_service_since.map(Into::into),
        }),
    }
}

pub(super) fn liveness_heartbeat_from_wire(heartbeat: wire::LivenessHeartbeat) -> Result<Heartbeat, WireError> {
    let hints = heartbeat.support_hints.into_iter();
    Ok(Heartbeat {
        epoch: heartbeat.epoch,
        until: required(heartbeat.until, "a heartbeat's expiration")?.into(),
        support_duration: Duration::from_nanos(heartbeat.support_ns),
        observed_clock: heartbeat.observed_clock.map_or(Timestamp::ZERO, Into::into),
        support_hints: hints
            .map(|hint| SupportHint { store: StoreId(hint.store_id), boot: hint.boot, active: hint.active })
            .collect(),
        request_sent_at: Duration::from_nanos(heartbeat.request_sent_ns),
        disk_headroom: heartbeat.disk_headroom,
        has_many_requests: heartbeat.has_many_requests,
        is_active: heartbeat.is_active,
        health: heartbeat.health.map(|health| {
            Box::new(HealthReport {
                delays: Delays {
                    file: Duration::from_nanos(health.file_delay_ns),
                    scheduling: Duration::from_nanos(health.scheduling_delay_ns),
                    response: Duration::from_nanos(health.response_delay_ns),
                },
                observed_delay: health.observed_delay_ns.map(Duration::from_nanos),
                backlog: u8::try_from(health.backlog).unwrap_or(u8::MAX),
                is_ready: health.is_ready,
                out_of_service_since: health.out_of_service_since.map(Into::into),
            })
        }),
    })
}

pub(super) fn liveness_response_to_wire(reply: HeartbeatResponse) -> wire::LivenessReply {
    let (wall_ns, request_sent_ns) = (nanoseconds(reply.wall), nanoseconds(reply.request_sent_at));
    wire::LivenessReply { epoch: reply.epoch, until: Some(reply.until.into()), wall_ns, request_sent_ns }
}

pub(super) fn liveness_response_from_wire(reply: wire::LivenessReply) -> HeartbeatResponse {
    HeartbeatResponse {
        epoch: reply.epoch,
        until: reply.until.map_or(Timestamp::ZERO, Into::into),
        wall: Duration::from_nanos(reply.wall_ns),
        request_sent_at: Duration::from_nanos(reply.request_sent_ns),
    }
}

pub(super) fn hash_to_wire(chunked: &ChunkedHash) -> wire::HashResponse {
    let ChunkedHash { hash, chunks } = chunked;
    let chunk =
        |chunk: &Chunk| wire::HashChunk { first: chunk.first.clone().into(), hash: chunk.hash, pairs: chunk.pairs };
    wire::HashResponse {
        hash: Some(wire::ReplicaHash {
            replica_id: hash.replica.0,
            applied_index: hash.applied.0,
            hash: hash.hash,
            pairs: hash.pairs,
        }),
        chunks: chunks.iter().map(chunk).collect(),
        is_pending: false,
    }
}

/// Returns `None` if the peer has not computed the hash yet.
pub(crate) fn hash_from_wire(response: wire::HashResponse) -> Option<ChunkedHash> {
    let hash = response.hash?;
    Some(ChunkedHash {
        hash: ReplicaHash {
            replica: ReplicaId(hash.replica_id),
            applied: LogIndex(hash.applied_index),
            hash: hash.hash,
            pairs: hash.pairs,
        },
        chunks: response
            .chunks
            .into_iter()
            .map(|chunk| Chunk { first: chunk.first.to_vec(), hash: chunk.hash, pairs: chunk.pairs })
            .collect(),
    })
}
