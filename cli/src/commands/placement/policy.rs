//! `flotilla policy`: sets, lists and removes placement policies.

use std::time::Duration;

use clap::ValueEnum as _;
use flotilla_client::json::field::{KEY_IDS, KeyFormat, key_span, policy_span, span_text};
use flotilla_client::{Client, Error};
use flotilla_proto::v1::{self, FailureDomain, LeaderMode};
use flotilla_types::{GcTtl, keys, milliseconds};
use serde_json::{Value, json};

use crate::args::{Encoding, Leaders, PolicyCommand, PolicyField, PolicyOptions, Survive};
use crate::commands::etcd::warn_if_missing;
use crate::commands::key_names::with_key_names;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};

pub(crate) async fn run(
    client: &Client,
    encoding: Encoding,
    command: PolicyCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let policies = match command {
        PolicyCommand::Ls => client.policies().await?,
        PolicyCommand::Get { key, etcd } => {
            let key = match etcd {
                Some(keyspace) => keys::etcd_span(&keyspace).start,
                None => keys::user(&encoding.argument("<KEY>", &key.unwrap_or_default())?),
            };
            let applies = |entry: &v1::SpanPolicy| entry.span.as_ref().is_none_or(|span| key_span(span).contains(&key));
            // A span precedes the spans that it contains, so the last match is the innermost.
            client.policies().await?.into_iter().rfind(applies).into_iter().collect()
        }
        PolicyCommand::Set { default, span, etcd, options } => {
            let span = encoding.logical_span(&span)?.or_else(|| etcd.as_deref().map(keys::etcd_span));
            if span.is_none() && !default {
                return Err(Failure::Usage("select the keys with --prefix, --from and --to, or --default".to_owned()));
            }
            let (policy, fields) = change(*options)?;
            let response = client.set_policy(span.as_ref(), policy, &fields).await?;
            response.warnings.iter().for_each(|warning| print_stderr(&format!("warning: {warning}")));
            warn_if_missing(client, etcd.as_deref()).await;
            vec![response.policy.ok_or(Error::BadResponse { message: "the policy is missing" })?]
        }
        PolicyCommand::Rm { span, etcd } => {
            let span = etcd.map_or_else(|| encoding.required_span(&span), |keyspace| Ok(keys::etcd_span(&keyspace)))?;
            let (removed, span) = (client.delete_policy(&span).await?, span_text(&span, KEY_IDS));
            output.result(&json!({ "span": span, "removed": removed }), || match removed {
                true => format!("removed the policy of {span}"),
                false => format!("no policy has exactly the span {span}; see `flotilla policy ls`"),
            })?;
            return Ok(if removed { Outcome::Done } else { Outcome::Negative });
        }
    };
    let both = |key_text: KeyFormat<'_>| policies.iter().map(|it| (object(it, key_text), row(it, key_text))).unzip();
    let (objects, rows): (Vec<_>, Vec<_>) = with_key_names(client, both).await;
    if output.json {
        objects.iter().try_for_each(|object| output.result(object, String::new))?;
    } else {
        let header = ["span", "replicas", "non-voters", "survive", "leaders", "constraints", "gc-ttl", "unsatisfiable"];
        output.list(&header, &rows, Vec::clone)?;
    }
    Ok(Outcome::Done)
}

/// Converts the options to the values and the field names of a `SetPolicyRequest`.
fn change(options: PolicyOptions) -> Result<(v1::Policy, Vec<&'static str>), Failure> {
    let given = [
        (options.replicas.is_some(), None),
        (options.non_voters.is_some(), Some(PolicyField::NonVoters)),
        (!options.allow.is_empty(), Some(PolicyField::Allow)),
        (!options.deny.is_empty(), Some(PolicyField::Deny)),
        (!options.voters_in.is_empty(), Some(PolicyField::VotersIn)),
        (!options.non_voters_in.is_empty(), Some(PolicyField::NonVotersIn)),
        (!options.replicas_in.is_empty(), Some(PolicyField::ReplicasIn)),
        (!options.read_leases.is_empty(), Some(PolicyField::ReadLeases)),
        (options.survive.is_some(), Some(PolicyField::Survive)),
        (options.leaders.is_some() || !options.pin_leaders.is_empty(), Some(PolicyField::Leaders)),
        (options.gc_ttl.is_some(), Some(PolicyField::GcTtl)),
    ];
    let mut fields = Vec::new();
    for (is_set, field) in given {
        let cleared = field.filter(|field| options.clear.contains(field));
        if let Some(option) = cleared.filter(|_| is_set).and_then(|field| field.to_possible_value()) {
            return Err(Failure::Usage(format!("cannot both set and clear {}", option.get_name())));
        }
        if is_set || cleared.is_some() {
            fields.push(field.map_or("replicas", field_name));
        }
    }
    if fields.is_empty() {
        return Err(Failure::Usage("nothing to set: give an option such as --replicas; see --help".to_owned()));
    }
    let survive = match options.survive {
        None => FailureDomain::Unspecified,
        Some(Survive::Node) => FailureDomain::Node,
        Some(Survive::Rack) => FailureDomain::Rack,
        Some(Survive::Datacenter) => FailureDomain::Datacenter,
        Some(Survive::Region) => FailureDomain::Region,
    };
    let mode = match options.leaders {
        Some(Leaders::FollowLoad) => LeaderMode::FollowLoad,
        None if !options.pin_leaders.is_empty() => LeaderMode::Pinned,
        Some(Leaders::Spread) | None => LeaderMode::Spread,
    };
    let policy = v1::Policy {
        replicas: options.replicas.unwrap_or_default().into(),
        non_voters: options.non_voters.unwrap_or_default().into(),
        allow: options.allow,
        deny: options.deny,
        voters_in: options.voters_in,
        non_voters_in: options.non_voters_in,
        replicas_in: options.replicas_in,
        read_leases: options.read_leases,
        survive: survive.into(),
        leaders: Some(v1::Leaders { mode: mode.into(), pinned: options.pin_leaders }),
        gc_ttl_ms: options.gc_ttl.map_or(0, |ttl| milliseconds(ttl.get())),
    };
    Ok((policy, fields))
}

