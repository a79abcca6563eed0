//! Group membership.

use flotilla_coordination::CoordinationError::{MemberExists, SessionExpired};
use flotilla_coordination::{Member, Result, SessionId};

use super::harness::{HOUR, SECOND, Scenario, bytes, name};

fn join(sim: &mut Scenario, group: &str, member: &str, session: SessionId, value: &str) -> Result<Member> {
    let member = Member { name: name(member), session, value: bytes(value) };
    sim.run(sim.coordinator().join_group(sim.id(), &name(group), &member, sim.deadline()))?;
    Ok(member)
}

fn leave(sim: &mut Scenario, member: &str, session: SessionId) {
    sim.ok(sim.coordinator().leave_group(sim.id(), &name("web"), &name(member), session, sim.deadline()));
}

fn members(sim: &mut Scenario) -> Vec<Member> {
    sim.ok(sim.coordinator().observe_group(&name("web"), sim.deadline())).members().unwrap().0
}

#[test]
fn an_observer_sees_members_join_change_expire_and_leave() {
    let sim = &mut Scenario::new();
    let (lasting, brief) = (sim.session(HOUR), sim.session(3 * SECOND));
    join(sim, "web2", "other", lasting, "").unwrap();
    let b = join(sim, "web", "b", lasting, "1").unwrap();
    let mut observer = sim.ok(sim.coordinator().observe_group(&name("web"), sim.deadline()));
    for value in ["1", "2"] {
        let a = join(sim, "web", "a", brief, value).unwrap();
        assert_eq!(sim.ok(observer.next()).0, [a, b.clone()]);
    }
    assert_eq!(sim.ok(observer.next()).0, [b]);
    leave(sim, "b", lasting);
    assert_eq!(sim.ok(observer.next()).0, []);
}

#[test]
fn a_name_belongs_to_one_session_at_a_time() {
    let sim = &mut Scenario::new();
    let (first, second) = (sim.session(HOUR), sim.session(HOUR));
    let member = join(sim, "web", "a", first, "").unwrap();
    assert_matches!(join(sim, "web", "a", second, ""), Err(MemberExists { .. }));
    leave(sim, "a", second);
    assert_eq!(members(sim), [member]);
    leave(sim, "a", first);
    let member = join(sim, "web", "a", second, "").unwrap();
    sim.close(first);
    assert_eq!(join(sim, "web", "b", first, ""), Err(SessionExpired(first)));
    assert_eq!(members(sim), [member]);
}
