//! The clock readings and background tasks of short requests, and the cases in which they must not be saved.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use flotilla_kv::{Clock, GetManyRequest, KvError, Router, RouterConfig, Tasks, Txn, TxnOptions};
use flotilla_types::{ClockError, Isolation, Row, Timestamp, Wait, keys};
use futures::future::BoxFuture;

use crate::world::{MAX_OFFSET, World};

/// Counts the readings of the world's clocks, and allows no background task.
struct Counted(World, AtomicU32);

impl Counted {
    fn read(&self) -> &World {
        self.1.fetch_add(1, Ordering::Relaxed);
        &self.0
    }
}

impl Clock for Counted {
    fn now(&self) -> Result<Timestamp, ClockError> {
        self.read().now()
    }

    fn physical(&self) -> Timestamp {
        self.read().physical()
    }

    fn mono(&self) -> Duration {
        self.read().mono()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        self.read().sleep(time)
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep_until(at)
    }

    fn max_offset(&self) -> Duration {
        MAX_OFFSET
    }
}

impl Tasks for Counted {
    fn spawn(&self, _: BoxFuture<'static, ()>) {
        panic!("a point read needs neither a clock poll nor heartbeats")
    }
}

fn read_committed() -> TxnOptions {
    TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() }
}

fn get(world: &World, txn: &mut Txn) -> Result<Vec<Option<Row>>, KvError> {
    let request = GetManyRequest { keys: vec![keys::user(b"k")], lock: None, bytes_max: 1024 };
    world.run(txn.get_many(request, Wait::Block, world.deadline(30)))
}

#[test]
fn a_point_read_reads_few_clocks_and_starts_no_task() {
    let world = World::new(1);
    let counted = Arc::new(Counted(world.clone(), AtomicU32::new(0)));
    let router = Router::new(Arc::new(world.clone()), counted.clone(), counted.clone(), RouterConfig::default());
    // The first get fills the range cache.
    let [_, per_get] = [(); 2].map(|()| {
        world.run(router.get(keys::user(b"k"), world.deadline(30))).unwrap();
        counted.1.swap(0, Ordering::Relaxed)
    });
    let per_transaction = [read_committed(), TxnOptions::default()].map(|options| {
        let mut txn = router.begin(options).unwrap();
        txn.begin_statement().unwrap();
        get(&world, &mut txn).unwrap();
        world.run(txn.commit(world.deadline(30))).unwrap();
        counted.1.swap(0, Ordering::Relaxed)
    });
    assert_eq!((per_get, per_transaction), (2, [5, 5]));
}

#[test]
fn each_snapshot_and_each_check_of_the_age_has_a_new_reading() {
    let world = World::new(1);
    let router = world.router();
    let mut txn = router.begin(read_committed()).unwrap();
    for _ in 0..2 {
        let arrival = world.now().unwrap();
        txn.begin_statement().unwrap();
        assert!(txn.read_timestamp() > Some(arrival));
    }
    router.cap_txn_age(Duration::from_secs(1));
    world.run(world.sleep(Duration::from_secs(2)));
    assert!(matches!(get(&world, &mut txn), Err(KvError::TxnTooOld { .. })));
}

#[test]
fn a_read_only_commit_waits_if_it_is_strict_or_in_the_future() {
    for strict in [false, true] {
        let world = World::new(1);
        let future = world.physical().plus(MAX_OFFSET);
        let options = TxnOptions { strict, causality_token: (!strict).then_some(future), ..TxnOptions::default() };
        let mut txn = world.router().begin(options).unwrap();
        txn.begin_statement().unwrap();
        world.run(txn.commit(world.deadline(30))).unwrap();
        assert!(world.physical() >= future, "strict: {strict}");
    }
}
