//! Converts policies to and from messages. Errors are messages for the client.

use std::time::Duration;

use flotilla_placement::{FailureDomain, LeaderPolicy, Minimum, Policy};
use flotilla_proto::v1::{self, LeaderMode};
use flotilla_types::{GcTtl, KeySpan, Locality, milliseconds};

/// Copies one field from the second policy to the first.
type CopyField = fn(&mut Policy, &Policy);

/// The fields of a policy, by their names in `SetPolicyRequest.fields`.
const FIELDS: [(&str, CopyField); 11] = [
    ("replicas", |to, from| to.replicas = from.replicas),
    ("non_voters", |to, from| to.non_voters = from.non_voters),
    ("allow", |to, from| to.allow.clone_from(&from.allow)),
    ("deny", |to, from| to.deny.clone_from(&from.deny)),
    ("voters_in", |to, from| to.voters_in.clone_from(&from.voters_in)),
    ("non_voters_in", |to, from| to.non_voters_in.clone_from(&from.non_voters_in)),
    ("replicas_in", |to, from| to.replicas_in.clone_from(&from.replicas_in)),
    ("read_leases", |to, from| to.read_leases.clone_from(&from.read_leases)),
    ("survive", |to, from| to.survive = from.survive),
    ("leaders", |to, from| to.leaders.clone_from(&from.leaders)),
    ("gc_ttl_ms", |to, from| to.gc_ttl = from.gc_ttl),
];

/// New values for some fields of a policy.
pub(super) struct PolicyChange {
    values: Policy,
    fields: Vec<CopyField>,
}

impl PolicyChange {
    /// Validates the `policy` and `fields` of a `SetPolicyRequest`.
    pub(super) fn parse(policy: Option<v1::Policy>, names: &[String]) -> Result<Self, String> {
        let known = FIELDS.map(|(name, _)| name);
        if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
            return Err(format!("a policy has no field '{unknown}': expected one of {}", known.join(", ")));
        }
        let selected = FIELDS.iter().filter(|(field, _)| names.is_empty() || names.iter().any(|name| name == field));
        let values = parse_policy(policy.ok_or("the policy is missing")?)?;
        Ok(Self { values, fields: selected.map(|(_, copy)| *copy).collect() })
    }

    pub(super) fn apply(&self, policy: &mut Policy) {
        self.fields.iter().for_each(|copy| copy(policy, &self.values));
    }
}

fn parse_policy(policy: v1::Policy) -> Result<Policy, String> {
    let survive = match v1::FailureDomain::try_from(policy.survive).map_err(|error| format!("survive: {error}"))? {
        v1::FailureDomain::Unspecified => None,
        v1::FailureDomain::Node => Some(FailureDomain::Node),
        v1::FailureDomain::Rack => Some(FailureDomain::Rack),
        v1::FailureDomain::Datacenter => Some(FailureDomain::Datacenter),
        v1::FailureDomain::Region => Some(FailureDomain::Region),
    };
    let v1::Leaders { mode, pinned } = policy.leaders.unwrap_or_default();
    let leaders = match (LeaderMode::try_from(mode).map_err(|error| format!("leaders: {error}"))?, pinned.is_empty()) {
        (LeaderMode::Unspecified | LeaderMode::Spread, true) => LeaderPolicy::Spread,
        (LeaderMode::FollowLoad, true) => LeaderPolicy::FollowLoad,
        (LeaderMode::Pinned, false) => LeaderPolicy::Pinned(parse_localities(&pinned)?),
        _ => return Err("leaders: give localities if, and only if, the mode is LEADER_MODE_PINNED".to_owned()),
    };
    Ok(Policy {
        replicas: parse_count(policy.replicas)?,
        non_voters: parse_count(policy.non_voters)?,
        allow: parse_localities(&policy.allow)?,
        deny: parse_localities(&policy.deny)?,
        voters_in: policy.voters_in.iter().map(parse_minimum).collect::<Result<_, _>>()?,
        non_voters_in: policy.non_voters_in.iter().map(parse_minimum).collect::<Result<_, _>>()?,
        replicas_in: parse_localities(&policy.replicas_in)?,
        read_leases: parse_localities(&policy.read_leases)?,
        survive,
        leaders,
        gc_ttl: (policy.gc_ttl_ms > 0).then(|| GcTtl::new(Duration::from_millis(policy.gc_ttl_ms))).transpose()?,
    })
}

fn parse_count(count: u32) -> Result<u8, String> {
    u8::try_from(count).map_err(|_| format!("a range cannot have {count} replicas"))
}

fn parse_locality(text: &str) -> Result<Locality, String> {
    // The empty locality would select every node.
    if text.is_empty() {
        return Err("a locality is empty: expected name=value pairs, such as dc=east".to_owned());
    }
    text.parse::<Locality>().map_err(|error| error.to_string())
}

