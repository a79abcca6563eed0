//! Cluster tests of partial rollbacks: savepoints, and failed or cancelled steps that must leave no effect.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KeyWrite, KvError, RetryReason, Router, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Key, KeySpan, Strength, Wait, keys};
use futures::FutureExt;
use futures::future::{Either, select};

const LONG: Duration = Duration::from_secs(30);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn value(text: &'static str) -> Option<Bytes> {
    Some(Bytes::from_static(text.as_bytes()))
}

fn run<F>(cluster: &mut Cluster, call: impl Fn(Router, Duration) -> F) -> Result<(), KvError>
where
    F: Future<Output = Result<(), KvError>> + Send + 'static,
{
    cluster.call(1, LONG, call).unwrap().result
}

#[test]
fn adjacent_savepoints_are_released_independently() {
    let mut cluster = Cluster::new(1, 3);
    let done = run(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        let outer = txn.savepoint()?;
        let inner = txn.savepoint()?;
        txn.release(inner);
        txn.write(key("a"), value("2"), Wait::Block, deadline).await?;
        txn.rollback_to(outer)?;
        txn.release(outer);
        assert!(
            matches!(txn.rollback_to(outer), Err(KvError::Invalid { .. })),
            "a released savepoint must be rejected"
        );
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done, Ok(()));
    assert_eq!(cluster.get(1, &key("a"), LONG).unwrap().result, Ok(Some("1".to_owned())));
}

