//! Tests of protected timestamps (docs/design/durability.md, "Protected timestamps").

use std::time::Duration;

use flotilla_kv::{KvError, ProtectRequest, Router};
use flotilla_types::{KeySpan, Protection, Protections, RequestId, Timestamp, keys};

use crate::world::{Faults, World};

const HOUR: Duration = Duration::from_secs(3600);

fn span(from: &str, to: &str) -> KeySpan {
    KeySpan { start: keys::user(from.as_bytes()), end: keys::user(to.as_bytes()) }
}

fn request(router: &Router) -> ProtectRequest {
    let id = router.request_id().unwrap();
    ProtectRequest { id, spans: vec![span("b", "x")], timestamp: None, lifetime: HOUR, owner: "a test".to_owned() }
}

/// Returns whether acknowledgements at a sufficiently recent timestamp cover the protection's whole span.
fn is_acknowledged(world: &World, protection: &Protection) -> bool {
    let state = world.state();
    let mut rest = protection.spans[0].start.clone();
    while rest < protection.spans[0].end {
        let holds = |(span, timestamp, as_of): &&(KeySpan, Timestamp, Timestamp)| {
            span.contains(&rest) && *timestamp == protection.timestamp && *as_of > protection.timestamp
        };
        let Some((span, ..)) = state.protection_acks.iter().find(holds) else { return false };
        rest = span.end.clone();
    }
    true
}

#[test]
fn protection_is_acknowledged_by_every_range() {
    let world = World::new(1);
    let router = world.router();
    for split_key in ["c", "g", "m"] {
        world.state().split(&keys::user(split_key.as_bytes()));
    }
    let wanted = request(&router);
    let before = world.state().hlc();
    let protection = world.run(router.protect(wanted.clone(), world.deadline(10))).unwrap();
    assert!(protection.timestamp > before, "the timestamp covers all earlier writes");
    assert_eq!(world.state().protection_acks.len(), 4);
    assert!(is_acknowledged(&world, &protection));
    let listed = world.run(router.protections(world.deadline(10))).unwrap();
    assert_eq!(listed.list, std::slice::from_ref(&protection));
    // A retry with the same id returns the same protection.
    assert_eq!(world.run(router.protect(wanted.clone(), world.deadline(10))), Ok(protection.clone()));
    let other = ProtectRequest { spans: vec![span("a", "b")], ..wanted };
    assert!(matches!(world.run(router.protect(other, world.deadline(10))), Err(KvError::Invalid { .. })));

    let renewed = world.run(router.renew_protection(protection.id, HOUR * 2, world.deadline(10))).unwrap();
    assert!(renewed.expires > protection.expires.plus(HOUR / 2));
    assert_eq!((renewed.timestamp, world.state().protection_acks.len()), (protection.timestamp, 12));
    assert_eq!(world.run(router.unprotect(protection.id, world.deadline(10))), Ok(true));
    assert_eq!(world.run(router.unprotect(protection.id, world.deadline(10))), Ok(false));
    let gone = world.run(router.renew_protection(protection.id, HOUR, world.deadline(10)));
    assert_eq!(gone, Err(KvError::NoSuchProtection { id: protection.id }));
}

#[test]
fn protection_below_the_gc_threshold_fails_and_is_released() {
    let world = World::new(2);
    let router = world.router();
    let now = world.state().hlc();
    world.state().threshold = now;
    let wanted = ProtectRequest { timestamp: Some(Timestamp::from_wall(1)), ..request(&router) };
    let rejected = world.run(router.protect(wanted, world.deadline(10)));
    assert!(matches!(rejected, Err(KvError::BelowGcThreshold { .. })), "{rejected:?}");
    assert!(world.run(router.protections(world.deadline(10))).unwrap().list.is_empty());
}

#[test]
fn invalid_and_excess_protections_are_rejected() {
    let world = World::new(3);
    let router = world.router();
    let good = request(&router);
    let ahead = world.state().hlc().plus(HOUR);
    for bad in [
        ProtectRequest { spans: Vec::new(), ..good.clone() },
        ProtectRequest { spans: vec![span("b", "b")], ..good.clone() },
        ProtectRequest { lifetime: Duration::ZERO, ..good.clone() },
        ProtectRequest { lifetime: Protection::LIFETIME_MAX + HOUR, ..good.clone() },
        ProtectRequest { owner: "x".repeat(Protection::OWNER_MAX + 1), ..good.clone() },
    ] {
        let rejected = world.run(router.protect(bad, world.deadline(10)));
        assert!(matches!(rejected, Err(KvError::Invalid { .. })), "{rejected:?}");
    }
    let future = ProtectRequest { timestamp: Some(ahead), ..good.clone() };
    let rejected = world.run(router.protect(future, world.deadline(10)));
    assert_eq!(rejected, Err(KvError::FutureTimestamp { timestamp: ahead }));

    let past = Some(world.state().hlc());
    for n in 0..Protections::MAX as u32 {
        let id = RequestId::new(good.id.issued_ms(), 9, n);
        let wanted = ProtectRequest { id, timestamp: past, ..good.clone() };
        world.run(router.protect(wanted, world.deadline(10))).unwrap();
    }
    let wanted = ProtectRequest { timestamp: past, ..good };
    let rejected = world.run(router.protect(wanted.clone(), world.deadline(10)));
    assert_eq!(rejected, Err(KvError::TooManyProtections { count: Protections::MAX }));
    world.run(router.unprotect(RequestId::new(wanted.id.issued_ms(), 9, 7), world.deadline(10))).unwrap();
    assert!(world.run(router.protect(wanted, world.deadline(10))).is_ok());
}

#[test]
fn successful_protection_holds_despite_network_faults() {
    let faults = Faults { not_sent: 60, lost_before: 60, lost_after: 60, late: 60, overloaded: 30 };
    let mut succeeded = 0;
    for seed in 0..40 {
        let world = World::new(seed);
        let router = world.router();
        for split_key in ["c", "g", "m"] {
            world.state().split(&keys::user(split_key.as_bytes()));
        }
        world.state().faults = faults;
        let wanted = request(&router);
        let result = world.run(router.protect(wanted.clone(), world.deadline(20)));
        world.state().faults = Faults::default();
        if let Ok(protection) = result {
            succeeded += 1;
            assert!(is_acknowledged(&world, &protection), "seed {seed}");
            assert_eq!(world.run(router.protections(world.deadline(10))).unwrap().list, [protection], "seed {seed}");
        }
        // Whether or not the first call was ambiguous, a retry with the same id succeeds.
        let protection = world.run(router.protect(wanted, world.deadline(20))).unwrap();
        assert!(is_acknowledged(&world, &protection), "seed {seed}");
        assert_eq!(world.run(router.protections(world.deadline(10))).unwrap().list.len(), 1, "seed {seed}");
    }
    assert!(succeeded > 10, "only {succeeded} first attempts succeeded");
}
