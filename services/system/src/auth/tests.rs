use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_security::password::{Password, Verifier};
use flotilla_security::token::TokenError;
use flotilla_types::{KeySpan, Timestamp};

use super::*;

fn span(start: &str, end: &str) -> KeySpan {
    KeySpan { start: keys::user(start.as_bytes()), end: keys::user(end.as_bytes()) }
}

fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

fn create(name: &str, login: bool, member_of: &[&str]) -> Change {
    let member_of = member_of.iter().map(|role| (*role).to_owned()).collect();
    Change::Create { name: name.to_owned(), login, password: None, member_of, if_not_exists: false }
}

fn remove(name: &str, login: bool) -> Change {
    Change::Drop {
        name: name.to_owned(),
        login,
        if_exists: false,
        dependents: |_, _| Box::pin(async { Ok(Vec::new()) }),
    }
}

fn set_password(user: &str, text: &str) -> Change {
    Change::SetPassword { user: user.to_owned(), password: Some(Verifier::new(&password(text))) }
}

fn set_attribute(name: &str, attribute: Attribute) -> Change {
    Change::SetAttribute { name: name.to_owned(), attribute, now: SystemTime::now() }
}

fn grant(name: &str, access: Access, span: KeySpan) -> Grant {
    Grant { name: name.to_owned(), access, span }
}

fn membership(role: &str, member: &str) -> Membership {
    Membership { role: role.to_owned(), member: member.to_owned() }
}

fn next_request(record: &Record) -> RequestId {
    RequestId([u8::try_from(record.version).unwrap(); 16])
}

/// Applies `changes`, each of which must have an effect, and returns the catalog that another node would read.
fn apply(record: &mut Record, changes: &[Change]) -> Catalog {
    for change in changes {
        let event = record.apply(next_request(record), change).unwrap().unwrap();
        assert!(crate::events::KINDS.contains(&event.kind.as_str()), "{event:?}");
    }
    Catalog::new(serde_json::from_slice(&records::encode(record).unwrap()).unwrap())
}

#[test]
fn built_in_users_are_known_without_a_read() {
    let catalog = Catalog::builtin();
    let (root, metrics) = (catalog.privileges(ROOT).unwrap(), catalog.privileges(METRICS).unwrap());
    assert!(root.is_admin() && root.is_monitor() && root.may_write_span(&keys::user_span()));
    assert!(metrics.is_monitor() && !metrics.is_admin() && !metrics.may_read(&keys::user(b"a")));
    assert_eq!(catalog.privileges(ADMIN), None, "a role cannot log in");
    assert!(!catalog.is_loaded() && Catalog::new(Record::default()).supersedes(&catalog));
}

#[test]
fn a_user_has_the_union_of_all_inherited_grants() {
    let mut record = Record::default();
    let changes = [
        create("staff", false, &[MONITOR]),
        create("sales", false, &["staff"]),
        create("ann", true, &["sales"]),
        Change::Grant(grant("staff", Access::Read, span("a", "c"))),
        Change::Grant(grant("ann", Access::ReadWrite, span("c", "e"))),
        Change::Grant(grant("sales", Access::Write, span("x", "y"))),
    ];
    let ann = apply(&mut record, &changes).privileges("ann").unwrap();
    assert!(ann.is_monitor() && !ann.is_admin());
    assert_eq!(ann.read_grants().spans(), [span("a", "e")]);
    assert!(ann.may_read_span(&span("b", "d")) && !ann.may_read_span(&span("b", "f")));
    assert!(ann.may_write(&keys::user(b"x")) && !ann.may_read(&keys::user(b"x")));
    assert!(!ann.may_write_span(&span("c", "y")));

    let changes = [remove("staff", false), create("staff", false, &[ADMIN])];
    let ann = apply(&mut record, &changes).privileges("ann").unwrap();
    assert!(!ann.is_monitor(), "a new role of the same name has no members");

    let changes =
        [Change::RevokeRole(membership("sales", "ann")), Change::Revoke(grant("ann", Access::Write, span("a", "d")))];
    let ann = apply(&mut record, &changes).privileges("ann").unwrap();
    assert_eq!([ann.read_grants().spans(), ann.write_grants().spans()], [[span("c", "e")], [span("d", "e")]]);
}

