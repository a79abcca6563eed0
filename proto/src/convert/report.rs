//! Conversions for the reports that stores send to the placement driver.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    HealthProblem, Key, PeerStatus, RangeChanges, RangeDescriptor, RangeId, RangeLoad, RangeReport, ReplicaId,
    ReportCursor, SplitAdvice, Stall, StallCause, StoreHealth, StoreId, StoreReport, Term, nanoseconds,
};

use super::{WireError, required};
use crate::internal::{self as wire, range_report::Split};

impl From<ReportCursor> for wire::ReportCursor {
    fn from(ReportCursor { run, sequence }: ReportCursor) -> Self {
        Self { run, sequence }
    }
}

impl From<wire::ReportCursor> for ReportCursor {
    fn from(wire::ReportCursor { run, sequence }: wire::ReportCursor) -> Self {
        Self { run, sequence }
    }
}

impl From<StoreReport> for wire::StoreReport {
    fn from(StoreReport { store, health, peers, changes }: StoreReport) -> Self {
        let peer = |peer: PeerStatus| wire::PeerStatus {
            store_id: peer.store.0,
            unreachable_for_ns: peer.unreachable_for.map(nanoseconds),
            round_trip_ns: peer.round_trip.map(nanoseconds),
        };
        let unhealthy = |(range, replica): (RangeId, ReplicaId)| wire::UnhealthyReplica {
            range_id: range.0,
            replica_id: replica.0,
        };
        let leased_reads = |(range, per_second): (RangeId, u32)| wire::LeasedReads { range_id: range.0, per_second };
        Self {
            store_id: store.0,
            health: Some(wire::StoreHealth {
                cpus: health.cpus,
                spare_cpu_percent: health.spare_cpu_percent,
                capacity_bytes: health.capacity_bytes,
                available_bytes: health.available_bytes,
                watermark_bytes: health.watermark_bytes,
                disk_full: health.disk_full,
                log_sync_ns: nanoseconds(health.log_sync),
                declines_leadership: health.declines_leadership,
                problem: health.problem.map(HealthProblem::name).unwrap_or_default().to_owned(),
                is_out_of_service: health.is_out_of_service,
                is_damaged: health.is_damaged,
            }),
            peers: peers.into_iter().map(peer).collect(),
            cursor: Some(changes.cursor.into()),
            more: changes.more,
            ranges: changes.ranges.into_iter().map(range_out).collect(),
            unhealthy: changes.unhealthy.into_iter().map(unhealthy).collect(),
            stalls: changes.stalls.into_iter().map(stall_out).collect(),
            leased_reads: changes.leased_reads.into_iter().map(leased_reads).collect(),
        }
    }
}

impl TryFrom<wire::StoreReport> for StoreReport {
    type Error = WireError;

    fn try_from(report: wire::StoreReport) -> Result<Self, WireError> {
        let health = required(report.health, "a store's health")?;
        let peer = |peer: wire::PeerStatus| PeerStatus {
            store: StoreId(peer.store_id),
            unreachable_for: peer.unreachable_for_ns.map(Duration::from_nanos),
            round_trip: peer.round_trip_ns.map(Duration::from_nanos),
        };
        let unhealthy = |replica: wire::UnhealthyReplica| (RangeId(replica.range_id), ReplicaId(replica.replica_id));
        Ok(Self {
            store: StoreId(report.store_id),
            health: StoreHealth {
                cpus: health.cpus,
                spare_cpu_percent: health.spare_cpu_percent,
                capacity_bytes: health.capacity_bytes,
                available_bytes: health.available_bytes,
                watermark_bytes: health.watermark_bytes,
                disk_full: health.disk_full,
                log_sync: Duration::from_nanos(health.log_sync_ns),
                declines_leadership: health.declines_leadership,
                problem: HealthProblem::ALL.into_iter().find(|problem| problem.name() == health.problem),
                is_out_of_service: health.is_out_of_service,
                is_damaged: health.is_damaged,
            },
            peers: report.peers.into_iter().map(peer).collect(),
            changes: RangeChanges {
                cursor: required(report.cursor, "a report's cursor")?.into(),
                more: report.more,
                ranges: report.ranges.into_iter().map(range_in).collect::<Result<_, _>>()?,
                unhealthy: report.unhealthy.into_iter().map(unhealthy).collect(),
                stalls: report.stalls.into_iter().filter_map(stall_in).collect(),
                leased_reads: report.leased_reads.iter().map(|it| (RangeId(it.range_id), it.per_second)).collect(),
            },
        })
    }
}