fn parse_localities(texts: &[String]) -> Result<Vec<Locality>, String> {
    texts.iter().map(|text| parse_locality(text)).collect()
}

fn parse_minimum(minimum: &v1::ReplicaMinimum) -> Result<Minimum, String> {
    Ok(Minimum { locality: parse_locality(&minimum.locality)?, count: parse_count(minimum.count)? })
}

/// Converts the policy of `span`, or the default policy if that is `None`.
pub(super) fn message(span: Option<KeySpan>, policy: &Policy, unsatisfiable: Option<String>) -> v1::SpanPolicy {
    let localities = |localities: &[Locality]| localities.iter().map(ToString::to_string).collect();
    let minimum =
        |minimum: &Minimum| v1::ReplicaMinimum { locality: minimum.locality.to_string(), count: minimum.count.into() };
    let survive = match policy.survive {
        None => v1::FailureDomain::Unspecified,
        Some(FailureDomain::Node) => v1::FailureDomain::Node,
        Some(FailureDomain::Rack) => v1::FailureDomain::Rack,
        Some(FailureDomain::Datacenter) => v1::FailureDomain::Datacenter,
        Some(FailureDomain::Region) => v1::FailureDomain::Region,
    };
    let (mode, pinned) = match &policy.leaders {
        LeaderPolicy::Spread => (LeaderMode::Spread, Vec::new()),
        LeaderPolicy::Pinned(pinned) => (LeaderMode::Pinned, localities(pinned)),
        LeaderPolicy::FollowLoad => (LeaderMode::FollowLoad, Vec::new()),
    };
    let policy = v1::Policy {
        replicas: policy.replicas.into(),
        non_voters: policy.non_voters.into(),
        allow: localities(&policy.allow),
        deny: localities(&policy.deny),
        voters_in: policy.voters_in.iter().map(minimum).collect(),
        non_voters_in: policy.non_voters_in.iter().map(minimum).collect(),
        replicas_in: localities(&policy.replicas_in),
        read_leases: localities(&policy.read_leases),
        survive: survive.into(),
        leaders: Some(v1::Leaders { mode: mode.into(), pinned }),
        gc_ttl_ms: policy.gc_ttl.map_or(0, |ttl| milliseconds(ttl.get())),
    };
    v1::SpanPolicy { span: span.map(Into::into), policy: Some(policy), unsatisfiable, derived_spans: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> Policy {
        let at = |dc: &str| format!("dc={dc}").parse::<Locality>().unwrap();
        Policy {
            replicas: 5,
            non_voters: 2,
            allow: vec![at("a"), at("b")],
            deny: vec![at("c")],
            voters_in: vec![Minimum { locality: at("a"), count: 2 }],
            non_voters_in: vec![Minimum { locality: at("b"), count: 1 }],
            replicas_in: vec![at("a")],
            read_leases: vec![at("b")],
            survive: Some(FailureDomain::Rack),
            leaders: LeaderPolicy::Pinned(vec![at("b"), at("a")]),
            gc_ttl: GcTtl::new(GcTtl::MIN).ok(),
        }
    }

    fn changed(values: v1::Policy, fields: &[&str]) -> Result<Policy, String> {
        let names: Vec<String> = fields.iter().map(ToString::to_string).collect();
        let mut policy = Policy::default();
        PolicyChange::parse(Some(values), &names)?.apply(&mut policy);
        Ok(policy)
    }

    #[test]
    fn only_the_named_fields_change() {
        let values = message(None, &full(), None).policy.unwrap();
        assert_eq!(changed(values.clone(), &[]), Ok(full()));
        let expected = Policy { non_voters: 2, deny: full().deny, ..Policy::default() };
        assert_eq!(changed(values, &["deny", "non_voters"]), Ok(expected));
    }

    #[test]
    fn malformed_policies_are_rejected() {
        let empty = v1::Policy::default;
        let pinned_nowhere = v1::Leaders { mode: LeaderMode::Pinned.into(), pinned: Vec::new() };
        assert!(changed(empty(), &["voters"]).is_err());
        for values in [
            v1::Policy { replicas: 259, ..empty() },
            v1::Policy { deny: vec![String::new()], ..empty() },
            v1::Policy { allow: vec!["east".to_owned()], ..empty() },
            v1::Policy { survive: 9, ..empty() },
            v1::Policy { gc_ttl_ms: 1000, ..empty() },
            v1::Policy { leaders: Some(pinned_nowhere), ..empty() },
        ] {
            assert!(changed(values.clone(), &[]).is_err(), "{values:?}");
        }
    }
}
