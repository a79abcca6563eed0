//! Batched reads and writes, with other transactions in the way.

use std::time::Duration;

use flotilla_kv::{GetManyRequest, KeyWrite, KvError, Router, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{BatchOp, ConditionalOp, ConditionalTxn, Isolation, Strength, Wait, Write};

use super::{LONG, key, run, stored, two_ranges, value};

const NAMES: [&str; 4] = ["a", "b", "y", "z"];
const LEVELS: [Isolation; 3] = [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable];

fn get_all(lock: Option<Strength>) -> GetManyRequest {
    GetManyRequest { keys: NAMES.map(key).into(), lock, bytes_max: 1 << 20 }
}

async fn put_all(router: &Router, text: &str, deadline: Duration) -> Result<(), KvError> {
    let ops = NAMES.map(|name| BatchOp::Put { key: key(name), value: text.to_owned().into() }).into();
    router.write(router.request_id()?, Write::Batch { ops }, deadline).await.map(drop)
}

fn writes(names: &[&str], must_be_absent: bool) -> Vec<KeyWrite> {
    names.iter().map(|name| KeyWrite { key: key(name), value: value("new"), must_be_absent }).collect()
}

#[test]
fn batched_read_sees_one_snapshot_and_needs_no_restart_beside_a_writer() {
    let mut cluster = two_ranges(TxnConfig::default());
    let writer = |router: Router, deadline| async move {
        for n in 0.. {
            put_all(&router, &format!("{n}"), deadline).await?;
        }
        Ok(())
    };
    cluster.start(2, LONG, writer).unwrap();
    cluster.run_for(Duration::from_millis(200));
    for isolation in LEVELS.repeat(10) {
        let rows = run(&mut cluster, |router, deadline| async move {
            router
                .begin(TxnOptions { isolation, ..TxnOptions::default() })?
                .get_many(get_all(None), Wait::Block, deadline)
                .await
        });
        let values: Vec<_> = rows.into_iter().map(|row| row.unwrap().value).collect();
        assert!(values.iter().all(|value| *value == values[0]), "{isolation:?}: {values:?}");
    }
}

#[test]
fn repeated_reads_count_towards_the_size_limit_of_a_one_shot() {
    run(&mut two_ranges(TxnConfig::default()), |router, deadline| async move {
        let write = Write::Put { key: key("a"), value: vec![7; 256 << 10].into() };
        router.write(router.request_id()?, write, deadline).await?;
        let mut success = vec![ConditionalOp::Get(key("a")); 129];
        success.push(ConditionalOp::Get(key("z")));
        let txn = ConditionalTxn { success, ..ConditionalTxn::default() };
        let error = router.transact(router.request_id()?, &txn, deadline).await.err();
        assert_eq!(error, Some(KvError::ResultTooLarge { max: 32 << 20 }));
        Ok(())
    });
}

#[test]
fn locking_read_follows_its_wait_policy_and_size_limit() {
    run(&mut two_ranges(TxnConfig::default()), |router, deadline| async move {
        put_all(&router, "old", deadline).await?;
        let mut holder = router.begin(TxnOptions::default())?;
        holder.get_and_lock(key("b"), Strength::Shared, Wait::Block, deadline).await?;
        router.clock().sleep(Duration::from_millis(300)).await;

        let mut txn = router.begin(TxnOptions::default())?;
        let rejected = txn.get_many(get_all(Some(Strength::Exclusive)), Wait::Error, deadline).await;
        assert!(matches!(&rejected, Err(KvError::Locked(by)) if by.key == key("b")), "{rejected:?}");
        let rows = txn.get_many(get_all(Some(Strength::Exclusive)), Wait::Skip, deadline).await?;
        assert_eq!(rows.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true, true]);
        let rejected = holder.get_many(get_all(Some(Strength::Shared)), Wait::Error, deadline).await;
        assert!(matches!(rejected, Err(KvError::Locked(_))), "{rejected:?}");

        let exact = 4 * rows[0].as_ref().unwrap().size_bytes();
        let rejected =
            txn.get_many(GetManyRequest { bytes_max: exact - 1, ..get_all(None) }, Wait::Block, deadline).await;
        assert_eq!(rejected, Err(KvError::ResultTooLarge { max: exact - 1 }));
        txn.get_many(GetManyRequest { bytes_max: exact, ..get_all(None) }, Wait::Block, deadline).await?;
        txn.commit(deadline).await
    });
}