const STALL_CAUSES: [(StallCause, wire::stall::Cause); 8] = [
    (StallCause::NoLeader, wire::stall::Cause::NoLeader),
    (StallCause::Frozen, wire::stall::Cause::Frozen),
    (StallCause::NoLease, wire::stall::Cause::NoLease),
    (StallCause::Replication, wire::stall::Cause::Replication),
    (StallCause::EngineBacklog, wire::stall::Cause::EngineBacklog),
    (StallCause::Queue, wire::stall::Cause::Queue),
    (StallCause::DiskFull, wire::stall::Cause::DiskFull),
    (StallCause::Suspended, wire::stall::Cause::Suspended),
];

fn stall_out(Stall { range, term, cause }: Stall) -> wire::Stall {
    let cause = STALL_CAUSES.iter().find(|(known, _)| *known == cause).map_or(0, |(_, code)| *code as i32);
    wire::Stall { range_id: range.0, term: term.0, cause }
}

/// Returns `None` for a cause of a later version.
fn stall_in(stall: wire::Stall) -> Option<Stall> {
    let (cause, _) = STALL_CAUSES.into_iter().find(|(_, code)| *code == stall.cause())?;
    Some(Stall { range: RangeId(stall.range_id), term: Term(stall.term), cause })
}

fn range_out(range: RangeReport) -> wire::RangeReport {
    let ids = |stores: Vec<StoreId>| stores.into_iter().map(|store| store.0).collect();
    let gateway = |(store, requests): (StoreId, f32)| wire::GatewayLoad { store_id: store.0, requests };
    wire::RangeReport {
        descriptor: Some((&range.descriptor).into()),
        term: range.term.0,
        size_bytes: range.size_bytes,
        load: range.load.map(|load| wire::RangeLoad { requests: load.requests, written_bytes: load.written_bytes }),
        gateways: range.gateways.into_iter().map(gateway).collect(),
        successors: ids(range.successors),
        read_lease_holders: ids(range.read_lease_holders),
        lagging: ids(range.lagging),
        split: range.split.map(|advice| match advice {
            SplitAdvice::Size(keys) => {
                Split::Size(wire::SplitKeys { keys: keys.into_iter().map(Key::into_bytes).collect() })
            }
            SplitAdvice::Load(key) => Split::LoadKey(key.into_bytes()),
            SplitAdvice::LargeKey(key) => Split::LargeKey(key.into_bytes()),
            SplitAdvice::HotKey(key) => Split::HotKey(key.into_bytes()),
            SplitAdvice::Sequential(key) => Split::Sequential(key.into_bytes()),
            SplitAdvice::WideRequests => Split::WideRequests(wire::WideRequests {}),
        }),
        diverged: range.is_diverged,
        offline: range.is_offline,
    }
}

fn range_in(range: wire::RangeReport) -> Result<RangeReport, WireError> {
    let ids = |stores: Vec<u64>| stores.into_iter().map(StoreId).collect();
    let load = |load: wire::RangeLoad| -> Result<_, WireError> {
        Ok(RangeLoad { requests: rate_in(load.requests)?, written_bytes: rate_in(load.written_bytes)? })
    };
    let gateway = |gateway: wire::GatewayLoad| rate_in(gateway.requests).map(|rate| (StoreId(gateway.store_id), rate));
    Ok(RangeReport {
        descriptor: RangeDescriptor::try_from(required(range.descriptor, "a range's descriptor")?)?,
        term: Term(range.term),
        size_bytes: range.size_bytes,
        load: range.load.map(load).transpose()?,
        gateways: range.gateways.into_iter().map(gateway).collect::<Result<_, _>>()?,
        successors: ids(range.successors),
        read_lease_holders: ids(range.read_lease_holders),
        lagging: ids(range.lagging),
        split: range.split.map(split_in).transpose()?,
        is_diverged: range.diverged,
        is_offline: range.offline,
    })
}

