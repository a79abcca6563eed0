//! The scenarios of best-effort locks (docs/design/transactions.md, "Best-effort locks").
//!
//! Two transactions insert one unique key in different regions, and at most one may commit. One of their requests is
//! delayed, and meanwhile transfers of the leadership drop the unreplicated locks, as crashes would.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, TxnOptions};
use flotilla_sql_lite::{ConnectOptions, SqlError, data_span};
use flotilla_types::{Command, Isolation, Key, LockIf, Strength, Wait};

use super::{TIMEOUT, call, key, millis, require};
use crate::cluster::{Cluster, Pending};
use crate::setup::Setup;
use crate::sql::Recorder;

/// The gateway whose request is delayed, and that of the other transaction.
const SLOW: u64 = 1;
const FAST: u64 = 2;
const DELAY: Duration = millis(1000);
/// The time in which the slow transaction gets as far as it can without that request.
const HEAD_START: Duration = millis(200);
const SQL_TIMEOUT: Duration = Duration::from_secs(120);

const SCHEMA: [&str; 3] = [
    "ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'region'",
    "CREATE TABLE t (k int PRIMARY KEY, region text NOT NULL) WITH (region_column = 'region')",
    "SELECT oid, relfilenode FROM pg_class WHERE relname = 't'",
];
const READ_COMMITTED: &str = "SET default_transaction_isolation = 'read committed'";

type Rows = Result<Vec<Vec<String>>, SqlError>;

pub(super) fn setup() -> Setup {
    let wan = Some(Duration::from_micros(200));
    Setup { wan, has_regions: true, hands_over_locks: false, ..Setup::without_driver(3) }
}

/// Returns the smallest cluster in which a database can have three regions.
pub(super) fn sql_setup() -> Setup {
    Setup { stores: 6, settings: Some(Vec::new()), ..setup() }
}

/// Delays the lock of an insert on its own key, until another insert has committed. Without B1, the first insert has
/// examined the other regions by then, and does not do so again.
pub(super) fn late_own_lock(cluster: &mut Cluster) -> Result<(), String> {
    let ids = run_sql(cluster, SLOW, &SCHEMA)?.concat();
    let ids: Vec<u32> = ids.iter().filter_map(|id| id.parse().ok()).collect();
    let start_of =
        |region: &str| Key::new([data_span(&ids).start.as_bytes(), b"\x02", region.as_bytes(), b"\0"].concat());
    let home = start_of("us");
    cluster.delay_requests(DELAY, move |from, command| {
        matches!(command, Command::Txn { header, op }
            if from.0 == SLOW && header.locking.condition == LockIf::Absent && op.span().start >= home)
    });
    let slow = start_sql(cluster, SLOW, &[READ_COMMITTED, "INSERT INTO t VALUES (1, 'us')"])?;
    cluster.run_for(HEAD_START);
    // The placement driver may be moving these ranges. A seed in which that prevents a transfer shows nothing.
    for region in ["eu", "asia"] {
        lose_locks(cluster, &start_of(region));
    }
    let fast = start_sql(cluster, FAST, &[READ_COMMITTED, "INSERT INTO t VALUES (1, 'eu')"])?;
    let fast = cluster.wait(&fast, SQL_TIMEOUT);
    cluster.world.slow_requests = None;
    let slow = cluster.wait(&slow, SQL_TIMEOUT);
    match run_sql(cluster, FAST, &["SELECT region FROM t"])?.concat().as_slice() {
        [] => Err(format!("neither insert has committed: {slow:?}, {fast:?}")),
        [_] => Ok(()),
        regions => Err(format!("duplicate key: the primary key 1 is in the regions {regions:?}")),
    }
}

