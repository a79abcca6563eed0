//! Cluster tests of partial rollbacks: savepoints, and failed steps that must leave no effect.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Key, KeySpan, Strength, Wait, keys};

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
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig { locks_max: 1, ..TxnConfig::default() });
    let done = run(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        let before = txn.savepoint()?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        let rejected = txn.write(key("b"), value("1"), Wait::Block, deadline).await;
        assert!(matches!(rejected, Err(KvError::TxnTooLarge { .. })), "{rejected:?}");
        assert!(matches!(txn.savepoint(), Err(KvError::TxnFailed)));
        txn.rollback_to(before)?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done, Ok(()));
    assert_eq!(cluster.get(1, &key("b"), LONG).unwrap().result, Ok(None));
}