#[test]
fn range_delete_rejected_by_lock_has_no_partial_effect() {
    let mut cluster = Cluster::new(1, 3);
    assert!(cluster.split(&key("m")));
    for name in ["a", "b", "z"] {
        assert_eq!(cluster.put(1, &key(name), "old", LONG).unwrap().result, Ok(()));
    }
    let done = run(&mut cluster, |router, deadline| async move {
        let mut other = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        other.write(key("z"), value("other"), Wait::Block, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        // The unreplicated lock remains alongside the intent and must not be mistaken for it.
        txn.get_and_lock(key("b"), Strength::Exclusive, Wait::Block, deadline).await?;
        txn.write(key("b"), value("new"), Wait::Block, deadline).await?;
        let span = KeySpan::new(key("a"), key("zz")).unwrap();
        let rejected = txn.delete_range(span, 0, Wait::Error, deadline).await;
        assert!(matches!(rejected, Err(KvError::Locked(_))), "{rejected:?}");
        txn.write(key("c"), value("new"), Wait::Block, deadline).await?;
        txn.commit(deadline).await?;
        other.rollback().await;
        Ok(())
    });
    assert_eq!(done, Ok(()));
    for (name, expected) in [("a", "old"), ("b", "new"), ("c", "new"), ("z", "old")] {
        let found = cluster.get(1, &key(name), LONG).unwrap().result;
        assert_eq!(found, Ok(Some(expected.to_owned())), "{name}");
    }
}

#[test]
fn rejected_range_delete_over_an_own_intent_keeps_that_write() {
    let mut cluster = Cluster::new(1, 3);
    let done = run(&mut cluster, |router, deadline| async move {
        let options = TxnOptions { unbuffered: true, ..TxnOptions::default() };
        let (mut txn, mut other) = (router.begin(options.clone())?, router.begin(options)?);
        txn.write(key("b"), value("new"), Wait::Block, deadline).await?;
        other.write(key("c"), value("other"), Wait::Block, deadline).await?;
        let rejected = txn.delete_range(KeySpan::new(key("a"), key("d")).unwrap(), 0, Wait::Error, deadline).await;
        assert!(matches!(rejected, Err(KvError::Locked(_))), "{rejected:?}");
        other.rollback().await;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done, Ok(()));
    assert_eq!(cluster.get(1, &key("b"), LONG).unwrap().result, Ok(Some("new".to_owned())));
}

#[test]
fn rejected_first_lock_still_sets_anchor() {
    let mut cluster = Cluster::new(1, 3);
    let done = run(&mut cluster, |router, deadline| async move {
        let mut other = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        other.write(key("a"), value("other"), Wait::Block, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        let rejected = txn.write(key("a"), value("new"), Wait::Error, deadline).await;
        assert!(matches!(rejected, Err(KvError::Locked(_))), "{rejected:?}");
        txn.write(key("b"), value("new"), Wait::Block, deadline).await?;
        // A delayed copy of the rejected request would create a lock that points to this anchor.
        assert_eq!(txn.handle().unwrap().anchor, key("a"));
        txn.commit(deadline).await?;
        other.rollback().await;
        Ok(())
    });
    assert_eq!(done, Ok(()));
}

#[test]
fn failed_transaction_recovers_only_through_earlier_savepoint() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig { bytes_max: 10, ..TxnConfig::default() });
    let done = run(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        let before = txn.savepoint()?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        let rejected = txn.write(key("b"), value("1234567890"), Wait::Block, deadline).await;
        assert!(matches!(rejected, Err(KvError::TxnTooLarge { .. })), "{rejected:?}");
        assert!(matches!(txn.savepoint(), Err(KvError::TxnFailed)));
        txn.rollback_to(before)?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done, Ok(()));
    assert_eq!(cluster.get(1, &key("b"), LONG).unwrap().result, Ok(None));
}

/// Runs a step that waits for a lock, and drops it after half a second.
async fn cancel(router: &Router, step: impl Future) {
    let step = pin!(step);
    let timeout = router.clock().sleep(Duration::from_millis(500));
    let is_waiting = matches!(select(step, timeout).await, Either::Right(_));
    assert!(is_waiting, "the step must wait for a lock");
}

fn is_interrupted<T>(result: &Result<T, KvError>) -> bool {
    matches!(result, Err(KvError::RetryTxn { reason: RetryReason::Interrupted, .. }))
}

/// Each step succeeds for `a`, and is cancelled while it waits for `z` in another range.
#[test]
fn cancelled_step_can_be_rolled_back_even_if_it_rewrites_an_intent() {
    let steps = ["write_many", "delete_range", "get_many"];
    for (step, has_intent) in steps.into_iter().flat_map(|step| [(step, false), (step, true)]) {
        let mut cluster = Cluster::new(1, 3);
        assert!(cluster.split(&key("m")));
        for name in ["a", "z"] {
            assert_eq!(cluster.put(1, &key(name), "old", LONG).unwrap().result, Ok(()));
        }
        let done = run(&mut cluster, move |router, deadline| async move {
            let mut other = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
            other.write(key("z"), value("other"), Wait::Block, deadline).await?;
            let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
            if has_intent {
                // A range deletion goes range by range, and only its request for the range of `y` is cancelled.
                for name in ["a", "y"] {
                    txn.write(key(name), value("old"), Wait::Block, deadline).await?;
                }
            }
            let before = txn.savepoint()?;
            match step {
                "write_many" => {
                    let first = KeyWrite { key: key("a"), value: value("new"), must_be_absent: false };
                    let second = KeyWrite { key: key("z"), ..first.clone() };
                    cancel(&router, txn.write_many(vec![first, second], Wait::Block, deadline)).await;
                }
                "delete_range" => {
                    let span = KeySpan::new(key("a"), key("zz")).unwrap();
                    cancel(&router, txn.delete_range(span, 0, Wait::Block, deadline)).await;
                }
                _ => {
                    let keys = vec![key("a"), key("z")];
                    let request = GetManyRequest { keys, lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
                    cancel(&router, txn.get_many(request, Wait::Block, deadline)).await;
                }
            }
            assert!(!txn.is_usable(), "{step}");
            let written = txn.write(key("b"), value("new"), Wait::Block, deadline).await;
            assert!(is_interrupted(&written), "{step}: {written:?}");
            txn.rollback_and_unlock(before, deadline).await?;
            txn.commit(deadline).await?;
            other.rollback().await;
            Ok(())
        });
        assert_eq!(done, Ok(()), "{step}");
        for name in ["a", "z"] {
            let found = cluster.get(1, &key(name), LONG).unwrap().result;
            assert_eq!(found, Ok(Some("old".to_owned())), "{step}: {name}");
        }
    }
}

#[test]
fn cancelled_read_without_locks_allows_a_rollback_to_a_savepoint() {
    let mut cluster = Cluster::new(1, 3);
    let done = run(&mut cluster, |router, deadline| async move {
        let mut other = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        other.write(key("z"), value("other"), Wait::Block, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        let before = txn.savepoint()?;
        // These reads would not wait for long, so they are dropped as soon as they have sent their requests.
        assert_eq!(txn.get(key("z"), Wait::Block, deadline).now_or_never(), None);
        let request = GetManyRequest { keys: vec![key("y"), key("z")], lock: None, bytes_max: 1 << 20 };
        assert_eq!(txn.get_many(request, Wait::Block, deadline).now_or_never(), None);
        txn.rollback_to(before)?;
        txn.commit(deadline).await?;
        other.rollback().await;
        Ok(())
    });
    assert_eq!(done, Ok(()));
    assert_eq!(cluster.get(1, &key("a"), LONG).unwrap().result, Ok(Some("1".to_owned())));
}
