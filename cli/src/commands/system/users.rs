//! `flotilla user`, `role`, `grant`, `revoke` and `token`: manage users, roles and their access to keys.

use std::collections::BTreeSet;
use std::path::Path;

use flotilla_client::args::password;
use flotilla_client::json::field::{KEY_IDS, key_span, span_text};
use flotilla_client::{Access, Client, NewUser, Password, Span};
use flotilla_proto::v1;
use flotilla_types::{KeySpan, keys};
use serde_json::{Value, json};

use super::{list, show};
use crate::args::{Privilege, RoleCommand, TokenCommand, UserCommand};
use crate::commands::etcd::warn_if_missing;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

const USER_FIELDS: [&str; 5] = ["name", "password", "roles", "read", "write"];

/// Runs `flotilla user`. `password_file` contains the new password, for the subcommands that set one.
pub(crate) async fn user(
    client: &Client,
    command: UserCommand,
    password_file: Option<&Path>,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        UserCommand::Create { name, ask_password, roles, if_not_exists } => {
            let has_password = ask_password || password_file.is_some();
            let password = has_password.then(|| new_password(password_file, &name)).transpose()?;
            let changed = client.create_user(&name, NewUser { password, roles, if_not_exists }).await?;
            report(output, changed, format!("created user {name}"), format!("user {name} already exists"))?;
        }
        UserCommand::Drop { name, if_exists } => {
            let changed = client.drop_user(&name, if_exists).await?;
            report(output, changed, format!("dropped user {name}"), format!("user {name} does not exist"))?;
        }
        UserCommand::Ls => {
            let users: Vec<_> = client.roles().await?.iter().filter(|role| role.login).map(object).collect();
            list(output, &USER_FIELDS, &users)?;
        }
        UserCommand::Show { name } => {
            let roles = client.roles().await?;
            let user = roles.iter().find(|role| role.login && role.name == name);
            let user = user.ok_or_else(|| Failure::Usage(format!("user {name:?} does not exist")))?;
            show(output, &USER_FIELDS, &effective_object(&with_inherited(user, &roles)))?;
        }
        UserCommand::SetPassword { name, remove } => set_password(client, name, remove, password_file, output).await?,
        UserCommand::Whoami => show(output, &USER_FIELDS, &effective_object(&client.whoami().await?))?,
    }
    Ok(Outcome::Done)
}

async fn set_password(
    client: &Client,
    name: Option<String>,
    remove: bool,
    password_file: Option<&Path>,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let v1::Role { name: own, member_of, .. } = client.whoami().await?;
    let name = name.as_ref().unwrap_or(&own);
    if remove {
        let changed = client.set_password(name, None).await?;
        return report(output, changed, format!("removed the password of {name}"), format!("{name} has no password"));
    }
    let password = new_password(password_file, name)?;
    if *name == own && !is_admin(&member_of) {
        client.change_password(&password).await?;
    } else {
        client.set_password(name, Some(&password)).await?;
    }
    output.result(&json!({ "changed": true }), || format!("set the password of {name}"))
}

fn new_password(file: Option<&Path>, user: &str) -> Result<Password, Failure> {
    file.map_or_else(|| password::prompt_new(user), password::from_file).map_err(Failure::Usage)
}

/// Runs `flotilla role`.
pub(crate) async fn role(client: &Client, command: RoleCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        RoleCommand::Create { name, if_not_exists } => {
            let changed = client.create_role(&name, if_not_exists).await?;
            report(output, changed, format!("created role {name}"), format!("role {name} already exists"))?;
        }
        RoleCommand::Drop { name, if_exists } => {
            let changed = client.drop_role(&name, if_exists).await?;
            report(output, changed, format!("dropped role {name}"), format!("role {name} does not exist"))?;
        }
        RoleCommand::Ls => {
            let all = client.roles().await?;
            let with_members = |role: &v1::Role| {
                let mut object = object(role);
                let members = all.iter().filter(|member| member.member_of.contains(&role.name));
                object["members"] = members.map(|member| member.name.as_str()).collect();
                object
            };
            let roles: Vec<_> = all.iter().filter(|role| !role.login).map(with_members).collect();
            list(output, &["name", "members", "roles", "read", "write"], &roles)?;
        }
        RoleCommand::Grant { role, to } => {
            let changed = client.grant_role(&role, &to).await?;
            report(output, changed, format!("granted {role} to {to}"), format!("{to} already is a member of {role}"))?;
        }
        RoleCommand::Revoke { role, from } => {
            let changed = client.revoke_role(&role, &from).await?;
            let unchanged = format!("{from} is not a direct member of {role}");
            report(output, changed, format!("revoked {role} from {from}"), unchanged)?;
            return Ok(if changed { Outcome::Done } else { Outcome::Negative });
        }
    }
    Ok(Outcome::Done)
}

/// Runs `flotilla token`.
pub(crate) async fn token(client: &Client, command: TokenCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let TokenCommand::RotateKey { grace } = command;
    client.rotate_token_key(grace).await?;
    let effect = match grace {
        None => "stay valid for at most 1h".to_owned(),
        Some(grace) if grace.as_secs() == 0 => "are revoked".to_owned(),
        Some(grace) => format!("stay valid for at most {}", humantime::format_duration(grace)),
    };
    output.result(&json!({ "changed": true }), || format!("replaced the token key; earlier tokens {effect}"))?;
    Ok(Outcome::Done)
}

