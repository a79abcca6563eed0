//! Deleted keys are collected in the simulated cluster. `range/tests/gc_scans.rs` covers the details.

use crate::coordination::harness::{GATEWAY, SECOND, Scenario, key};

#[test]
fn deleted_keys_are_collected_after_a_crash_and_a_merge() {
    let sim = &mut Scenario::with_short_gc_ttl();
    // Only the right range has garbage, so the merge must carry its estimate.
    let names: Vec<_> = (0..10).map(|n| format!("x{n}")).collect();
    sim.write(&names, "value");
    for name in &names {
        sim.delete(GATEWAY, &key(name), SECOND).unwrap().result.unwrap();
    }
    assert!(sim.merge(&key("m")));
    sim.eventually(|sim| sim.leader(&key("x")).is_some());
    sim.crash_leader(&key("x"), SECOND);
    sim.eventually(|sim| sim.replicas(&key("x")).iter().any(|replica| replica.leads && replica.size_bytes == Some(0)));
    sim.eventually(|sim| sim.count("flotilla_gc_versions_swept_total") >= 2 * names.len() as u64);
}
