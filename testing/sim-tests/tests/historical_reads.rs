//! Cluster tests of historical reads and scans that encounter the intents of open transactions.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AsOf, KvError, ProtectRequest, Router, ScanRequest, Txn, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{BatchOp, Isolation, Key, KeySpan, Priority, Row, Timestamp, Wait, Write, keys};
use futures::future::{join, join_all};

/// The time that a read may take. Writers stay open for much longer.
const SOON: Duration = Duration::from_secs(4);
const LONG: Duration = Duration::from_secs(60);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn everything() -> KeySpan {
    KeySpan { start: key("a"), end: key("zz") }
}

/// Runs a test on a gateway of a cluster with two ranges, in which `a` and `z` have the value "old". The
/// gateway is 20 ms away from the leader of `a`.
fn run<F>(test: impl FnOnce(Router, Duration) -> F)
where
    F: Future<Output = Result<(), KvError>> + Send + 'static,
{
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(20));
    assert!(cluster.split(&key("m")));
    for name in ["a", "z"] {
        assert_eq!(cluster.put(1, &key(name), "old", LONG).unwrap().result, Ok(()));
    }
    cluster.run_for(Duration::from_secs(1));
    let gateway = cluster.leader(&key("a")).unwrap() % 3 + 1;
    let test = cluster.start(gateway, LONG, test).unwrap();
    assert_eq!(cluster.wait(&test, LONG).unwrap().result, Ok(()));
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

fn soon(router: &Router) -> Duration {
    router.clock().mono() + SOON
}

fn now(router: &Router) -> Timestamp {
    router.clock().now().unwrap()
}

/// Begins a transaction that reads another key, so that it must refresh if it is pushed, and leaves intents on `keys`.
async fn open_writer(router: &Router, options: TxnOptions, keys: Vec<Key>, deadline: Duration) -> Result<Txn, KvError> {
    let mut txn = router.begin(TxnOptions { unbuffered: true, ..options })?;
    txn.get(key("0"), Wait::Block, deadline).await?;
    for key in keys {
        txn.write(key, Some(Bytes::from_static(b"new")), Wait::Block, deadline).await?;
    }
    Ok(txn)
}

fn values(rows: impl IntoIterator<Item = Row>) -> Vec<Bytes> {
    rows.into_iter().map(|row| row.value).collect()
}

/// Scans all keys without a transaction, as `kv export` does.
async fn export(router: &Router, at: Option<Timestamp>, bytes_max: u64) -> Result<Vec<Bytes>, KvError> {
    let (mut request, mut rows) =
        (ScanRequest { span: everything(), reverse: false, rows_max: 0, bytes_max, at }, vec![]);
    loop {
        let chunk = router.scan(request.clone(), soon(router)).await?;
        rows.extend(chunk.rows);
        let Some(next) = chunk.resume else { return Ok(values(rows)) };
        (request.span.start, request.at) = (next, Some(chunk.timestamp));
    }
}

#[test]
fn every_kind_of_historical_read_passes_an_idle_writer_which_then_commits() {
    let levels = [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted];
    let writers = levels.map(|isolation| (isolation, Priority::High));
    for (isolation, priority) in writers.into_iter().chain([(Isolation::Serializable, Priority::Normal)]) {
        run(move |router, deadline| async move {
            let options = TxnOptions { isolation, priority, ..TxnOptions::default() };
            let writer = open_writer(&router, options, vec![key("a"), key("z")], deadline).await?;
            // Each read has a later timestamp than the previous one, and so needs a push of its own.
            assert_eq!(values(router.get_at(key("z"), now(&router), soon(&router)).await?.row), ["old"]);

            let (id, spans, owner) = (router.request_id()?, vec![everything()], "backup".to_owned());
            let protect = ProtectRequest { id, spans, timestamp: None, lifetime: LONG, owner };
            let protected = router.protect(protect, soon(&router)).await?.timestamp;
            assert_eq!(export(&router, Some(protected), 1 << 20).await?, ["old", "old"]);
            assert_eq!(export(&router, None, 1 << 20).await?, ["old", "old"], "one chunk");
            assert_eq!(export(&router, None, 1).await?, ["old", "old"], "a chunk for each row");

            // The first timestamp is closed, so the read goes to a follower before it reaches the leaseholder.
            let closed = now(&router);
            router.clock().sleep(Duration::from_secs(5)).await;
            for as_of in [AsOf::At(closed), AsOf::MaxStaleness(Duration::from_secs(4)), AsOf::At(now(&router))] {
                let mut reader = router.begin(TxnOptions { as_of: Some(as_of), ..TxnOptions::default() })?;
                assert_eq!(values(reader.get(key("a"), Wait::Block, soon(&router)).await?), ["old"]);
                let scan = ScanRequest { span: everything(), reverse: true, rows_max: 0, bytes_max: 1 << 20, at: None };
                assert_eq!(values(reader.scan(scan, Wait::Block, soon(&router)).await?.rows), ["old", "old"]);
            }
            assert_eq!(values(router.get(key("a"), soon(&router)).await?.row), ["old"], "a current get");

            let committed = writer.commit(deadline).await?.at;
            assert_eq!(export(&router, Some(protected), 1 << 20).await?, ["old", "old"], "the snapshot is unchanged");
            assert_eq!(export(&router, Some(committed), 1 << 20).await?, ["new", "new"]);
            Ok(())
        });
    }
}

