//! Reads at the holders of read leases, from the policy to the router and the transaction coordinator.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, ScanRequest, TxnOptions};
use flotilla_placement::{FailureDomain, Home, Policy};
use flotilla_sim::Cluster;
use flotilla_system::policies::derived;
use flotilla_types::{
    Command, ConditionalOp, ConditionalTxn, Isolation, Key, KeySpan, RangeRequest, StoreId, Strength, Timestamp, TxnOp,
    Wait, keys,
};

const ONE_WAY: Duration = Duration::from_millis(30);
const TIMEOUT: Duration = Duration::from_secs(20);
/// A node in the region `eu`.
const GATEWAY: u64 = 2;

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn home(region: &str, is_global: bool) -> Policy {
    let (region, regions) = (region.to_owned(), ["us", "eu", "asia"].map(str::to_owned).to_vec());
    Home { region, regions, survive: Some(FailureDomain::Datacenter), is_global, is_confined: false }.policy()
}

/// Runs `call` at the gateway. Returns its result, and whether it took less than a trip across the WAN.
fn run<T: Send + 'static, F>(cluster: &mut Cluster, call: impl FnOnce(Router, Duration) -> F) -> (T, bool)
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    let began = cluster.now();
    let result = cluster.call(GATEWAY, TIMEOUT, call).unwrap().result.unwrap();
    (result, cluster.now() - began < ONE_WAY)
}

fn set(cluster: &mut Cluster, owners: Vec<derived::OwnerSpans>) {
    run(cluster, |router, deadline| async move { Ok(derived::set(&router, &owners, deadline).await) }).0.unwrap();
}

/// Returns nine nodes in three regions. The keys under `g/` are global and led in `us`, and those under `h/` are homed
/// in `eu`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::over_regions(1, 9, ONE_WAY, &[]);
    let spans = vec![(KeySpan::prefix(key("g/")), home("us", true)), (KeySpan::prefix(key("h/")), home("eu", false))];
    set(&mut cluster, vec![(1, spans)]);
    for name in ["g/1", "g/2"] {
        cluster.put(1, &key(name), "old", TIMEOUT).unwrap().result.unwrap();
    }
    for _ in 0..120 {
        cluster.run_for(Duration::from_secs(2));
        let Some((status, snapshot)) = cluster.placement() else { continue };
        let global = snapshot.ranges.iter().find(|range| range.descriptor.span.start == key("g/"));
        if status.settled && global.is_some_and(|range| range.holders.len() == 3) {
            cluster.run_for(Duration::from_secs(3));
            return cluster;
        }
    }
    panic!("the driver has not settled: {:?}", cluster.placement().map(|(status, _)| status));
}