#[test]
fn batch_with_replicated_locks_takes_one_log_entry_per_range() {
    let mut cluster = two_ranges(TxnConfig::default());
    run(&mut cluster, |router, deadline| async move { put_all(&router, "old", deadline).await });
    cluster.run_for(Duration::from_millis(300));
    let before = cluster.count("flotilla_proposals_total");
    let _open = run(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { durable_locks: true, ..TxnOptions::default() })?;
        let keys = (0..200).map(|n| key(&format!("{}{n}", NAMES[n % 4]))).collect();
        txn.get_many(GetManyRequest { keys, ..get_all(Some(Strength::Exclusive)) }, Wait::Block, deadline).await?;
        Ok(txn)
    });
    assert_eq!(cluster.count("flotilla_proposals_total") - before, 2);
}

#[test]
fn only_one_of_two_concurrent_inserts_succeeds() {
    for isolation in LEVELS {
        let mut cluster = two_ranges(TxnConfig::default());
        let clients = [(1, "y"), (2, "z")].map(|(store, own)| {
            let insert = move |router: Router, deadline| async move {
                let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
                let inserted = txn.write_many(writes(&["a", own], true), Wait::Block, deadline).await;
                router.clock().sleep(Duration::from_millis(100)).await;
                // A rejected batch leaves the transaction usable.
                txn.commit(deadline).await.map(|_| inserted)
            };
            cluster.start(store, LONG, insert).unwrap()
        });
        let results = clients.map(|client| cluster.wait(&client, LONG).unwrap().result.unwrap());
        assert!(
            results.contains(&Ok(())) && results.contains(&Err(KvError::KeyExists { key: key("a") })),
            "{results:?}"
        );
        assert_eq!(["y", "z"].map(|name| stored(&mut cluster, name).is_some()), results.map(|result| result.is_ok()));
    }
}

#[test]
fn large_inserts_of_different_keys_into_two_indexes_do_not_conflict() {
    // The reads of one batch are too large to be tracked exactly.
    fn batch(first: usize) -> Vec<KeyWrite> {
        let names = (first..first + 500).flat_map(|n| ["a", "z"].map(|index| format!("{index}/{n:0100}")));
        names.map(|name| KeyWrite { key: key(&name), value: value("new"), must_be_absent: true }).collect()
    }
    run(&mut two_ranges(TxnConfig::default()), |router, deadline| async move {
        let (mut slow, mut fast) = (router.begin(TxnOptions::default())?, router.begin(TxnOptions::default())?);
        slow.write_many(batch(0), Wait::Block, deadline).await?;
        fast.write_many(batch(500), Wait::Block, deadline).await?;
        let committed = fast.commit(deadline).await?;
        slow.forward_to(committed.at, deadline).await?;
        slow.commit(deadline).await
    });
}

#[test]
fn batch_that_is_blocked_in_one_range_writes_nothing_in_another() {
    let mut cluster = two_ranges(TxnConfig::default());
    run(&mut cluster, |router, deadline| async move {
        let mut holder = router.begin(TxnOptions::default())?;
        holder.get_and_lock(key("z"), Strength::Shared, Wait::Block, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), value("first"), Wait::Block, deadline).await?;
        let rejected = txn.write_many(writes(&NAMES, false), Wait::Error, deadline).await;
        assert!(matches!(rejected, Err(KvError::Locked(_))), "{rejected:?}");
        txn.commit(deadline).await
    });
    assert_eq!(NAMES.map(|name| stored(&mut cluster, name)), [Some("first".to_owned()), None, None, None]);
}

#[test]
fn inserts_of_keys_with_buffered_deletions_share_a_request() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(20));
    assert_eq!(cluster.put(1, &key("a"), "old", LONG).unwrap().result, Ok(()));
    let gateway = cluster.leader(&key("a")).unwrap() % 3 + 1;
    let replace = |router: Router, deadline: Duration| async move {
        let keys: Vec<_> = (0..100).map(|n| key(&format!("b{n}"))).collect();
        let ops = keys.iter().map(|key| BatchOp::Put { key: key.clone(), value: "old".into() }).collect();
        router.write(router.request_id()?, Write::Batch { ops }, deadline).await?;
        let deletes = keys.iter().map(|key| KeyWrite { key: key.clone(), value: None, must_be_absent: false });
        let inserts = keys.iter().map(|key| KeyWrite { key: key.clone(), value: value("new"), must_be_absent: true });
        let writes: [Vec<KeyWrite>; 2] = [deletes.collect(), inserts.collect()];
        let (mut txn, began) = (router.begin(TxnOptions::default())?, router.clock().mono());
        for batch in writes {
            txn.write_many(batch, Wait::Block, deadline).await?;
        }
        Ok::<_, KvError>(router.clock().mono().saturating_sub(began))
    };
    let took = cluster.call(gateway, LONG, replace).unwrap().result.unwrap();
    assert!(took < Duration::from_millis(500), "100 inserts took {took:?}, at 40 ms per round trip");
}