fn split_in(split: Split) -> Result<SplitAdvice, WireError> {
    // The driver keeps these keys, so they must not keep the receive buffer in memory.
    let key = |bytes: Bytes| Key::new(bytes).detached();
    Ok(match split {
        Split::Size(wire::SplitKeys { keys }) if keys.is_sorted_by(|a, b| a < b) => {
            SplitAdvice::Size(keys.into_iter().map(key).collect())
        }
        Split::Size(_) => return Err(WireError::new("split keys are not in ascending order")),
        Split::LoadKey(bytes) => SplitAdvice::Load(key(bytes)),
        Split::LargeKey(bytes) => SplitAdvice::LargeKey(key(bytes)),
        Split::HotKey(bytes) => SplitAdvice::HotKey(key(bytes)),
        Split::Sequential(bytes) => SplitAdvice::Sequential(key(bytes)),
        Split::WideRequests(_) => SplitAdvice::WideRequests,
    })
}

/// Checks a rate. The driver keeps running sums of rates, which one NaN would corrupt permanently.
fn rate_in(rate: f32) -> Result<f32, WireError> {
    if rate.is_finite() && rate >= 0.0 { Ok(rate) } else { Err(WireError::new(format!("{rate} is not a valid rate"))) }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, ReplicaDescriptor, ReplicaKind, SplitExpiry, keys};

    use super::*;

    fn report(split: Option<SplitAdvice>) -> StoreReport {
        let replica = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(2), kind: ReplicaKind::Voter };
        let range = RangeReport {
            descriptor: RangeDescriptor {
                range: RangeId(7),
                span: keys::user_span(),
                generation: Generation(3),
                replicas: [replica].into_iter().collect(),
                next_replica: ReplicaId(2),
                split_expiry: SplitExpiry::NONE,
            },
            term: Term(4),
            size_bytes: Some(0),
            load: Some(RangeLoad { requests: 5.5, written_bytes: 600.0 }),
            gateways: vec![(StoreId(3), 5.0)],
            successors: vec![StoreId(5), StoreId(4)],
            read_lease_holders: vec![StoreId(4)],
            lagging: vec![StoreId(6)],
            is_diverged: true,
            is_offline: true,
            split,
        };
        StoreReport {
            store: StoreId(2),
            health: StoreHealth {
                cpus: 8,
                spare_cpu_percent: Some(0),
                capacity_bytes: 100,
                available_bytes: 40,
                watermark_bytes: 50,
                disk_full: true,
                log_sync: Duration::from_micros(9),
                declines_leadership: false,
                problem: Some(HealthProblem::Starved),
                is_out_of_service: true,
                is_damaged: true,
            },
            peers: vec![PeerStatus { store: StoreId(3), unreachable_for: Some(Duration::ZERO), round_trip: None }],
            changes: RangeChanges {
                cursor: ReportCursor { run: 11, sequence: 12 },
                more: true,
                ranges: vec![range],
                unhealthy: vec![(RangeId(8), ReplicaId(9))],
                stalls: STALL_CAUSES.map(|(cause, _)| Stall { range: RangeId(3), term: Term(4), cause }).to_vec(),
                leased_reads: vec![(RangeId(5), 700)],
            },
        }
    }

    #[test]
    fn report_round_trips() {
        let key = keys::user(b"k");
        let advice = [
            SplitAdvice::Size(vec![key.clone(), key.next()]),
            SplitAdvice::Load(key.clone()),
            SplitAdvice::LargeKey(key.clone()),
            SplitAdvice::HotKey(key.clone()),
            SplitAdvice::Sequential(key),
            SplitAdvice::WideRequests,
        ];
        for report in advice.into_iter().map(Some).chain([None]).map(report) {
            assert_eq!(StoreReport::try_from(wire::StoreReport::from(report.clone())), Ok(report));
        }
    }

    #[test]
    fn malformed_report_is_rejected() {
        let damages: [fn(&mut wire::StoreReport); 5] = [
            |report| report.cursor = None,
            |report| report.ranges[0].descriptor = None,
            |report| report.ranges[0].load = Some(wire::RangeLoad { requests: f32::NAN, written_bytes: 0.0 }),
            |report| report.ranges[0].gateways[0].requests = -1.0,
            |report| report.ranges[0].split = Some(Split::Size(wire::SplitKeys { keys: vec!["b".into(), "a".into()] })),
        ];
        for damage in damages {
            let mut encoded = wire::StoreReport::from(report(None));
            damage(&mut encoded);
            assert!(StoreReport::try_from(encoded.clone()).is_err(), "{encoded:?}");
        }
    }
}
