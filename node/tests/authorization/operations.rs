//! The grants that each kind of operation needs, in each form in which it can be sent.

use bytes::Bytes;
use flotilla_client::{Access, Batch, Client, Priority, Reason, ScanOptions, Span, TxnOptions};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, batch_op, stream_operation::Operation, transact_op, txn_request::Step};
use futures::future::join_all;
use tonic::transport::Channel;

use super::{OpenStream, SecureNode, assert_rejected, span};
use crate::test_node::{reason, text};

/// A key that every user of these tests may read and write. It comes first in requests with several keys.
const OWN: &str = "own";
/// The span that differs between the users is `b..d`.
const KEYS: [(&str, bool); 6] = [("", false), ("a~", false), ("b", true), ("c~", true), ("d", false), ("d\0", false)];
const SPANS: [(&str, Option<&str>, bool); 7] = [
    ("b", Some("d"), true),
    ("b\0", Some("c"), true),
    ("a~", Some("d"), false),
    ("b", Some("d\0"), false),
    ("d", Some("e"), false),
    // Both ends are granted, but not the keys between them.
    ("b", Some("own\0"), false),
    ("b", None, false),
];

#[derive(Debug, Clone)]
enum Request {
    Unary(Operation),
    Streamed(Operation),
    Step(Step),
    Scan(v1::ScanRequest),
    DeleteRange(v1::DeleteRangeRequest),
}

/// Returns all requests on `key`, with the access that they need. All values are counters.
fn requests_on_key(key: &str) -> Vec<(Access, Request)> {
    use Access::{Read, ReadWrite, Write};
    let (key, value) = (|| text(key), || Bytes::from_static(&[0; 8]));
    let put = || v1::BatchPut { key: key(), value: value() };
    let delete = || v1::BatchDelete { key: key() };
    let increment = || v1::TransactIncrement { key: key(), by: 1 };
    let batch = |op| {
        let ops = [batch_op::Op::Delete(v1::BatchDelete { key: text(OWN) }), op];
        Operation::Batch(v1::BatchRequest {
            ops: ops.map(|op| v1::BatchOp { op: Some(op) }).into(),
            ..Default::default()
        })
    };
    let compare = [text(OWN), key()].map(|key| v1::Compare { key, expected: None }).into();
    let mut operations = vec![
        (Read, Operation::Get(v1::GetRequest { key: key(), ..Default::default() })),
        (Write, Operation::Put(v1::PutRequest { key: key(), value: value(), ..Default::default() })),
        (Write, Operation::Delete(v1::DeleteRequest { key: key(), ..Default::default() })),
        (ReadWrite, Operation::CompareAndSwap(v1::CompareAndSwapRequest { key: key(), ..Default::default() })),
        (ReadWrite, Operation::Increment(v1::IncrementRequest { key: key(), by: 1, ..Default::default() })),
        (Write, batch(batch_op::Op::Put(put()))),
        (Write, batch(batch_op::Op::Delete(delete()))),
        (Read, Operation::Transact(v1::TransactRequest { compare, ..Default::default() })),
    ];
    let conditional = [
        (Read, transact_op::Op::Get(key())),
        (Write, transact_op::Op::Put(put())),
        (Write, transact_op::Op::Delete(key())),
        (ReadWrite, transact_op::Op::Increment(increment())),
    ];
    for (access, op) in conditional {
        let branch = [transact_op::Op::Get(text(OWN)), op].map(|op| v1::TransactOp { op: Some(op) }).to_vec();
        // Without comparisons, `failure` never runs.
        for (success, failure) in [(branch.clone(), Vec::new()), (Vec::new(), branch)] {
            operations
                .push((access, Operation::Transact(v1::TransactRequest { success, failure, ..Default::default() })));
        }
    }
    let get = |lock: v1::LockStrength| Step::Get(v1::TxnGet { key: key(), lock: lock.into() });
    let get_many =
        |lock: v1::LockStrength| Step::GetMany(v1::TxnGetMany { keys: vec![text(OWN), key()], lock: lock.into() });
    let write_many = |must_be_absent| {
        // The key is deleted first, so that it is absent.
        let write = |(key, must_be_absent)| v1::TxnWrite { key, value: None, must_be_absent };
        let writes = [(text(OWN), false), (key(), false), (key(), must_be_absent)].map(write).into();
        Step::WriteMany(v1::TxnWriteMany { writes })
    };
    let steps = [
        (Read, get(v1::LockStrength::Unspecified)),
        (ReadWrite, get(v1::LockStrength::Share)),
        (ReadWrite, get(v1::LockStrength::Update)),
        (Read, get_many(v1::LockStrength::Unspecified)),
        (ReadWrite, get_many(v1::LockStrength::Share)),
        (Write, write_many(false)),
        (ReadWrite, write_many(true)),
        (Write, Step::Put(put())),
        (Write, Step::Delete(delete())),
        (ReadWrite, Step::CompareAndSet(v1::TxnCompareAndSet { key: key(), expected: None, new: None })),
        (ReadWrite, Step::Increment(increment())),
    ];
    let both_forms =
        |(access, op): (_, Operation)| [(access, Request::Unary(op.clone())), (access, Request::Streamed(op))];
    operations
        .into_iter()
        .flat_map(both_forms)
        .chain(steps.map(|(access, step)| (access, Request::Step(step))))
        .collect()
}