#[test]
fn reads_stay_in_the_region_unless_the_transaction_has_locks_in_the_range() {
    let cluster = &mut cluster();
    let get = |key: Key| move |router: Router, deadline| async move { Ok(router.get(key, deadline).await?.row) };
    // The first read also corrects the descriptors that the gateway has cached from before the splits.
    run(cluster, get(key("g/1")));
    cluster.put(1, &key("g/1"), "new", TIMEOUT).unwrap().result.unwrap();
    let (row, _) = run(cluster, get(key("g/1")));
    assert_eq!(row.unwrap().value, "new");
    cluster.run_for(Duration::from_secs(30));

    for key in [key("g/1"), keys::registry(), keys::SQL_CATALOG, keys::META2] {
        run(cluster, get(key.clone()));
        assert!(run(cluster, get(key.clone())).1, "the read of {key} has left the region");
    }
    let (rows, is_local) = run(cluster, |router, deadline| async move {
        let span = KeySpan::prefix(key("g/"));
        let scan = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        let gets = ["g/1", "g/2"].map(|name| ConditionalOp::Get(key(name))).to_vec();
        let one_shot = ConditionalTxn { success: gets, ..ConditionalTxn::default() };
        let scanned = router.scan(scan, deadline).await?.rows.len();
        Ok([scanned, router.transact(router.request_id()?, &one_shot, deadline).await?.rows.iter().flatten().count()])
    });
    assert_eq!((rows, is_local), ([2, 2], true));

    // A transaction that writes at home reads and refreshes the global key at the holder.
    let write_at_home = |router: Router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get_and_lock(key("h/1"), Strength::Exclusive, Wait::Block, deadline).await?;
        txn.get(key("g/1"), Wait::Block, deadline).await?;
        txn.forward_to(router.clock().now()?, deadline).await?;
        txn.write(key("h/1"), Some(Bytes::new()), Wait::Block, deadline).await?;
        txn.commit(deadline).await
    };
    run(cluster, write_at_home);
    assert!(run(cluster, write_at_home).1);

    // A READ COMMITTED statement polls no distant clocks. The probes of a poll are addressed to range 0.
    cluster.take_wan_requests();
    run(cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
        for _ in 0..2 {
            txn.begin_statement()?;
            txn.get(key("g/1"), Wait::Block, deadline).await?;
            router.clock().sleep(ONE_WAY).await;
        }
        txn.commit(deadline).await
    });
    let sent = cluster.take_wan_requests();
    assert!(!sent.iter().any(|(from, request)| *from == StoreId(GATEWAY) && request.range.0 == 0), "{sent:?}");

    run(cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get_and_lock(key("g/1"), Strength::Shared, Wait::Block, deadline).await?;
        txn.get(key("g/2"), Wait::Block, deadline).await?;
        txn.commit(deadline).await
    });
    let is_plain_get = |command: &Command| matches!(command, Command::Txn { op: TxnOp::Get { lock: None, .. }, .. });
    let mut sent = cluster.take_wan_requests();
    sent.retain(|(from, request)| *from == StoreId(GATEWAY) && is_plain_get(&request.command));
    assert!(matches!(&sent[..], [(_, request)] if !request.command.suits_read_lease()), "{sent:?}");
    assert_eq!(cluster.failures(), [""; 0]);
}

/// A scan outside a transaction, and one at each isolation level.
const READERS: [Option<Isolation>; 4] =
    [None, Some(Isolation::Serializable), Some(Isolation::Snapshot), Some(Isolation::ReadCommitted)];
const ROWS: [&str; 3] = ["1", "2", "9"];

/// Writes `value` to `keys`, of which the first is the anchor. Commits at the present, above the intents.
async fn write_all(router: &Router, keys: &[Key], value: u8, deadline: Duration) -> Result<Timestamp, KvError> {
    let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
    for key in keys {
        txn.write(key.clone(), Some(Bytes::from(vec![value])), Wait::Block, deadline).await?;
    }
    txn.forward_to(router.clock().now()?, deadline).await?;
    Ok(txn.commit(deadline).await?.at)
}

/// Returns the first byte of each row under `prefix`, reading one row per chunk. Overwrites `overwritten` with zeros
/// after the first chunk.
async fn scan_in_chunks(
    router: Router,
    isolation: Option<Isolation>,
    prefix: &str,
    overwritten: Vec<Key>,
    deadline: Duration,
) -> Result<Vec<u8>, KvError> {
    let mut txn =
        isolation.map(|isolation| router.begin(TxnOptions { isolation, ..TxnOptions::default() })).transpose()?;
    let (mut span, mut at, mut values) = (KeySpan::prefix(key(prefix)), None, Vec::new());
    loop {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1, at };
        let chunk = match &mut txn {
            Some(txn) => txn.scan(ScanRequest { at: None, ..request }, Wait::Block, deadline).await?,
            None => router.scan(request, deadline).await?,
        };
        if at.replace(chunk.timestamp).is_none() && !overwritten.is_empty() {
            write_all(&router, &overwritten, 0, deadline).await?;
        }
        values.extend(chunk.rows.iter().map(|row| row.value[0]));
        let Some(resume) = chunk.resume else { return Ok(values) };
        span.start = resume;
    }
}

