//! Cluster tests of conflicts and waits that SERIALIZABLE must avoid: those caused by a large read set, by the intents
//! of open transactions, and by watches. `sql/serializable.rs` tests reads of some columns.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KvError, Router, TxnConfig, TxnOptions, WatchRequest};
use flotilla_sim::Cluster;
use flotilla_sql_lite::data_span;
use flotilla_types::budget::Consumer;
use flotilla_types::{Key, KeySpan, Priority, Wait, Write, keys};
use futures::future::{join, join_all};
use parking_lot::Mutex;

const LONG: Duration = Duration::from_secs(60);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Returns the key of a row in one index of a table.
fn row(table: u32, index: u32, number: u32) -> Key {
    Key::new([data_span(&[table, index]).start.as_bytes(), &number.to_be_bytes(), &[0; 8]].concat())
}

fn value() -> Option<Bytes> {
    Some(Bytes::from_static(b"new"))
}

async fn put(router: &Router, key: Key, deadline: Duration) -> Result<(), KvError> {
    let write = Write::Put { key, value: Bytes::from_static(b"other") };
    router.write(router.request_id()?, write, deadline).await.map(drop)
}

/// Runs a test on a gateway that does not lead the range of the user keys.
fn run<T: Send + 'static, F>(cluster: &mut Cluster, test: impl FnOnce(Router, Duration) -> F) -> T
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    let gateway = cluster.leader(&key("a")).unwrap() % 3 + 1;
    let result = cluster.call(gateway, LONG, test).unwrap().result.unwrap();
    assert_eq!(cluster.failures(), Vec::<String>::new());
    result
}

fn many_reads() -> GetManyRequest {
    let keys = (0..12_000).map(|n| row(100 + n % 2 * 2, 1, n * 7919)).collect();
    GetManyRequest { keys, lock: None, bytes_max: 1 << 20 }
}

#[test]
fn many_reads_conflict_only_with_writes_to_the_indexes_that_were_read() {
    // With the lower limit, the user's share covers only about a hundred spans.
    for read_memory_max in [128 << 20, 32 << 10] {
        let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig { read_memory_max, ..TxnConfig::default() });
        run(&mut cluster, |router, deadline| async move {
            let mut txn = router.charged_to(&Consumer::user("alice", false)).begin(TxnOptions::default())?;
            txn.get_many(many_reads(), Wait::Block, deadline).await?;
            for unread in [row(100, 2, 0), row(101, 1, 0), row(102, 0, 0)] {
                put(&router, unread, deadline).await?;
            }
            let now = router.clock().now()?;
            txn.forward_to(now, deadline).await?;

            put(&router, row(102, 1, 7919), deadline).await?;
            let now = router.clock().now()?;
            let refreshed = txn.forward_to(now, deadline).await;
            assert!(matches!(refreshed, Err(KvError::RetryTxn { .. })), "{refreshed:?}");
            Ok(())
        });
    }
}

#[test]
fn many_reads_by_others_push_no_write_to_another_table() {
    run(&mut Cluster::with_txn_config(1, 3, TxnConfig::default()), |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get(row(104, 1, 0), Wait::Block, deadline).await?;
        put(&router, row(104, 1, 0), deadline).await?;
        router.begin(TxnOptions::default())?.get_many(many_reads(), Wait::Block, deadline).await?;
        txn.write(row(101, 1, 0), value(), Wait::Block, deadline).await?;
        txn.commit(deadline).await
    });
}

#[test]
fn a_writer_commits_under_a_stream_of_readers_unless_its_reads_have_changed() {
    for (priority, has_changed) in [(Priority::Normal, false), (Priority::High, false), (Priority::Normal, true)] {
        let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(10));
        run(&mut cluster, move |router, deadline| async move {
            let mut writer = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
            writer.get(key("read"), Wait::Block, deadline).await?;
            writer.write(key("a"), value(), Wait::Block, deadline).await?;
            if has_changed {
                put(&router, key("read"), deadline).await?;
            }
            // Several pushes arrive between any two attempts to commit.
            let read = |n: u64| {
                let router = &router;
                async move {
                    router.clock().sleep(Duration::from_millis(4 * n)).await;
                    let began = router.clock().mono();
                    let mut txn = router.begin(TxnOptions { priority, ..TxnOptions::default() })?;
                    let is_found = txn.get(key("a"), Wait::Block, deadline).await?.is_some();
                    Ok::<_, KvError>((txn.read_timestamp().unwrap(), is_found, router.clock().mono() - began))
                }
            };
            let commit = async {
                router.clock().sleep(Duration::from_millis(500)).await;
                writer.commit(deadline).await
            };
            let (reads, committed) = join(join_all((0..300).map(read)), commit).await;
            assert_eq!(matches!(committed, Err(KvError::RetryTxn { .. })), has_changed, "{committed:?}");
            let committed = if has_changed { None } else { Some(committed?.at) };
            for read in reads {
                let (at, is_found, time) = read?;
                assert_eq!(is_found, committed.is_some_and(|committed| committed <= at));
                assert!(time < Duration::from_millis(300), "a read took {time:?}");
            }
            Ok(())
        });
    }
}