/// Delays the write of a SERIALIZABLE transaction that has refreshed its reads, until a SNAPSHOT transaction has
/// committed. Without B2, the older snapshot of that one leaves room for the write.
pub(super) fn late_write(cluster: &mut Cluster) -> Result<(), String> {
    const FAST_KEY: &str = "a";
    const SLOW_KEY: &str = "x";
    let exclusive = |names: &[&str]| {
        let keys = names.iter().copied().map(key).collect();
        GetManyRequest { keys, lock: Some(Strength::Exclusive), bytes_max: 1 << 10 }
    };
    require(cluster.split(&key("m")), "split the range")?;
    cluster.run_for(Duration::from_secs(1));
    let mut fast = call(cluster, FAST, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::Snapshot, ..TxnOptions::default() })?;
        txn.get(key("b"), Wait::Block, deadline).await?;
        Ok(txn)
    })?;
    let mut slow = call(cluster, SLOW, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.lock_absent(exclusive(&[FAST_KEY, SLOW_KEY]), Wait::Block, deadline).await?;
        txn.write(key(SLOW_KEY), Some(Bytes::new()), Wait::Block, deadline).await?;
        Ok(txn)
    })?;
    require(lose_locks(cluster, &key(SLOW_KEY)), "transfer the right range")?;
    // This intent moves the commit above the start of the new lease, which would otherwise push the write.
    let slow = call(cluster, SLOW, |_, deadline| async move {
        slow.write(key("y"), Some(Bytes::new()), Wait::Error, deadline).await?;
        Ok(slow)
    })?;
    cluster.delay_requests(DELAY, |from, command| {
        matches!(command, Command::Txn { op, .. } if from.0 == SLOW && op.locks() && op.span().contains(&key(SLOW_KEY)))
    });
    let slow = cluster.start(SLOW, TIMEOUT, |_, deadline| slow.commit(deadline)).ok_or("the gateway is down")?;
    cluster.run_for(HEAD_START);
    require(lose_locks(cluster, &key(FAST_KEY)), "transfer the left range")?;
    call(cluster, FAST, |_, deadline| async move {
        let own = fast.lock_absent(exclusive(&[FAST_KEY]), Wait::Block, deadline).await?;
        let other = fast.lock_absent_best_effort(exclusive(&[SLOW_KEY]), Wait::Block, deadline).await?;
        if own.iter().chain(&other).all(Option::is_none) {
            fast.write(key(FAST_KEY), Some(Bytes::new()), Wait::Block, deadline).await?;
        }
        fast.commit(deadline).await
    })?;
    require(!slow.is_complete(), "commit before the delayed write has arrived")?;
    cluster.world.slow_requests = None;
    match cluster.wait(&slow, TIMEOUT).ok_or("the commit did not end")?.result {
        Ok(committed) => Err(format!("duplicate key: both inserts have committed, the slow one at {}", committed.at)),
        Err(_) => Ok(()),
    }
}

/// Transfers the leadership of the range of `key` to another voter. Returns whether that has succeeded.
fn lose_locks(cluster: &mut Cluster, key: &Key) -> bool {
    let Some(status) = cluster.replicas(key).into_iter().find(|status| status.leads) else { return false };
    let mut others = status.descriptor.voters_incoming().filter(|voter| Some(voter.store) != status.leader);
    others.any(|voter| cluster.transfer(key, voter.store.0))
}

/// Starts a session on `node` that runs `statements`, and returns the rows of the last one.
fn start_sql(cluster: &mut Cluster, node: u64, statements: &[&'static str]) -> Result<Pending<Rows>, String> {
    let (user, database) = ("root".to_owned(), "flotilla".to_owned());
    let options = ConnectOptions { user, database, process_id: node as i32, ..ConnectOptions::default() };
    let (engine, statements) = (cluster.sql(node).ok_or("the node is down")?, statements.to_vec());
    let session = async move {
        let (mut session, mut rows) = (engine.connect(options).await?, Vec::new());
        for text in statements {
            let mut client = Recorder::default();
            session.simple_query(text, &mut client).await?;
            rows = client.rows();
        }
        Rows::Ok(rows)
    };
    cluster.start(node, SQL_TIMEOUT, |_, _| async { Ok(session.await) }).ok_or_else(|| "the node is down".to_owned())
}

fn run_sql(cluster: &mut Cluster, node: u64, statements: &[&'static str]) -> Result<Vec<Vec<String>>, String> {
    let pending = start_sql(cluster, node, statements)?;
    let done = cluster.wait(&pending, SQL_TIMEOUT).and_then(|done| done.result.ok());
    let rows = done.ok_or_else(|| format!("{statements:?} did not end"))?;
    rows.map_err(|error| format!("{statements:?} failed: {error}"))
}