fn requests_on_span(start: &str, end: Option<&str>) -> Vec<(Access, Request)> {
    let (start, end) = (|| text(start), || end.map(text));
    let delete = |resumable| v1::DeleteRangeRequest { start: start(), end: end(), resumable, ..Default::default() };
    let mut requests = vec![
        (Access::ReadWrite, Request::DeleteRange(delete(false))),
        (Access::ReadWrite, Request::DeleteRange(delete(true))),
        (Access::ReadWrite, Request::Step(Step::DeleteRange(v1::TxnDeleteRange { start: start(), end: end() }))),
    ];
    for reverse in [false, true] {
        let scan = v1::ScanRequest { start: start(), end: end(), reverse, ..Default::default() };
        let step = v1::TxnScan { start: start(), end: end(), reverse, ..Default::default() };
        requests.extend([(Access::Read, Request::Scan(scan)), (Access::Read, Request::Step(Step::Scan(step)))]);
    }
    requests
}

async fn send(mut kv: KvClient<Channel>, request: Request) -> Result<(), Reason> {
    let result = match request {
        Request::Unary(Operation::Get(request)) => kv.get(request).await.map(drop),
        Request::Unary(Operation::Put(request)) => kv.put(request).await.map(drop),
        Request::Unary(Operation::Delete(request)) => kv.delete(request).await.map(drop),
        Request::Unary(Operation::CompareAndSwap(request)) => kv.compare_and_swap(request).await.map(drop),
        Request::Unary(Operation::Increment(request)) => kv.increment(request).await.map(drop),
        Request::Unary(Operation::Batch(request)) => kv.batch(request).await.map(drop),
        Request::Unary(Operation::Transact(request)) => kv.transact(request).await.map(drop),
        Request::Scan(request) => kv.scan(request).await.map(drop),
        Request::DeleteRange(request) => kv.delete_range(request).await.map(drop),
        Request::Streamed(operation) => return OpenStream::open(kv, None).await.unwrap().execute(operation).await,
        Request::Step(step) => {
            let steps = [Step::Begin(v1::TxnBegin::default()), step, Step::Rollback(v1::TxnRollback {})];
            let steps = steps.map(|step| v1::TxnRequest { step: Some(step), ..Default::default() });
            let mut responses = kv.txn(tokio_stream::iter(steps)).await.unwrap().into_inner();
            let mut result = Ok(());
            while let Some(response) = responses.message().await.unwrap() {
                if let Some(v1::txn_response::Reply::Failure(failure)) = response.reply {
                    result = Err(failure.reason.parse().unwrap());
                }
            }
            return result;
        }
    };
    result.map_err(|status| reason(&status))
}

