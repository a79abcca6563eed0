//! `flotilla cert`: creates, lists and rotates certificates. It works on local files and needs no cluster.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_security::authority::{Authority, Existing, Validity};
use flotilla_security::tls::{CertificateInfo, TlsError};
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
            (true, format!("copied the CA certificates to {}", certs.certs_dir.display()))
        }
    };
    output.result(&json!({ "changed": changed }), || text)?;
    Ok(Outcome::Done)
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
    names: Vec<String>,
    not_before: String,
    not_after: String,
    expired: bool,
}

fn list(dir: &Path, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let format = |time: SystemTime| humantime::format_rfc3339_seconds(time.max(UNIX_EPOCH)).to_string();
    let row = |CertificateInfo { file, subject, issuer, names, not_before, not_after }| {
        let expired = not_after < SystemTime::now();
        Row { file, subject, issuer, names, not_before: format(not_before), not_after: format(not_after), expired }
    };
    let rows: Vec<Row> = CertificateInfo::list(dir)?.into_iter().map(row).collect();
    output.list(&["FILE", "SUBJECT", "ISSUER", "EXPIRES", "NAMES"], &rows, |row| {
        let expires = format!("{}{}", row.not_after, if row.expired { " (expired)" } else { "" });
        vec![row.file.clone(), row.subject.clone(), row.issuer.clone(), expires, row.names.join(",")]
    })?;
    Ok(Outcome::Done)
}