#[test]
fn a_member_without_inheritance_can_only_assume_its_roles() {
    let mut record = Record::default();
    let changes = [
        create("dba", false, &[ADMIN]),
        create("ann", true, &["dba"]),
        set_attribute("dba", Attribute::NoInherit(true)),
        set_attribute("ann", Attribute::NoInherit(true)),
    ];
    let catalog = apply(&mut record, &changes);
    assert!(catalog.is_admin("dba") && !catalog.privileges("ann").unwrap().is_monitor());
    assert!(catalog.may_assume("ann", "dba") && !catalog.is_member("ann", "dba") && !catalog.may_assume("ann", ROOT));
    let cycle = record.apply(next_request(&record), &Change::GrantRole(membership("ann", "dba")));
    assert!(matches!(cycle, Err(SystemError::Rejected(_))), "{cycle:?}");
}

#[test]
fn a_password_needs_the_attribute_login_and_can_expire() {
    let (mut record, at) = (Record::default(), |seconds| UNIX_EPOCH + Duration::from_secs(seconds));
    let catalog = apply(&mut record, &[create("app", false, &[]), set_password("app", "secret")]);
    assert!(catalog.verifier("app").is_none() && catalog.log_in("app", &password("secret"), at(9)).is_none());
    let changes = [Attribute::Login(true), Attribute::ValidUntil(Some(5_000_000))].map(|it| set_attribute("app", it));
    let catalog = apply(&mut record, &changes);
    assert!(catalog.verifier("app").is_some());
    assert_eq!([4, 6].map(|seconds| catalog.has_expired_password("app", at(seconds))), [false, true]);
}

#[test]
fn only_the_connection_that_has_changed_a_password_keeps_its_proof() {
    let mut record = Record::default();
    apply(&mut record, &[create("ann", true, &[]), set_password("ann", "one")]);
    let proofs = [(); 2].map(|()| PasswordProof::new(record.version));
    let current = |catalog: Catalog| proofs.each_ref().map(|proof| proof.is_current(&catalog, "ann"));
    let verifier = Verifier::new(&password("two"));
    proofs[0].submit(verifier.clone());
    proofs[1].submit(Verifier::unmatchable());
    let own_change = Change::SetPassword { user: "ann".to_owned(), password: Some(verifier) };
    assert_eq!(current(apply(&mut record, &[own_change])), [true, false]);
    assert_eq!(current(apply(&mut record, &[set_password("ann", "two")])), [false, false]);
}

#[test]
fn impossible_changes_are_rejected() {
    let mut record = Record::default();
    apply(&mut record, &[create("staff", false, &[]), create("sales", false, &["staff"]), create("ann", true, &[])]);
    for (change, expected) in [
        (create("ann", false, &[]), "user ann already exists"),
        (create("Ann", true, &[]), "not a valid name"),
        (create("../ca", true, &[]), "not a valid name"),
        (create("", true, &[]), "not a valid name"),
        (create(&"a".repeat(NAME_BYTES_MAX + 1), true, &[]), "not a valid name"),
        (create("node", true, &[]), "reserved"),
        (create("none", true, &[]), "reserved"),
        (create("pg_other", false, &[]), "reserved"),
        (create("bob", true, &["nobody"]), "role \"nobody\" does not exist"),
        (remove(ROOT, true), "built in"),
        (remove(MONITOR, false), "built in"),
        (remove("staff", true), "staff is a role, not a user"),
        (set_attribute(ROOT, Attribute::Login(false)), "built in"),
        (Change::GrantRole(membership("sales", "staff")), "a member of itself"),
        (Change::GrantRole(membership("sales", "sales")), "a member of itself"),
        (Change::GrantRole(membership(ADMIN, METRICS)), "built in"),
        (Change::RevokeRole(membership(ADMIN, ROOT)), "built in"),
        (Change::Grant(grant(MONITOR, Access::Read, span("a", "b"))), "built in"),
        (Change::Grant(grant("ann", Access::Read, records::span("auth/"))), "not a span of application keys"),
        (Change::Revoke(grant("bob", Access::Read, span("a", "b"))), "no user or role is named"),
    ] {
        let error = record.clone().apply(next_request(&record), &change).unwrap_err().to_string();
        assert!(error.contains(expected), "{change:?}: {error}");
    }
}

#[test]
fn a_repeated_request_neither_fails_nor_undoes_a_later_change() {
    let (mut record, access) = (Record::default(), grant("ann", Access::Read, span("a", "b")));
    let changes = [create("ann", true, &[]), Change::Grant(access.clone()), Change::Revoke(access)];
    apply(&mut record, &changes);
    for (id, change) in (0..).zip(&changes[..2]) {
        assert_eq!(record.apply(RequestId([id; 16]), change), Ok(None));
    }
    assert_eq!(record.apply(next_request(&record), &changes[2]), Ok(None), "there is nothing left to revoke");
    assert_eq!(record.version, 3);
}