async fn everything(root: &Client) -> Vec<flotilla_client::Row> {
    root.scan(Span::all(), ScanOptions::default()).collect().await.unwrap()
}

#[tokio::test]
async fn each_operation_needs_exactly_its_grants() {
    let cluster = SecureNode::start(|_| {}).await;
    let on_keys = KEYS.map(|(key, inside)| (inside, requests_on_key(key)));
    let on_spans = SPANS.map(|(start, end, inside)| (inside, requests_on_span(start, end)));
    for (name, granted) in [("reader", Access::Read), ("writer", Access::Write), ("both", Access::ReadWrite)] {
        cluster.user(name, &[(Access::ReadWrite, span(OWN, "own\0")), (granted, span("b", "d"))]).await;
        let kv = cluster.kv(name).await;
        let (mut allowed, mut denied) = (Vec::new(), Vec::new());
        for (inside, requests) in on_keys.iter().chain(&on_spans) {
            for (needed, request) in requests {
                let is_allowed = *inside && (granted == Access::ReadWrite || granted == *needed);
                if is_allowed { &mut allowed } else { &mut denied }.push(request);
            }
        }
        for key in KEYS.map(|(key, _)| key).into_iter().chain([OWN]) {
            cluster.root.put(key, &[0_u8; 8][..]).await.unwrap();
        }
        let before = everything(&cluster.root).await;
        // Each denial waits for a read of the catalog, which concurrent ones share.
        for some in denied.chunks(64) {
            let results = join_all(some.iter().map(|request| send(kv.clone(), (*request).clone()))).await;
            for (request, result) in some.iter().zip(results) {
                assert_eq!(result, Err(Reason::PermissionDenied), "{name}: {request:?}");
            }
        }
        assert_eq!(everything(&cluster.root).await, before, "a denied request has had an effect");
        for request in allowed {
            assert_eq!(send(kv.clone(), request.clone()).await, Ok(()), "{name}: {request:?}");
        }
    }
}

#[tokio::test]
async fn ordinary_user_can_use_the_sdk() {
    let cluster = SecureNode::start(|_| {}).await;
    let grants = [(Access::ReadWrite, Span::prefix("app/")), (Access::Read, Span::prefix("config/"))];
    cluster.user("app", &grants).await;
    let app = cluster.log_in("app").await;
    assert_eq!(app.nodes().await.unwrap().len(), 1);
    app.batch(Batch::new().put("app/a", "1").put("app/b", "2")).await.unwrap();
    assert_eq!(app.delete_range(Span::prefix("app/")).await.unwrap(), 2);

    let message = assert_rejected(app.put("config/x", "1").await, Reason::PermissionDenied);
    let expected = "user \"app\" has no write grant on the key 'config/x': an administrator can run \
                    `flotilla grant write --prefix PREFIX --to app`";
    assert_eq!(message, expected);

    // A denied step leaves the transaction usable.
    let txn = app.begin(TxnOptions::default()).await.unwrap();
    assert_rejected(txn.get("other").await, Reason::PermissionDenied);
    txn.put("app/a", "3").await.unwrap();
    txn.commit().await.unwrap();

    let urgent = TxnOptions { priority: Priority::High, ..TxnOptions::default() };
    assert_rejected(app.begin(urgent).await, Reason::PermissionDenied);
    cluster.root.begin(urgent).await.unwrap().commit().await.unwrap();

    // After a conflict on a key that the user may only read, the retry must not try to lock that key.
    let (root, mut first) = (&cluster.root, true);
    let run = app.run(TxnOptions::default(), |txn| {
        let interfere = std::mem::take(&mut first);
        async move {
            txn.get("config/x").await?;
            if interfere {
                root.batch(Batch::new().put("config/x", "new").put("app/a", "4")).await?;
            }
            txn.put("app/a", "5").await
        }
    });
    assert_eq!(run.await.unwrap().attempts, 2);
}
