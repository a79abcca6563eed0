//! `flotilla cert`: creates, lists, revokes and rotates certificates. It works on local files and needs no cluster.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_security::authority::{Authority, Existing, Holder, Revocation, Validity};
use flotilla_security::tls::{CertificateInfo, RevocationList, TlsError};
use serde_json::json;

use crate::args::{Cert, CertCommand, Issue};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted};

/// Runs a `flotilla cert` command, prints its result to `to`, and returns its outcome. Blocks on disk I/O.
///
/// # Errors
/// Fails if an argument is invalid, or if a file cannot be read or written.
pub(super) fn execute(cert: Cert, to: &mut (dyn std::io::Write + Send)) -> Result<Outcome, Failure> {
    let mut output = Output { to, json: cert.json };
    let (changed, text) = match cert.command {
        CertCommand::List { certs } => return list(&certs.certs_dir, &mut output),
        CertCommand::CreateCa { ca, lifetime, if_missing } => match Authority::create(&ca.ca_dir, lifetime) {
            Err(TlsError::Exists { .. }) if if_missing => {
                Authority::open(&ca.ca_dir)?.check_not_expired()?;
                (false, format!("{} already has the CAs", ca.ca_dir.display()))
            }
            created => {
                created?;
                (true, format!("created the node CA and the client CA in {}", ca.ca_dir.display()))
            }
        },
        CertCommand::CreateNode { issue, hosts } => {
            let hosts: Vec<_> = hosts.iter().map(String::as_str).collect();
            issue.run("node.crt", |ca, dir, validity, existing| ca.issue_node(dir, &hosts, validity, existing))?
        }
        CertCommand::CreateClient { issue, user } => {
            let file = format!("client.{user}.crt");
            issue.run(&file, |ca, dir, validity, existing| ca.issue_client(dir, &user, validity, existing))?
        }
        CertCommand::Revoke { ca, file, node_serial, client_serial } => {
            let authority = Authority::open(&ca.ca_dir)?;
            let revocation = match (file, node_serial) {
                (Some(file), _) => authority.revoke(&file)?,
                (None, Some(serial)) => authority.revoke_serial(Holder::Node, &serial)?,
                (None, None) => authority.revoke_serial(Holder::Client, &client_serial.unwrap_or_default())?,
            };
            (revocation.changed, describe(&revocation))
        }
        CertCommand::RotateCa { ca, lifetime } => {
            Authority::open(&ca.ca_dir)?.rotate(lifetime)?;
            let next = "run `flotilla cert trust` for every node and client before you issue new certificates";
            (true, format!("created new CAs in {}; {next}", ca.ca_dir.display()))
        }
        CertCommand::RetireCa { ca } => match Authority::open(&ca.ca_dir)?.retire()? {
            0 => (false, "there are no old CAs".to_owned()),
            removed => {
                let removed = counted(removed as u64, "old CA");
                (true, format!("removed {removed}; run `flotilla cert trust` for every node and client"))
            }
        },
        CertCommand::Trust { ca, certs } => {
            Authority::open(&ca.ca_dir)?.trust(&certs.certs_dir)?;
            (true, format!("copied the CA certificates and any revocation lists to {}", certs.certs_dir.display()))
        }
    };
    output.result(&json!({ "changed": changed }), || text)?;
    Ok(Outcome::Done)
}

/// Says what was revoked, and what else a thief of the certificate could have obtained.
fn describe(Revocation { holder, serial, changed }: &Revocation) -> String {
    let (kind, targets, advice) = match holder {
        Holder::Node => (
            "node",
            "every node, gateway and client",
            "run `flotilla token rotate-key --grace 0s`, and check `flotilla user ls`: a node can read the key that \
             signs tokens, and change users",
        ),
        Holder::Client => (
            "client",
            "every node and gateway",
            "search the audit log for the serial number: users and passwords that were set with it stay valid",
        ),
    };
    let verb = if *changed { "revoked" } else { "already revoked" };
    let next = format!("run `flotilla cert trust` for {targets}");
    format!("{verb} the {kind} certificate {serial}; {next}\nif it was stolen, then {advice}")
}

impl Issue {
    /// Calls `issue` to create `file`. Returns whether the file changed, and a message that says so.
    fn run(
        &self,
        file: &str,
        issue: impl FnOnce(&Authority, &Path, Validity, Existing) -> Result<bool, TlsError>,
    ) -> Result<(bool, String), TlsError> {
        let existing = match (self.overwrite, self.if_missing) {
            (true, _) => Existing::Replace,
            (_, true) => Existing::Keep,
            _ => Existing::Fail,
        };
        let dir = &self.certs.certs_dir;
        let issued = issue(&Authority::open(&self.ca.ca_dir)?, dir, Validity::from_now(self.lifetime), existing)?;
        let path = dir.join(file);
        let text =
            if issued { format!("created {} and its key", path.display()) } else { format!("kept {}", path.display()) };
        Ok((issued, text))
    }
}

#[derive(serde::Serialize)]
struct Row {
    file: String,
    subject: String,
    issuer: String,
    serial: String,
    names: Vec<String>,
    not_before: String,
    not_after: String,
    expired: bool,
    revoked: bool,
}

#[derive(serde::Serialize)]
struct ListRow {
    file: String,
    issuer: String,
    next_update: String,
    expired: bool,
    revoked_serials: Vec<String>,
}

fn list(dir: &Path, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let format = |time: SystemTime| humantime::format_rfc3339_seconds(time.max(UNIX_EPOCH)).to_string();
    let expiry = |time: &str, expired: bool| format!("{time}{}", if expired { " (expired)" } else { "" });
    let lists = RevocationList::list(dir)?;
    let row = |CertificateInfo { file, subject, issuer, serial, names, not_before, not_after }| {
        let expired = not_after < SystemTime::now();
        let revoked = lists.iter().any(|list| list.issuer == issuer && list.revoked.contains_key(&serial));
        let (not_before, not_after) = (format(not_before), format(not_after));
        Row { file, subject, issuer, serial, names, not_before, not_after, expired, revoked }
    };
    let rows: Vec<Row> = CertificateInfo::list(dir)?.into_iter().map(row).collect();
    output.list(&["FILE", "SUBJECT", "ISSUER", "EXPIRES", "NAMES"], &rows, |row| {
        let expires = expiry(&row.not_after, row.expired) + if row.revoked { " (revoked)" } else { "" };
        vec![row.file.clone(), row.subject.clone(), row.issuer.clone(), expires, row.names.join(",")]
    })?;
    let list_row = |list: RevocationList| ListRow {
        next_update: format(list.next_update),
        expired: list.next_update < SystemTime::now(),
        file: list.file,
        issuer: list.issuer,
        revoked_serials: list.revoked.into_keys().collect(),
    };
    let rows: Vec<ListRow> = lists.into_iter().map(list_row).collect();
    if !rows.is_empty() {
        output.list(&["FILE", "ISSUER", "EXPIRES", "REVOKED"], &rows, |row| {
            let expires = expiry(&row.next_update, row.expired);
            vec![row.file.clone(), row.issuer.clone(), expires, row.revoked_serials.len().to_string()]
        })?;
    }
    Ok(Outcome::Done)
}