#[test]
fn a_token_is_valid_only_for_the_password_that_it_was_issued_for() {
    let (mut record, now) = (Record::default(), UNIX_EPOCH);
    let expires: SystemTime = now + Duration::from_secs(60);
    let catalog = apply(&mut record, &[create("ann", true, &[]), set_password("ann", "secret")]);
    for (user, text) in [("ann", "wrong"), ("bob", "secret"), (ROOT, "secret")] {
        assert!(catalog.log_in(user, &password(text), expires).is_none(), "{user}");
    }
    let token = catalog.log_in("ann", &password("secret"), expires).unwrap();
    let verify = |catalog: Catalog| catalog.verify_token(token.expose(), now).map(|claims| claims.user);
    assert_eq!(verify(Catalog::builtin()), Err(TokenError::Invalid));
    assert_eq!(verify(apply(&mut record, &[set_password(ROOT, "other")])), Ok("ann".to_owned()));
    assert_eq!(verify(apply(&mut record.clone(), &[set_password("ann", "secret")])), Err(TokenError::Revoked));
    let recreate = [remove("ann", true), create("ann", true, &[]), set_password("ann", "secret")];
    assert_eq!(verify(apply(&mut record, &recreate)), Err(TokenError::Revoked));
}

#[test]
fn a_revoked_user_cannot_undo_the_revocation() {
    let mut record = Record::default();
    apply(&mut record, &[create("ann", true, &[ADMIN]), set_password("ann", "one")]);
    let (ann, own_password) = (Actor { user: "ann", generation: Some(record.version) }, set_password("ann", "mine"));
    let regain = Change::GrantRole(membership(ADMIN, "ann"));
    let allowed = |record: &Record| [&regain, &own_password].map(|change| record.check_actor(ann, change).is_ok());
    assert_eq!(allowed(&record), [true, true]);
    apply(&mut record, &[Change::RevokeRole(membership(ADMIN, "ann"))]);
    assert_eq!(allowed(&record), [false, true]);
    apply(&mut record, &[set_password("ann", "two")]);
    assert_eq!(allowed(&record), [false, false]);
}

#[test]
fn only_the_proof_of_a_password_lets_a_user_replace_it() {
    let mut record = Record::default();
    apply(&mut record, &[create("boss", true, &[ADMIN]), create("ann", true, &[]), set_password("ann", "one")]);
    let check = |user, generation| record.check_actor(Actor { user, generation }, &set_password(user, "new"));
    assert_eq!(check("ann", Some(record.version)), Ok(()));
    assert_eq!(check("boss", None), Ok(()));
    for user in ["ann", METRICS] {
        assert!(matches!(check(user, None), Err(SystemError::PermissionDenied(_))), "{user}");
    }
    let boss = Actor { user: "boss", generation: None };
    assert_eq!(record.check_actor(boss, &remove("boss", true)), Err(SystemError::DropsCurrentUser));
}

#[test]
fn a_full_record_still_allows_revoking() {
    let mut record = Record::default();
    let huge = grant("ann", Access::Read, span(&"a".repeat(RECORD_BYTES_MAX / 3), "b"));
    apply(&mut record, &[create("ann", true, &[]), Change::Grant(huge.clone())]);
    let check_size = |change| check_limit(&record, size_limit(&change));
    assert!(matches!(check_size(Change::Grant(huge.clone())), Err(SystemError::Rejected(_))));
    assert_eq!(check_size(Change::Revoke(huge)), Ok(()));
}

#[test]
fn logout_and_key_rotation_revoke_tokens_on_other_nodes() {
    let (mut record, now) = (Record::default(), UNIX_EPOCH);
    let catalog = apply(&mut record, &[create("ann", true, &[]), set_password("ann", "secret")]);
    let tokens = [(); 2].map(|()| catalog.log_in("ann", &password("secret"), now + TOKEN_LIFETIME).unwrap());
    let valid = |catalog: Catalog| tokens.each_ref().map(|token| catalog.verify_token(token.expose(), now).is_ok());
    let claims = catalog.verify_token(tokens[0].expose(), now).unwrap();
    let rotate = |grace| Change::RotateTokenKey { grace, now };
    let (version, request) = (record.version, next_request(&record));
    assert!(record.apply(request, &Change::LogOut { claims, now }).unwrap().is_none() && !record.includes(request));
    assert_eq!((record.version, valid(apply(&mut record, &[]))), (version + 1, [false, true]));
    assert_eq!(valid(apply(&mut record, &[rotate(TOKEN_LIFETIME)])), [false, true]);
    assert_eq!(valid(apply(&mut record, &[rotate(Duration::ZERO)])), [false, false]);
    let too_long = record.apply(next_request(&record), &rotate(2 * TOKEN_LIFETIME));
    assert!(matches!(too_long, Err(SystemError::Invalid(_))), "{too_long:?}");
}