const fn field_name(field: PolicyField) -> &'static str {
    match field {
        PolicyField::NonVoters => "non_voters",
        PolicyField::Allow => "allow",
        PolicyField::Deny => "deny",
        PolicyField::VotersIn => "voters_in",
        PolicyField::NonVotersIn => "non_voters_in",
        PolicyField::ReplicasIn => "replicas_in",
        PolicyField::ReadLeases => "read_leases",
        PolicyField::Survive => "survive",
        PolicyField::Leaders => "leaders",
        PolicyField::GcTtl => "gc_ttl_ms",
    }
}

fn object(entry: &v1::SpanPolicy, key_text: KeyFormat<'_>) -> Value {
    let policy = entry.policy.clone().unwrap_or_default();
    let leaders = policy.leaders.clone().unwrap_or_default();
    let minimums = |minimums: &[v1::ReplicaMinimum]| -> Value {
        minimums.iter().map(|minimum| json!({ "locality": minimum.locality, "count": minimum.count })).collect()
    };
    json!({
        "span": policy_span(entry.span.as_ref(), key_text),
        "derived_spans": entry.derived_spans,
        "replicas": policy.replicas,
        "non_voters": policy.non_voters,
        "allow": policy.allow,
        "deny": policy.deny,
        "voters_in": minimums(&policy.voters_in),
        "non_voters_in": minimums(&policy.non_voters_in),
        "replicas_in": policy.replicas_in,
        "read_leases": policy.read_leases,
        "survive": survive_name(policy.survive()),
        "leaders": mode_name(leaders.mode()),
        "pin_leaders": leaders.pinned,
        "gc_ttl": gc_ttl(&policy),
        "unsatisfiable": entry.unsatisfiable,
    })
}

fn row(entry: &v1::SpanPolicy, key_text: KeyFormat<'_>) -> Vec<String> {
    let policy = entry.policy.clone().unwrap_or_default();
    let leaders = policy.leaders.clone().unwrap_or_default();
    let minimums = |minimums: &[v1::ReplicaMinimum]| -> Vec<String> {
        minimums.iter().map(|minimum| format!("{}:{}", minimum.locality, minimum.count)).collect()
    };
    let constraints = [
        ("allow", policy.allow.clone()),
        ("deny", policy.deny.clone()),
        ("voters-in", minimums(&policy.voters_in)),
        ("non-voters-in", minimums(&policy.non_voters_in)),
        ("replicas-in", policy.replicas_in.clone()),
        ("read-leases", policy.read_leases.clone()),
    ];
    let constraints = constraints.iter().filter(|(_, values)| !values.is_empty());
    let constraints: Vec<String> = constraints.map(|(name, values)| format!("{name} {}", values.join(" "))).collect();
    let span = policy_span(entry.span.as_ref(), key_text);
    vec![
        match entry.derived_spans {
            0 => span,
            1 => format!("{span} (SQL locality)"),
            spans => format!("{span} and {} more (SQL locality)", spans - 1),
        },
        policy.replicas.to_string(),
        policy.non_voters.to_string(),
        survive_name(policy.survive()).unwrap_or("-").to_owned(),
        [vec![mode_name(leaders.mode()).to_owned()], leaders.pinned].concat().join(" "),
        if constraints.is_empty() { "-".to_owned() } else { constraints.join("; ") },
        gc_ttl(&policy).unwrap_or_else(|| "-".to_owned()),
        entry.unsatisfiable.clone().unwrap_or_else(|| "-".to_owned()),
    ]
}

fn gc_ttl(policy: &v1::Policy) -> Option<String> {
    GcTtl::new(Duration::from_millis(policy.gc_ttl_ms)).ok().map(|ttl| ttl.to_string())
}

const fn survive_name(domain: FailureDomain) -> Option<&'static str> {
    match domain {
        FailureDomain::Unspecified => None,
        FailureDomain::Node => Some("node"),
        FailureDomain::Rack => Some("rack"),
        FailureDomain::Datacenter => Some("datacenter"),
        FailureDomain::Region => Some("region"),
    }
}

const fn mode_name(mode: LeaderMode) -> &'static str {
    match mode {
        LeaderMode::Unspecified | LeaderMode::Spread => "spread",
        LeaderMode::Pinned => "pinned",
        LeaderMode::FollowLoad => "follow-load",
    }
}