#[test]
fn export_passes_many_intents_of_many_writers() {
    run(|router, deadline| async move {
        let keys = |n| ["b", "y"].map(|range| key(&format!("{range}{n:02}"))).to_vec();
        let writers = (0..30).map(|n| open_writer(&router, TxnOptions::default(), keys(n), deadline));
        let mut writers: Vec<_> = join_all(writers).await.into_iter().collect::<Result<_, _>>()?;
        // These intents are more than one response covers.
        for n in 0..20 {
            writers[0].write(key(&format!("c{n}")), Some(vec![0; 256 << 10].into()), Wait::Block, deadline).await?;
        }
        assert_eq!(export(&router, Some(now(&router)), 1 << 20).await?, ["old", "old"]);
        for writer in writers {
            writer.commit(deadline).await?;
        }
        Ok(())
    });
}

#[test]
fn historical_read_passes_a_staged_transaction_that_waits_for_a_lock() {
    run(|router, deadline| async move {
        let holder = open_writer(&router, TxnOptions::default(), vec![key("z")], deadline).await?;
        // The batch stages its record and writes `a`, and its coordinator stays alive while it waits for `z`.
        let ops = ["a", "z"].map(|name| BatchOp::Put { key: key(name), value: Bytes::from_static(b"batch") }).to_vec();
        let batch = router.write(router.request_id()?, Write::Batch { ops }, deadline);
        let reader = async {
            router.clock().sleep(Duration::from_millis(500)).await;
            let read = router.get_at(key("a"), now(&router), soon(&router)).await;
            holder.commit(deadline).await.and(read)
        };
        let (batch, read) = join(batch, reader).await;
        assert_eq!(values(read?.row), ["old"]);
        assert_eq!(export(&router, Some(batch?.1), 1 << 20).await?, ["batch", "batch"]);
        Ok(())
    });
}

#[test]
fn historical_read_does_not_abort_a_slow_read_committed_commit() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(20));
    assert!(cluster.split(&key("m")));
    cluster.run_for(Duration::from_secs(1));
    let test = cluster.start(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
        // This lock stands for anything that delays one write of the commit.
        let holder = open_writer(&router, TxnOptions::default(), vec![key("z")], deadline).await?;
        txn.write(key("a"), Some(Bytes::from_static(b"new")), Wait::Block, deadline).await?;
        txn.write_covered(vec![(key("z"), Some(Bytes::from_static(b"new")))], deadline).await?;
        let reader = async {
            router.clock().sleep(Duration::from_millis(500)).await;
            router.get_at(key("a"), now(&router), deadline).await
        };
        let release = async {
            router.clock().sleep(Duration::from_secs(3)).await;
            holder.rollback().await;
        };
        let (committed, (read, ())) = join(txn.commit(deadline), join(reader, release)).await;
        read?;
        committed.map(drop)
    });
    assert_eq!(cluster.wait(&test.unwrap(), LONG).unwrap().result, Ok(()));
}

#[test]
fn continuous_historical_reads_do_not_starve_a_writer() {
    run(|router, deadline| async move {
        let writer = open_writer(&router, TxnOptions::default(), vec![key("a")], deadline).await?;
        // A push arrives every 20 ms, and so before each attempt to commit.
        let read = |n: u64| {
            let router = &router;
            async move {
                router.clock().sleep(Duration::from_millis(20 * n)).await;
                router.get_at(key("a"), now(router), soon(router)).await.map(|read| (read.timestamp, values(read.row)))
            }
        };
        let commit = async {
            router.clock().sleep(Duration::from_millis(1500)).await;
            writer.commit(deadline).await
        };
        let (reads, committed) = join(join_all((0..100).map(read)), commit).await;
        let committed = committed?.at;
        for read in reads {
            let (at, values) = read?;
            assert_eq!(values, [if at < committed { "old" } else { "new" }]);
        }
        Ok(())
    });
}

#[test]
fn historical_read_pushes_a_young_transaction_too() {
    run(|router, deadline| async move {
        let writer = open_writer(&router, TxnOptions::default(), vec![key("a")], deadline).await?;
        let read = router.get_at(key("a"), now(&router), soon(&router)).await?;
        assert_eq!(values(read.row), ["old"]);
        assert!(writer.commit(deadline).await?.at > read.timestamp);
        Ok(())
    });
}
