//! Loading and clearing spans without transactions (docs/design/sql.md, "Bulk operations").

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::gc::GcConfig;
use flotilla_types::SkipReason::{Locked, OtherValue, SameValue, Superseded};
use flotilla_types::{BulkOp, BulkReply, Command, KeySpan, RangeError, Reply, SkipReason, Timestamp, Write};

use crate::world::txns::{exec, meta, now, try_exec, txn, write};
use crate::world::{World, put, text, user};

fn load(keys: &[&str], as_of: Timestamp) -> Command {
    let rows = keys.iter().map(|key| (user(key), Bytes::from_static(b"new"))).collect();
    Command::Bulk(BulkOp::Load { rows, as_of })
}

fn skipped(reply: Reply) -> Vec<(u32, SkipReason)> {
    let Reply::Bulk(BulkReply::Loaded { skipped, .. }) = reply else { panic!("{reply:?}") };
    skipped
}

#[test]
fn a_load_overwrites_nothing_and_its_repetition_has_the_same_result() {
    let mut world = World::new();
    world.write(1, put("a", "new")).unwrap();
    world.write(2, put("b", "old")).unwrap();
    world.run_for(Duration::from_millis(100));
    let as_of = now(&world);
    world.run_for(Duration::from_millis(100));
    world.write(3, Write::Delete { key: user("c") }).unwrap();
    let (writer, at) = (meta(&world, 4, "d"), now(&world));
    exec(&mut world, txn(&writer, at, 1, write("d", "locked")));
    let command = load(&["a", "b", "c", "d", "e"], as_of);
    for _ in 0..2 {
        let expected = [(0, SameValue), (1, OtherValue), (2, Superseded), (3, Locked)];
        assert_eq!(skipped(exec(&mut world, command.clone())), expected);
    }
    let values = ["b", "c", "e"].map(|key| text(world.get(key)));
    assert_eq!(values, [Some("old".to_owned()), None, Some("new".to_owned())]);
    let unsorted = try_exec(&mut world, load(&["f", "h", "g", "i"], as_of));
    assert!(matches!(unsorted, Err(RangeError::Invalid { .. })), "{unsorted:?}");
}

#[test]
fn a_span_is_cleared_after_the_gc_ttl_and_a_late_load_is_then_rejected() {
    let (ttl, interval) = (Duration::from_secs(10), Duration::from_secs(2));
    let mut world = World::with_gc(GcConfig { ttl, interval, min_garbage_bytes: u64::MAX, min_tombstones: u64::MAX });
    world.write(1, put("z", "kept")).unwrap();
    let batch = load(&["a", "b"], now(&world));
    exec(&mut world, batch.clone());
    world.run_for(Duration::from_secs(1));
    let (span, unused_since) = (KeySpan { start: user("a"), end: user("c") }, now(&world));
    let clear = Command::Bulk(BulkOp::Clear { span, unused_since });
    let due = unused_since.plus(ttl);
    while exec(&mut world, clear.clone()) != Reply::Bulk(BulkReply::Cleared) {
        assert!(now(&world) < due.plus(ttl), "the span is not cleared");
        assert!(world.get("a").is_some());
        world.run_for(Duration::from_secs(1));
    }
    assert!(now(&world) >= due, "the span was cleared before the GC TTL had passed");
    let late = try_exec(&mut world, batch);
    assert!(matches!(late, Err(RangeError::BelowGcThreshold { .. })), "{late:?}");
    assert_eq!(["a", "b", "z"].map(|key| world.get(key).is_some()), [false, false, true]);
}