/// Runs `flotilla grant`.
pub(crate) async fn grant(
    client: &Client,
    privilege: &Privilege,
    to: &str,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let (span, what) = parse(privilege)?;
    let changed = match &privilege.etcd {
        Some(keyspace) => client.grant_etcd(privilege.access, keyspace, &span, to).await?,
        None => client.grant(privilege.access, &span, to).await?,
    };
    warn_if_missing(client, privilege.etcd.as_deref()).await;
    report(output, changed, format!("granted {what} to {to}"), format!("{to} already has {what}"))?;
    Ok(Outcome::Done)
}

/// Runs `flotilla revoke`.
pub(crate) async fn revoke(
    client: &Client,
    privilege: &Privilege,
    from: &str,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let (span, what) = parse(privilege)?;
    let changed = match &privilege.etcd {
        Some(keyspace) => client.revoke_etcd(privilege.access, keyspace, &span, from).await?,
        None => client.revoke(privilege.access, &span, from).await?,
    };
    let unchanged = format!("{from} has no direct grant of {what}; see `flotilla role ls` for inherited ones");
    report(output, changed, format!("revoked {what} from {from}"), unchanged)?;
    Ok(if changed { Outcome::Done } else { Outcome::Negative })
}

/// Returns the selected keys, and a description of the privilege.
fn parse(Privilege { access, prefix, start, end, etcd, encoding, .. }: &Privilege) -> Result<(Span, String), Failure> {
    let span = match (prefix, start, end) {
        (Some(prefix), ..) => Span::prefix(encoding.argument("--prefix", prefix)?),
        (_, Some(start), Some(end)) => {
            Span { start: encoding.argument("--start", start)?, end: Some(encoding.argument("--end", end)?) }
        }
        // clap requires --all or --etcd in this case.
        _ => Span::all(),
    };
    let KeySpan { start, end } = match etcd {
        Some(keyspace) => span.in_etcd_keyspace(keyspace),
        None => KeySpan {
            start: keys::user(&span.start),
            end: span.end.as_deref().map_or_else(|| keys::user_span().end, keys::user),
        },
    };
    let logical = KeySpan::new(start, end).map_err(|error| Failure::Usage(error.to_string()))?;
    let access = match access {
        Access::Read => "read",
        Access::Write => "write",
        Access::ReadWrite => "read,write",
    };
    Ok((span, format!("{access} on {}", span_text(&logical, KEY_IDS))))
}

fn report(output: &mut Output<'_>, changed: bool, done: String, unchanged: String) -> Result<(), Failure> {
    output.result(&json!({ "changed": changed }), || if changed { done } else { unchanged })
}

/// Returns `user` with the memberships and grants of all roles that it inherits from.
fn with_inherited(user: &v1::Role, roles: &[v1::Role]) -> v1::Role {
    let parents = |role: &v1::Role| -> Vec<String> {
        role.member_of.iter().filter(|parent| !role.no_inherit || *parent == "admin").cloned().collect()
    };
    let (mut result, mut found, mut pending) = (user.clone(), BTreeSet::new(), parents(user));
    while let Some(name) = pending.pop() {
        if let Some(role) = roles.iter().find(|role| role.name == name)
            && found.insert(name)
        {
            pending.extend(parents(role));
            result.read.extend_from_slice(&role.read);
            result.write.extend_from_slice(&role.write);
        }
    }
    v1::Role { member_of: found.into_iter().collect(), ..result }
}

fn is_admin(roles: &[String]) -> bool {
    roles.iter().any(|role| role == "admin")
}

/// Describes a user whose roles and grants include the inherited ones. An administrator needs no grants.
fn effective_object(user: &v1::Role) -> Value {
    let mut object = object(user);
    if is_admin(&user.member_of) {
        let all = json!([keys::user_span().to_string()]);
        (object["read"], object["write"]) = (all.clone(), all);
    }
    object
}

fn object(role: &v1::Role) -> Value {
    let spans = |spans: &[v1::KeySpan]| -> Vec<String> {
        spans.iter().map(key_span).collect::<BTreeSet<_>>().iter().map(|span| span_text(span, KEY_IDS)).collect()
    };
    json!({
        "name": role.name,
        "builtin": role.builtin,
        "password": role.has_password,
        "roles": role.member_of,
        "read": spans(&role.read),
        "write": spans(&role.write),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_noinherit_role_passes_on_only_admin() {
        let role = |name: &str, no_inherit, member_of: &[&str]| v1::Role {
            name: name.to_owned(),
            no_inherit,
            member_of: member_of.iter().map(|&name| name.to_owned()).collect(),
            ..v1::Role::default()
        };
        let roles = [role("admin", false, &[]), role("readers", false, &[]), role("team", true, &["admin", "readers"])];
        assert_eq!(with_inherited(&role("ann", false, &["team"]), &roles).member_of, ["admin", "team"]);
        assert!(with_inherited(&role("bob", true, &["team"]), &roles).member_of.is_empty());
    }
}