#[test]
fn long_lived_tokens_end_like_others() {
    let (mut record, now) = (Record::default(), UNIX_EPOCH);
    let catalog = apply(&mut record, &[create("ann", true, &[]), set_password("ann", "secret")]);
    let log_in = |catalog: &Catalog, lifetime| catalog.log_in("ann", &password("secret"), now + lifetime).unwrap();
    let [first, other] = [(); 2].map(|()| log_in(&catalog, TOKEN_LIFETIME_MAX));
    let mut claims = catalog.verify_token(first.expose(), now).unwrap();
    record.apply(next_request(&record), &Change::LogOut { claims: claims.clone(), now }).unwrap();
    let catalog = apply(&mut record, &[]);
    assert_eq!(catalog.verify_token(first.expose(), now), Err(TokenError::Revoked));
    assert!(catalog.verify_token(other.expose(), now).is_ok());

    // More logouts than can be stored revoke the user's earlier tokens, but no later ones.
    for _ in 0..1024 {
        claims.token.nonce = claims.token.nonce.wrapping_add(1);
        record.apply(RequestId([0; 16]), &Change::LogOut { claims: claims.clone(), now }).unwrap();
    }
    let catalog = apply(&mut record, &[]);
    assert_eq!(catalog.verify_token(first.expose(), now), Err(TokenError::Revoked));
    let later = log_in(&catalog, TOKEN_LIFETIME);
    assert!(catalog.verify_token(later.expose(), now).is_ok());

    record.roles.get_mut("ann").unwrap().valid_until = Some(1_000_000);
    let result = apply(&mut record, &[]).verify_token(later.expose(), now + Duration::from_secs(2));
    assert_eq!(result, Err(TokenError::Expired));
    let renewed = apply(&mut record, &[set_attribute("ann", Attribute::ValidUntil(None))]);
    assert_eq!(renewed.verify_token(later.expose(), now), Err(TokenError::Revoked));
    let last = log_in(&renewed, TOKEN_LIFETIME);
    let enabled = apply(&mut record, &[false, true].map(|value| set_attribute("ann", Attribute::Login(value))));
    assert_eq!(enabled.verify_token(last.expose(), now), Err(TokenError::Revoked));
}

#[test]
fn a_creator_controls_a_role_only_while_that_leads_to_no_further_access() {
    let run = |record: &Record, change: &Change| {
        let (catalog, actor) = (Arc::new(Catalog::new(record.clone())), Actor { user: "boss", generation: None });
        let statement = Statement::new(&catalog, actor, "boss", vec![change.clone()], Timestamp::from_wall(1));
        catalog.with_statements(&[statement]).map(|changed| changed.record)
    };
    let mut record = Record::default();
    let changes = [
        create("boss", true, &[]),
        set_attribute("boss", Attribute::CreatesRoles(true)),
        Change::Grant(grant("boss", Access::Read, span("a", "c"))),
        create("staff", false, &[]),
        Change::Grant(grant("staff", Access::Write, span("a", "b"))),
    ];
    apply(&mut record, &changes);
    let mut record = run(&record, &create("app", true, &[])).unwrap();
    apply(&mut record, &[set_attribute("app", Attribute::NoInherit(true))]);
    let takeovers = [set_password("app", "mine"), Change::GrantRole(membership("app", "boss")), remove("app", true)];
    for (gain, is_permitted) in [
        (Change::Grant(grant("app", Access::Read, span("a", "b"))), true),
        (Change::Grant(grant("app", Access::Read, span("a", "d"))), false),
        (Change::GrantRole(membership("staff", "app")), false),
        (Change::GrantRole(membership(MONITOR, "app")), false),
        (Change::GrantRole(membership(ADMIN, "app")), false),
        (Change::SetAdminOption(membership("app", "boss"), false), false),
    ] {
        let mut record = record.clone();
        assert!(!apply(&mut record, std::slice::from_ref(&gain)).is_member("boss", "app"));
        for takeover in &takeovers {
            assert_eq!(run(&record, takeover).is_ok(), is_permitted, "{takeover} after {gain}");
        }
    }
}
