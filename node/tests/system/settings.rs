use std::time::Duration;

use flotilla_client::{Reason, TxnOptions};
use flotilla_system::settings::{self, Assignment};
use futures::future::try_join_all;

use super::{deadline, flotilla, join, soon, stop, system_of};
use crate::test_node::{single_node_client, start, start_initialized};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_validated_and_reach_every_node() {
    let first = start(|_| {}).await;
    let (code, error) = flotilla(&first.node, "init --set range.max_size=1MiB --set gc.tll=5h").await;
    assert_eq!((code, error.as_str()), (2, "error: unknown setting 'gc.tll': did you mean 'gc.ttl'?\n"));
    assert!(!first.node.is_initialized());
    assert_eq!(flotilla(&first.node, "init --set range.max_size=1MiB").await.0, 0);
    let one = system_of(&first.node).await;
    assert_eq!(one.settings().borrow().unwrap().range().range_max_bytes, 1 << 20, "the first read has the value");

    let second = join(&first).await;
    let two = system_of(&second.node).await;
    for _ in 0..2 {
        assert_eq!(flotilla(&second.node, "settings set gc.ttl 1500m").await, (0, "set gc.ttl to 25h\n".to_owned()));
    }
    let ttl = Duration::from_secs(25 * 3600);
    assert_eq!(two.settings().borrow().unwrap().gc_ttl, ttl, "the node that made the change applies it at once");
    soon("the other node to follow", one.wait_for_settings(|settings| settings.gc_ttl == ttl)).await;

    let client = single_node_client(&first.node).await;
    assert_eq!(client.set_setting("gc.ttl", "1s").await.unwrap_err().reason(), Some(Reason::Invalid));
    assert_eq!(flotilla(&first.node, "settings get gc.ttl").await, (0, "25h\n".to_owned()));
    assert!(!client.reset_setting("gc.ttl").await.unwrap().overridden);
    let history = client.settings_history(None).await.unwrap();
    let history: Vec<_> =
        history.iter().map(|one| (&*one.name, &*one.old_value, &*one.new_value, one.node_id)).collect();
    assert_eq!(
        history,
        [("range.max_size", "256MiB", "1MiB", 1), ("gc.ttl", "4h", "25h", 2), ("gc.ttl", "25h", "4h", 1)]
    );
    stop([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_form_one_bounded_history() {
    let server = start_initialized(|_| {}).await;
    let system = &system_of(&server.node).await;
    let change = |writer: u32| async move {
        let assign = |n: u32| Assignment::set("range.load_split_threshold", &(writer * 30 + n).to_string()).unwrap();
        let assignments: Vec<_> = (0..30).map(assign).collect();
        settings::set(&system.router, &system.events, &assignments, deadline(system)).await
    };
    let written = try_join_all((0..8).map(change)).await.unwrap();
    assert_eq!(written.iter().map(|overrides| overrides.version).max(), Some(240));
    let history = settings::history(&system.router, deadline(system)).await.unwrap();
    assert_eq!(history.len(), 200);
    assert!(history.windows(2).all(|pair| pair[0].new == pair[1].old), "{history:?}");
    stop([server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_age_cap_applies_to_open_transactions() {
    let server = start_initialized(|_| {}).await;
    let (system, client) = (system_of(&server.node).await, single_node_client(&server.node).await);
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.get("a").await.unwrap();
    // The shortest GC TTL gives a cap of two minutes, which is too long to wait for.
    system.router.cap_txn_age(Duration::ZERO);
    assert_eq!(txn.get("b").await.unwrap_err().reason(), Some(Reason::TxnTooOld));
    drop(txn);
    stop([server]).await;
}
