//! Reads at the holders of read leases, from the policy to the router and the transaction coordinator.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, ScanRequest, TxnOptions};
use flotilla_placement::{FailureDomain, Home, Policy};
use flotilla_sim::Cluster;
use flotilla_system::policies::derived;
use flotilla_types::{
    Command, ConditionalOp, ConditionalTxn, Isolation, Key, KeySpan, StoreId, Strength, TxnOp, Wait, keys,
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