/// Checks that no kind of scan of the global keys or of those at home leaves the region, or sees a later write.
fn check_local_scans(cluster: &mut Cluster) {
    let rows = |prefix: &str| ROWS.map(|row| key(&format!("{prefix}{row}"))).to_vec();
    let all = [rows("h/"), rows("g/")].concat();
    for (isolation, value) in READERS.into_iter().zip(1..) {
        let all = all.clone();
        run(cluster, |router, deadline| async move { write_all(&router, &all, value, deadline).await });
        cluster.run_for(Duration::from_secs(1));
        cluster.take_wan_requests();
        for (prefix, overwritten) in [("g/", Vec::new()), ("h/", rows("h/"))] {
            let scan = |router, deadline| scan_in_chunks(router, isolation, prefix, overwritten, deadline);
            assert_eq!(run(cluster, scan), (vec![value; 3], true), "{prefix} at {isolation:?}");
        }
        let is_for_scan = |request: &RangeRequest| {
            request.range.0 == 0 || request.command.span().is_some_and(|span| span.overlaps(&keys::user_span()))
        };
        let mut sent = cluster.take_wan_requests();
        sent.retain(|(from, request)| *from == StoreId(GATEWAY) && is_for_scan(request));
        assert!(sent.is_empty(), "{isolation:?}: {sent:?}");
    }
}

#[test]
fn scans_of_several_chunks_stay_in_the_region_and_see_commits_from_a_faster_clock() {
    let cluster = &mut cluster();
    assert!(cluster.split(&key("g/5")) && cluster.split(&key("h/5")));
    cluster.run_for(Duration::from_secs(3));
    for prefix in ["g/", "h/"] {
        run(cluster, |router, deadline| scan_in_chunks(router, None, prefix, Vec::new(), deadline));
    }
    check_local_scans(cluster);

    // The gateway keeps the descriptors from before these changes.
    assert!(cluster.merge(&key("h/5")) && cluster.split(&key("h/2")));
    let scan = |router, deadline| scan_in_chunks(router, Some(Isolation::Snapshot), "h/", vec![key("h/9")], deadline);
    assert_eq!(run(cluster, scan).0, [0; 3]);

    // The commit is acknowledged in `eu`, while its intent is unresolved, and before any other region knows of its
    // timestamp. The reader's first chunk is in another range. Node 1 is near the leader, and node 3 near a holder.
    cluster.step_clock(GATEWAY, 100);
    let (mut value, mut were_ahead) = (10, 0);
    for (reader, isolation) in [1, 3].into_iter().flat_map(|reader| READERS.map(|isolation| (reader, isolation))) {
        value += 1;
        let write = |router: Router, deadline| async move {
            write_all(&router, &[key("h/1"), key("g/9")], value, deadline).await
        };
        let (committed_at, _) = run(cluster, write);
        were_ahead += usize::from(cluster.router(reader).unwrap().clock().now().unwrap() < committed_at);
        let scan = |router, deadline| scan_in_chunks(router, isolation, "g/", Vec::new(), deadline);
        let values = cluster.call(reader, TIMEOUT, scan).unwrap().result.unwrap();
        assert_eq!(values, [4, 4, value], "node {reader} at {isolation:?}");
        cluster.run_for(Duration::from_secs(1));
    }
    assert!(were_ahead > READERS.len(), "the clocks were not skewed enough to test anything");
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn derived_policies_are_not_limited_by_the_size_of_a_record() {
    let cluster = &mut Cluster::new(1, 3);
    let (tables, policies) = (400_u16, ["us", "eu", "asia"].map(|region| home(region, false)));
    let start = |table: u16, part: u8| keys::user(&[&table.to_be_bytes()[..], &[part]].concat());
    let spans =
        |table| (0..12).map(|n| (KeySpan::prefix(start(table, n)), policies[usize::from(n % 3)].clone())).collect();
    set(cluster, (0..tables).map(|table| (table.into(), spans(table))).collect());
    let refreshed = |cluster: &mut Cluster, known: derived::Snapshot| {
        run(cluster, |router, deadline| async move { Ok(known.refreshed(&router, deadline).await) }).0.unwrap()
    };
    let first = refreshed(cluster, derived::Snapshot::default());
    assert_eq!((first.policies.spans().count(), first.policies.policies().len()), (4800, 3));
    assert_eq!(first.policies.at(&start(399, 4)), Some(&policies[1]));

    set(cluster, vec![(7, spans(7))]);
    let same = refreshed(cluster, first.clone());
    assert!(std::sync::Arc::ptr_eq(&same.policies, &first.policies), "a repeated change caused a full read");
    set(cluster, vec![(7, Vec::new())]);
    assert_eq!(refreshed(cluster, same).policies.spans().count(), 4788);
}
