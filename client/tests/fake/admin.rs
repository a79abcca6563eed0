//! The fake cluster's Admin service.

use bytes::Bytes;
use flotilla_client::Reason;
use flotilla_client::messages as v1;
use flotilla_client::messages::admin_server::Admin;
use tonic::{Request, Response, Status};

use super::{Chunks, Node, rejection};

fn descriptor(range_id: u64, start: &'static [u8], end: &'static [u8]) -> v1::RangeDescriptor {
    let replicas = (1..=3)
        .map(|n| v1::ReplicaDescriptor { replica_id: n, store_id: n, kind: v1::ReplicaKind::Voter.into() })
        .collect();
    let (start, end) = (Bytes::from_static(start), Bytes::from_static(end));
    v1::RangeDescriptor { range_id, start, end, generation: 1, replicas, next_replica_id: 4, split_expiry_ns: 0 }
}

fn later(now: v1::Timestamp, by_ms: u64) -> v1::Timestamp {
    v1::Timestamp { wall: now.wall + by_ms * 1_000_000, logical: 0 }
}

#[tonic::async_trait]
impl Admin for Node {
    async fn init(&self, _: Request<v1::InitRequest>) -> Result<Response<v1::InitResponse>, Status> {
        self.serve("init", None, |_| v1::InitResponse { cluster_id: Bytes::from_static(&[7; 16]) }).await
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let mut world = self.world.lock();
        Ok(Response::new(v1::StatusResponse {
            cluster_id: Bytes::from_static(&[7; 16]),
            version: "0.1.0".to_owned(),
            node_id: self.number as u64 + 1,
            nodes: world.node_addresses.len() as u64,
            nodes_live: 1,
            replicas: 2,
            leaders: 1,
            timestamp: Some(world.now()),
            gateway_address: None,
        }))
    }

    async fn nodes(&self, _: Request<v1::NodesRequest>) -> Result<Response<v1::NodesResponse>, Status> {
        let world = self.world.lock();
        let cut_off_server = world.cut_off.contains(&self.number).then(|| format!("node {}", self.number + 1));
        let node = |(i, address): (usize, &String)| v1::Node {
            node_id: i as u64 + 1,
            address: address.clone(),
            locality: "region=eu".to_owned(),
            live: cut_off_server.is_none() || i == self.number,
            ..v1::Node::default()
        };
        let nodes = world.node_addresses.iter().enumerate().map(node).collect();
        Ok(Response::new(v1::NodesResponse { nodes, cut_off_server }))
    }

    type RangesStream = Chunks<v1::RangesResponse>;

    async fn ranges(&self, _: Request<v1::RangesRequest>) -> Result<Response<Self::RangesStream>, Status> {
        let stats =
            Some(v1::RangeStats { applied_index: 12, term: 6, bytes: Some(4096), read_lease_holders: Vec::new() });
        let range = |descriptor| v1::Range { descriptor: Some(descriptor), leaseholder: Some(1), stats: stats.clone() };
        let pages = vec![
            Ok(v1::RangesResponse { ranges: vec![range(descriptor(1, b"", b"\x10\0\0\0\0m"))] }),
            Ok(v1::RangesResponse { ranges: vec![range(descriptor(2, b"\x10\0\0\0\0m", b"\xff"))] }),
        ];
        Ok(Response::new(tokio_stream::iter(pages)))
    }

    async fn split(&self, request: Request<v1::SplitRequest>) -> Result<Response<v1::SplitResponse>, Status> {
        let key = request.into_inner().key;
        self.serve("split", None, |_| {
            let (mut left, mut right) = (descriptor(2, b"\x10\0\0\0\0m", b""), descriptor(3, b"", b"\xff"));
            left.end = key.clone();
            right.start = key;
            v1::SplitResponse { left: Some(left), right: Some(right) }
        })
        .await
    }

    async fn unsplit(&self, _: Request<v1::UnsplitRequest>) -> Result<Response<v1::UnsplitResponse>, Status> {
        self.serve("unsplit", None, |_| v1::UnsplitResponse { splits: 1 }).await
    }

