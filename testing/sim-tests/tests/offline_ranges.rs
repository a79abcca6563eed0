//! The router's requests to ranges that a restore job takes offline.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, TxnConfig};
use flotilla_sim::Cluster;
use flotilla_types::{Key, KeySpan, RestorePhase, RestoreState, keys};

const JOB: u64 = 7;
const LONG: Duration = Duration::from_secs(30);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn span(start: &str) -> KeySpan {
    KeySpan { start: key(start), end: key("y") }
}

/// Changes the phase of the range that contains `from`, through gateway 2. Returns the range's end key.
fn set_phase(cluster: &mut Cluster, from: &'static str, phase: RestorePhase) -> Key {
    let done = cluster.call(2, LONG, move |router, deadline| async move {
        router.set_restore_state(&span("b"), &key(from), RestoreState::new(JOB, phase), deadline).await
    });
    done.unwrap().result.unwrap()
}

#[test]
fn each_request_ends_with_its_range_although_the_cached_descriptor_is_stale() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    assert!(cluster.split(&key("b")) && cluster.split(&key("y")));
    for gateway in [2, 3] {
        assert_eq!(cluster.get(gateway, &key("c"), LONG).unwrap().result, Ok(None));
    }
    assert!(cluster.split(&key("m")));
    assert_eq!(["b", "m"].map(|from| set_phase(&mut cluster, from, RestorePhase::Loading)), ["m", "y"].map(key));

    let loaded = cluster.call(3, LONG, |router, deadline| async move {
        let rows = ["c", "d", "n"].map(|name| (key(name), Some(Bytes::from_static(b"restored"))));
        assert_eq!(router.restore_rows(JOB, 0, &rows, deadline).await?, 2);
        assert_eq!(router.first_offline_row(JOB, &span("e"), deadline).await?.resume, Some(key("m")));
        assert_eq!(router.first_offline_row(JOB, &span("m"), deadline).await?.resume, None);
        router.restore_rows(JOB, 0, &rows[2..], deadline).await
    });
    assert_eq!(loaded.unwrap().result, Ok(1));
    let rejected = cluster.put(1, &key("n"), "client", LONG).unwrap().result;
    assert!(matches!(rejected, Err(KvError::Offline { job: JOB, .. })), "{rejected:?}");

    for (from, next, row) in [("b", Some(key("m")), "c"), ("m", None, "n")] {
        set_phase(&mut cluster, from, RestorePhase::Clearing);
        let cleared = cluster.call(3, LONG, move |router, deadline| async move {
            router.clear_offline(JOB, &span(from), deadline).await
        });
        assert_eq!(cleared.unwrap().result, Ok(next));
        set_phase(&mut cluster, from, RestorePhase::Ended);
        assert_eq!(cluster.get(1, &key(row), LONG).unwrap().result, Ok(None));
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}