#[test]
fn a_refresh_pushes_an_idle_writer_whose_own_refresh_then_prevents_write_skew() {
    run(&mut Cluster::with_txn_config(1, 3, TxnConfig::default()), |router, deadline| async move {
        let options = TxnOptions { unbuffered: true, ..TxnOptions::default() };
        let (mut first, mut second) = (router.begin(options.clone())?, router.begin(options)?);
        first.write(key("a"), value(), Wait::Block, deadline).await?;
        second.write(key("b"), value(), Wait::Block, deadline).await?;
        assert_eq!(second.get(key("a"), Wait::Block, deadline).await?, None);
        assert_eq!(first.get(key("b"), Wait::Block, deadline).await?, None);
        // This read makes the first commit refresh its read of the other's intent.
        assert_eq!(router.get(key("a"), deadline).await?.row, None);
        first.commit(deadline).await?;
        let committed = second.commit(deadline).await;
        assert!(matches!(committed, Err(KvError::RetryTxn { .. })), "{committed:?}");
        Ok(())
    });
}

const CLIENTS: u64 = 4;
const ORDERS_PER_CLIENT: u64 = 50;

/// Watches `prefix` while clients insert orders there, in transactions of up to 100 ms. Returns the number of aborts,
/// and the sorted times from the acknowledgement of an order to its event.
async fn watch_orders(
    router: &Router,
    prefix: &str,
    reads_price: bool,
    deadline: Duration,
) -> Result<(usize, Vec<Duration>), KvError> {
    let request = WatchRequest { span: KeySpan::prefix(key(prefix)), after: None, previous_values: false };
    let mut watch = router.watch(request, deadline).await?;
    let (acknowledged, last) = (&Mutex::new(BTreeMap::<Key, Duration>::new()), &key(&format!("{prefix}last")));
    let client = |client: u64| async move {
        for n in 0..ORDERS_PER_CLIENT {
            let (order, mut txn) = (key(&format!("{prefix}{client}/{n}")), router.begin(TxnOptions::default())?);
            if reads_price {
                txn.get(key("price"), Wait::Block, deadline).await?;
                put(router, key("price"), deadline).await?;
            }
            router.clock().sleep(Duration::from_millis((client * 23 + n * 37) % 80)).await;
            txn.write(order.clone(), value(), Wait::Block, deadline).await?;
            if txn.commit(deadline).await.is_ok() {
                acknowledged.lock().insert(order, router.clock().mono());
            }
        }
        Ok::<_, KvError>(())
    };
    let write = async {
        for result in join_all((0..CLIENTS).map(client)).await {
            result?;
        }
        put(router, last.clone(), deadline).await
    };
    let receive = async {
        let mut received = BTreeMap::<Key, Duration>::new();
        while !received.contains_key(last) {
            for event in watch.next().await?.events {
                received.insert(event.change.key, router.clock().mono());
            }
        }
        Ok::<_, KvError>(received)
    };
    let (written, received) = join(write, receive).await;
    let received = written.and(received)?;
    let mut delays: Vec<Duration> =
        acknowledged.lock().iter().map(|(order, at)| received[order].saturating_sub(*at)).collect();
    delays.sort();
    Ok(((CLIENTS * ORDERS_PER_CLIENT) as usize - delays.len(), delays))
}

#[test]
#[expect(clippy::print_stdout, reason = "the latencies are reported with --nocapture")]
fn a_watch_aborts_no_short_transaction_and_lags_only_where_it_would() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(1));
    // The second span is in the same range as the first.
    for (prefix, reads_price, delay_max) in [("order/", true, 200), ("plain/", false, 60)] {
        let (aborts, delays) = run(&mut cluster, move |router, deadline| async move {
            watch_orders(&router, prefix, reads_price, deadline).await
        });
        let (median, max) = (delays[delays.len() / 2], delays[delays.len() - 1]);
        println!("reads a changing price: {reads_price}; {aborts} aborts; event after {median:?}, at most {max:?}");
        assert!(aborts * 100 < delays.len(), "{aborts} aborts and {} commits", delays.len());
        assert!(max < Duration::from_millis(delay_max), "an event in {prefix} took {max:?}");
    }
}