    async fn merge(&self, request: Request<v1::MergeRequest>) -> Result<Response<v1::MergeResponse>, Status> {
        let merged = descriptor(request.into_inner().range_id, b"", b"\xff");
        self.serve("merge", None, |_| v1::MergeResponse { descriptor: Some(merged) }).await
    }

    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        self.serve("transfer", None, |_| v1::TransferLeaderResponse {}).await
    }

    async fn change_replicas(
        &self,
        _: Request<v1::ChangeReplicasRequest>,
    ) -> Result<Response<v1::ChangeReplicasResponse>, Status> {
        let descriptor = Some(descriptor(2, b"\x10\0\0\0\0m", b"\xff"));
        self.serve("replicas", None, |_| v1::ChangeReplicasResponse { descriptor }).await
    }

    async fn transactions(
        &self,
        _: Request<v1::TransactionsRequest>,
    ) -> Result<Response<v1::TransactionsResponse>, Status> {
        let id = |n: usize| Bytes::from(vec![n as u8; 16]);
        let row = Bytes::from_static(b"\x08*@A*@Bk");
        let open = |number: usize| v1::OpenTransaction {
            txn_id: id(number),
            age_ms: 2000 - 1000 * number as u64,
            locks: 5,
            first_locks: vec![Bytes::from_static(b"\x10\0\0\0\0a"), row.clone()],
            node_id: number as u64 + 1,
            user: "app".to_owned(),
            session: Some(v1::TransactionSession {
                pid: 7 + number as i32,
                application: "web".to_owned(),
                state: "active".to_owned(),
                statement: "DELETE\n\x1b[2J".to_owned(),
            }),
            ..v1::OpenTransaction::default()
        };
        let response = v1::TransactionsResponse {
            node_id: self.number as u64 + 1,
            transactions: vec![open(0), open(1)],
            waits: vec![v1::LockWait { waiter: id(1), holder: id(0), key: row.clone(), waiting_ms: 40 }],
            open: 2,
            whole_cluster: true,
            missing: self.world.lock().cut_off.iter().map(|at| format!("node {}: not connected", at + 1)).collect(),
        };
        self.serve("transactions", None, |_| response.clone()).await
    }

    async fn describe_keys(
        &self,
        request: Request<v1::DescribeKeysRequest>,
    ) -> Result<Response<v1::DescribeKeysResponse>, Status> {
        let keys = vec!["/sql/shop.public.orders@pk/k".to_owned(); request.get_ref().keys.len()];
        self.serve("describe_keys", None, |_| v1::DescribeKeysResponse { keys: keys.clone(), spans: Vec::new() }).await
    }

    async fn protect(&self, request: Request<v1::ProtectRequest>) -> Result<Response<v1::ProtectResponse>, Status> {
        let request = request.into_inner();
        let id = request.request_id.clone().unwrap();
        self.serve("protect", Some(&id), |world| {
            let now = world.now();
            let protection = v1::Protection {
                protection_id: id.clone(),
                spans: request.spans,
                timestamp: request.timestamp.or(Some(now)),
                expires: Some(later(now, request.lifetime_ms)),
                owner: request.owner,
            };
            if world.protections.iter().all(|known| known.protection_id != id) {
                world.protections.push(protection);
            }
            v1::ProtectResponse { protection: world.protections.last().cloned() }
        })
        .await
    }

    async fn renew_protection(
        &self,
        request: Request<v1::RenewProtectionRequest>,
    ) -> Result<Response<v1::RenewProtectionResponse>, Status> {
        let request = request.into_inner();
        let mut world = self.world.lock();
        let expires = Some(later(world.now(), request.lifetime_ms));
        let known = world.protections.iter_mut().find(|known| known.protection_id == request.protection_id);
        let known = known.ok_or_else(|| rejection(Reason::ProtectionNotFound))?;
        known.expires = expires;
        Ok(Response::new(v1::RenewProtectionResponse { protection: Some(known.clone()) }))
    }

    async fn unprotect(
        &self,
        request: Request<v1::UnprotectRequest>,
    ) -> Result<Response<v1::UnprotectResponse>, Status> {
        let id = request.into_inner().protection_id;
        let mut world = self.world.lock();
        let before = world.protections.len();
        world.protections.retain(|known| known.protection_id != id);
        Ok(Response::new(v1::UnprotectResponse { released: world.protections.len() < before }))
    }

    async fn protections(
        &self,
        _: Request<v1::ProtectionsRequest>,
    ) -> Result<Response<v1::ProtectionsResponse>, Status> {
        let protections = self.world.lock().protections.clone();
        Ok(Response::new(v1::ProtectionsResponse { protections }))
    }

    type ChecksumStream = Chunks<v1::ChecksumResponse>;

    async fn checksum(&self, request: Request<v1::ChecksumRequest>) -> Result<Response<Self::ChecksumStream>, Status> {
        let hash = |replica_id, hash| v1::ReplicaHash {
            replica_id,
            store_id: replica_id,
            applied_index: 12,
            hash,
            pairs: 3,
            error: None,
        };
        if let Some(range_id) = request.into_inner().range_id {
            let unresponsive =
                v1::ReplicaHash { store_id: 3, error: Some("store unreachable".to_owned()), ..Default::default() };
            let hashes = vec![hash(1, 0xabc), hash(2, 0xabc), unresponsive];
            let response = v1::ChecksumResponse { range_id, hashes, agree: false };
            return Ok(Response::new(tokio_stream::iter(vec![Ok(response)])));
        }
        let responses = vec![
            Ok(v1::ChecksumResponse { range_id: 1, hashes: vec![hash(1, 0xabc), hash(2, 0xabc)], agree: true }),
            Ok(v1::ChecksumResponse { range_id: 2, hashes: vec![hash(1, 0xabc), hash(2, 0xdef)], agree: false }),
        ];
        Ok(Response::new(tokio_stream::iter(responses)))
    }
}
