//! A commit timestamp is at most five seconds older than the arrival of the transaction's last write.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Condition, KeyWrite, KvError, Txn, TxnConfig, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{Isolation, Key, KeySpan, Strength, Wait, keys};

pub(crate) const COMMIT_AGE_MAX: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Step {
    Read,
    Lock,
    Buffer,
    Flush,
    Increment,
    DeleteRange,
    Stream,
}

async fn run(step: Step, txn: &mut Txn, key: Key, deadline: Duration) -> Result<(), KvError> {
    let (value, wait) = (Some(Bytes::from_static(&[0; 8])), Wait::Block);
    match step {
        Step::Read => txn.get(key, wait, deadline).await.map(drop),
        Step::Lock => txn.get_and_lock(key, Strength::Exclusive, wait, deadline).await.map(drop),
        Step::Buffer => txn.write(key, value, wait, deadline).await,
        Step::Flush => txn.write(key, value, wait, deadline).await.and(txn.flush_writes(wait, deadline).await),
        Step::Increment => txn.increment(key, 1, wait, deadline).await.map(drop),
        Step::DeleteRange => txn.delete_range(KeySpan::point(key), 0, wait, deadline).await.map(drop),
        Step::Stream => {
            txn.stream_writes(&[KeyWrite { key, value, must_be_absent: false }], wait, deadline).await.map(drop)
        }
    }
}

/// Starts a transaction that returns the age of its commit timestamp. Its guard expires between the two steps.
fn start(cluster: &mut Cluster, key: Key, options: TxnOptions, first: Step, last: Step) -> Pending<Duration> {
    cluster.put(1, &key, "00000000", TIMEOUT).unwrap().result.unwrap();
    let started = cluster.start(1, TIMEOUT, |router, deadline| async move {
        let mut txn = router.begin(options)?;
        txn.rely_on(
            crate::guards::KEPT,
            Condition::Guard(KeySpan::point(keys::user(b"guarded"))),
            router.clock().now()?,
        );
        run(Step::Read, &mut txn, keys::user(b"read"), deadline).await?;
        run(first, &mut txn, key.clone(), deadline).await?;
        router.clock().sleep(COMMIT_AGE_MAX * 2).await;
        let sent_at = router.clock().now()?;
        run(last, &mut txn, key, deadline).await?;
        Ok(sent_at.since(txn.commit(deadline).await?.at))
    });
    started.unwrap()
}

#[test]
fn an_old_transaction_commits_close_to_its_last_write() {
    // The one-phase, parallel, local and explicit commit, and then the local one without a write buffer.
    for path in 0..5 {
        let (one_phase, parallel_commit, local_commit, unbuffered) = (path == 0, path == 1, path != 3, path == 4);
        let config = TxnConfig { one_phase, parallel_commit, local_commit, ..TxnConfig::default() };
        let mut cluster = Cluster::with_txn_config(1, 3, config);
        assert!(cluster.split(&keys::user(b"w")));
        let mut running = Vec::new();
        for isolation in [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable] {
            for first in [Step::Read, Step::Lock, Step::Buffer, Step::Flush] {
                for last in [Step::Buffer, Step::Flush, Step::Increment, Step::DeleteRange, Step::Stream] {
                    let case = format!("with path {path} at {isolation:?}: {first:?}, then {last:?}");
                    let options = TxnOptions { isolation, unbuffered, ..TxnOptions::default() };
                    running.push((start(&mut cluster, keys::user(case.as_bytes()), options, first, last), case));
                }
            }
        }
        for (pending, case) in running {
            let age = cluster.wait(&pending, TIMEOUT).unwrap().result.expect(&case);
            assert!(age <= COMMIT_AGE_MAX, "{case}: {age:?}");
        }
    }
}
