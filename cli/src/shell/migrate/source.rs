//! The PostgreSQL side of a migration: how to reach it, and its tables.

use std::env;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::process::Command;
use tokio_postgres::Config;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::report;
use super::server::{APPLICATION, Failure, Result, Server, Session, identifier, persist};
use crate::shell::args::addresses;
use crate::shell::check::dump::{self, Item, Statement};
use crate::shell::connection::Target;
use crate::shell::error::with_causes;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The key of the advisory lock of [`Source::lock`].
const LOCK_KEY: i64 = i64::from_be_bytes(*b"flotilla");
/// Keeps the owner of a table from replacing it by a view, whose functions this command would run (CVE-2024-7348).
const FORBID_VIEWS: &str = "SELECT set_config(name, 'view, foreign-table', false) FROM pg_settings \
    WHERE name = 'restrict_nonsystem_relation_kind'";
/// Selects the relations of users, without temporary ones. `c` is `pg_class`, and `n` is `pg_namespace`.
pub(super) const USER_RELATIONS: &str = "pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname NOT IN ('information_schema', 'flotilla_migration') AND n.nspname NOT LIKE 'pg\\_%'";

pub(super) struct Source {
    pub(super) server: Server,
    /// The variables with which `pg_dump` connects in the same way.
    environment: Vec<(&'static str, String)>,
}

/// Removes the parameter `name` from a URL or from a list of `key=value` pairs, and returns its last value.
fn take_parameter(text: &mut String, name: &str) -> Option<String> {
    let (mut kept, mut found) = (Vec::new(), None);
    if text.starts_with("postgresql://") || text.starts_with("postgres://") {
        let (base, query) = text.rsplit_once('?')?;
        for pair in query.split('&') {
            match pair.split_once('=').filter(|(key, _)| *key == name) {
                Some((_, value)) => found = Some(percent_decode_str(value).decode_utf8_lossy().into_owned()),
                None => kept.push(pair),
            }
        }
        *text = format!("{base}?{}", kept.join("&"));
        return found;
    }
    let mut rest = text.as_str();
    while let Some((key, after)) = rest.split_once('=') {
        let (value, next) = split_value(after.trim_start());
        if key.trim() == name {
            found = Some(value);
        } else {
            kept.push(&rest[..rest.len() - next.len()]);
        }
        rest = next;
    }
    *text = format!("{} {rest}", kept.join(" "));
    found
}

/// Splits `text` after a value in the syntax of libpq, and returns that without its quotes and escapes.
fn split_value(text: &str) -> (String, &str) {
    let (mut value, mut chars, is_quoted) =
        (String::new(), text.strip_prefix('\'').unwrap_or(text).chars(), text.starts_with('\''));
    while let Some(next) = chars.next().filter(|next| if is_quoted { *next != '\'' } else { !next.is_whitespace() }) {
        value.extend(if next == '\\' { chars.next() } else { Some(next) });
    }
    (value, chars.as_str())
}

impl Source {
    pub(super) fn new(url: &str) -> Result<Self> {
        let invalid = |reason: String| Failure::new(format!("--from: {reason}"));
        // tokio-postgres does not know all values of these two.
        let mut url = url.to_owned();
        let mode = take_parameter(&mut url, "sslmode").or_else(|| env::var("PGSSLMODE").ok());
        let roots = take_parameter(&mut url, "sslrootcert").or_else(|| env::var("PGSSLROOTCERT").ok());
        let mode = mode.unwrap_or_else(|| "prefer".to_owned());
        let mut config: Config = url.trim_end_matches(['?', '&']).parse().map_err(|it| invalid(with_causes(&it)))?;
        if let Some(password) = env::var("PGPASSWORD").ok().filter(|_| config.get_password().is_none()) {
            config.password(password);
        }
        let (Some(user), Some(database), [_]) = (config.get_user(), config.get_dbname(), config.get_hosts()) else {
            return Err(invalid(
                "name the user, one host and the database, as in postgresql://ann@pg1/shop".to_owned(),
            ));
        };
        let (database, addresses) = (database.to_owned(), addresses(&config, &[], None, "--from")?);
        let (host, port) = addresses[0].rsplit_once(':').unwrap_or_default();
        let mut environment = vec![
            ("PGHOST", host.trim_matches(['[', ']']).to_owned()),
            ("PGPORT", port.to_owned()),
            ("PGUSER", user.to_owned()),
            ("PGDATABASE", database.clone()),
            ("PGSSLMODE", mode.clone()),
            ("PGTZ", "UTC".to_owned()),
            ("PGAPPNAME", APPLICATION.to_owned()),
            (
                "PGOPTIONS",
                format!("{} -c standard_conforming_strings=on -c role=none", config.get_options().unwrap_or_default()),
            ),
        ];
        environment.extend(roots.clone().map(|path| ("PGSSLROOTCERT", path)));
        environment.extend(config.get_password().map(|it| ("PGPASSWORD", String::from_utf8_lossy(it).into_owned())));
        let tls = match (mode.as_str(), roots) {
            ("disable", _) => None,
            ("allow" | "prefer", _) | ("require", None) => Some(tls_config(None)),
            ("require" | "verify-ca" | "verify-full", Some(path)) => Some(tls_config(Some(&path))),
            ("verify-ca" | "verify-full", None) => {
                return Err(invalid(format!("sslmode={mode} needs sslrootcert=FILE")));
            }
            _ => return Err(invalid(format!("sslmode={mode} is unknown"))),
        };
        let (tls, is_tls_optional) = (tls.transpose().map_err(invalid)?, matches!(mode.as_str(), "allow" | "prefer"));
        config.application_name(APPLICATION);
        let timeout = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        let target = Target { addresses, config, tls, is_tls_optional, timeout };
        let mut server = Server::new("PostgreSQL", target, database);
        server.prelude = Some(FORBID_VIEWS);
        Ok(Self { server, environment })
    }

    /// Returns a text that tells this database from all others. Does not retry, so that a wrong URL is reported.
    pub(super) async fn identity(&self) -> Result<String> {
        let query = "SELECT system_identifier || '/' || current_database() FROM pg_control_system()";
        self.server.connect().await?.value(query).await
    }

    /// Waits until no other process switches or aborts the migration. Returns a session that excludes them, and without
    /// which [`Server::change`] fails.
    pub(super) async fn lock(&self) -> Result<Session> {
        persist(async || {
            let mut session = self.server.connect().await?;
            if session.value(&format!("SELECT pg_try_advisory_lock({LOCK_KEY})")).await? != "t" {
                let holder = format!(
                    "SELECT pid FROM pg_locks l, pg_database d WHERE granted AND locktype = 'advisory' \
                     AND (classid::bigint << 32 | objid::bigint) = {LOCK_KEY} \
                     AND l.database = d.oid AND datname = current_database()"
                );
                report(&format!(
                    "waiting for another `flotilla migrate`, which is switching or aborting; if it hangs, run in \
                     PostgreSQL: SELECT pg_terminate_backend({})",
                    session.value(&holder).await?
                ));
                session.query(&format!("SELECT pg_advisory_lock({LOCK_KEY})")).await?;
            }
            let id = session.value("SELECT pg_backend_pid()").await?;
            self.server.set_fence(Some(format!("SELECT FROM pg_locks WHERE pid = {id} AND locktype = 'advisory'")));
            Ok(session)
        })
        .await
    }

    /// Opens a connection that accepts the commands of replication.
    pub(super) async fn connect_for_replication(&self) -> Result<Session> {
        // No feedback is sent while a large transaction is applied.
        let parameters = [("replication", "database"), ("wal_sender_timeout", "0")];
        self.server.connect_with(&self.server.database, &parameters).await
    }

    /// Runs `pg_dump` for the schema, with further `arguments`, and returns its output.
    pub(super) async fn dump(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new("pg_dump");
        command.args(["--no-password", "--no-publications", "--no-subscriptions", "--encoding=UTF8"]).args(arguments);
        command.envs(self.environment.iter().cloned()).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|error| {
            Failure::new(format!(
                "cannot run pg_dump: {error}\nhint: install the client programs of the source's version"
            ))
        })?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let message = String::from_utf8_lossy(&output.stderr).trim_end().to_owned();
        let is_transient = ["connection to server", "terminating connection", "closed the connection"];
        Err(if is_transient.iter().any(|words| message.contains(words)) {
            Failure::Transient(message)
        } else if message.contains("permission denied") {
            Failure::new(format!("{message}\nhint: drop that object, or grant the user in --from access to it"))
        } else {
            Failure::new(message)
        })
    }

    /// Returns the statements that create the schema, without those that only change the settings of the session.
    pub(super) async fn statements(&self, arguments: &[&str]) -> Result<Vec<Statement>> {
        let (text, mut statements) = (self.dump(arguments).await?, Vec::new());
        let mut keep = |item| {
            if let Item::Statement(statement) = item {
                statements.extend(Some(statement).filter(|it| !it.starts_with(&["SET", "SELECT"])));
            }
            true
        };
        dump::read(&mut &text[..], &mut keep).map_err(|error| Failure::new(error.to_string()))?;
        Ok(statements)
    }
}

/// Returns a configuration that verifies the server's certificate and name with the CAs in the file `roots`. Without
/// one it only encrypts, as libpq does.
#[expect(deprecated, reason = "ring is the only TLS provider in this build")]
fn tls_config(roots: Option<&str>) -> Result<Arc<ClientConfig>, String> {
    let provider = crypto::ring::default_provider();
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    let Some(path) = roots else {
        return Ok(Arc::new(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()));
    };
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates.map_err(|error| format!("cannot read {path}: {error}"))?);
    Ok(Arc::new(builder.with_root_certificates(store).with_no_client_auth()))
}

#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    // A signature by an unknown key proves nothing, and rustls cannot parse all certificates that libpq accepts.
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// A column of the source.
pub(super) struct Column {
    pub(super) name: String,
    /// The type in SQL syntax.
    pub(super) ty: String,
    /// The OID and the modifier of the type.
    pub(super) type_id: (u32, i32),
    /// Whether the column is in the index by which rows are found: the replica identity, or else the primary key.
    pub(super) is_key: bool,
    /// Whether it is `GENERATED ALWAYS AS IDENTITY`.
    pub(super) is_identity: bool,
}

/// A table of the source.
pub(super) struct Table {
    pub(super) id: u32,
    /// The qualified and quoted name.
    pub(super) name: String,
    /// The columns that are replicated, which leaves out the generated ones.
    pub(super) columns: Vec<Column>,
    pub(super) generated: Vec<String>,
    /// Whether one of those is in the replica identity or the primary key.
    pub(super) has_generated_key: bool,
    pub(super) estimated_rows: u64,
    /// Why the table cannot be replicated, and what to do.
    pub(super) problem: Option<&'static str>,
}

impl Table {
    /// Reads all tables of a database, the smallest first.
    pub(super) async fn read_all(session: &mut Session) -> Result<Vec<Self>> {
        let query = format!(
            "SELECT t.oid, t.nspname, t.relname, greatest(t.reltuples, 0)::bigint, t.relpersistence, t.relreplident, \
                 pg_has_role(t.relowner, 'USAGE'), a.attname, format_type(a.atttypid, a.atttypmod), a.atttypid, \
                 a.atttypmod, a.attidentity, a.attgenerated, EXISTS (SELECT FROM pg_index i WHERE i.indrelid = t.oid \
                     AND CASE t.relreplident WHEN 'i' THEN i.indisreplident ELSE i.indisprimary END \
                     AND i.indimmediate AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])) \
             FROM (SELECT c.*, n.nspname FROM {USER_RELATIONS} AND c.relkind = 'r') t \
             LEFT JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped \
             ORDER BY t.relpages, t.oid, a.attnum"
        );
        Ok(session.query(&query).await?.chunk_by(|a, b| a[0] == b[0]).map(Self::from_rows).collect())
    }

    /// Builds a table from the rows of its columns.
    fn from_rows(rows: &[Vec<String>]) -> Self {
        let [id, schema, name, estimate, persistence, identity, is_owned, ..] = &rows[0][..] else {
            unreachable!("the query has more columns");
        };
        let (mut columns, mut generated, mut has_generated_key) = (Vec::new(), Vec::new(), false);
        for row in rows {
            let [.., name, ty, type_id, modifier, kind, storage, is_key] = &row[..] else { continue };
            if !storage.is_empty() {
                generated.push(name.clone());
                has_generated_key |= is_key == "t";
            } else if !name.is_empty() {
                let type_id = (type_id.parse().unwrap_or(0), modifier.parse().unwrap_or(-1));
                let (is_key, is_identity) = (is_key == "t", kind == "a");
                columns.push(Column { name: name.clone(), ty: ty.clone(), type_id, is_key, is_identity });
            }
        }
        let has_key = columns.iter().any(|column| column.is_key) && !has_generated_key;
        columns.iter_mut().for_each(|column| column.is_key &= has_key);
        let problems = [
            (persistence != "p", "is unlogged: run ALTER TABLE ... SET LOGGED"),
            (columns.is_empty(), "has no columns: drop it"),
            (
                identity != "f" && (identity == "n" || !has_key),
                "has no usable replica identity: add a primary key, or run ALTER TABLE ... REPLICA IDENTITY FULL",
            ),
            (is_owned != "t", "belongs to another role: connect as its owner, or as a superuser"),
        ];
        Self {
            id: id.parse().unwrap_or(0),
            name: format!("{}.{}", identifier(schema), identifier(name)),
            columns,
            generated,
            has_generated_key,
            estimated_rows: estimate.parse().unwrap_or(0),
            problem: problems.into_iter().find_map(|(applies, problem)| applies.then_some(problem)),
        }
    }

    pub(super) fn has_key(&self) -> bool {
        self.columns.iter().any(|column| column.is_key)
    }

    /// Returns the quoted names of the replicated columns, separated by commas.
    pub(super) fn column_list(&self) -> String {
        Vec::from_iter(self.columns.iter().map(|column| identifier(&column.name))).join(", ")
    }

    /// Returns the names of `tables`, separated by commas.
    pub(super) fn list(tables: &[Self]) -> String {
        Vec::from_iter(tables.iter().map(|table| table.name.as_str())).join(", ")
    }

    /// Returns the statement that creates the publication `name` for `tables`, or replaces it.
    pub(super) fn publish(name: &str, tables: &[Self]) -> String {
        // `FOR ALL TABLES` would make the updates of a new table without a replica identity fail.
        let clause = if tables.is_empty() { "" } else { "FOR TABLE" };
        format!("DROP PUBLICATION IF EXISTS {name}; CREATE PUBLICATION {name} {clause} {}", Self::list(tables))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_tls_are_taken_from_both_kinds_of_connection_string() {
        for url in [
            "postgresql://ann@pg/shop?sslmode=disable&connect_timeout=3",
            "sslmode=disable host=pg user=ann dbname=shop",
        ] {
            let source = Source::new(url).unwrap();
            assert!(source.server.target.tls.is_none());
            assert_eq!((&*source.server.target.addresses[0], &*source.server.database), ("pg:5432", "shop"));
        }
        for text in [
            "sslmode = require",
            "\tsslmode='require'",
            "sslmode=prefer sslmode=require",
            "password='sslmode=disable \\'' sslmode=require",
        ] {
            let target = Source::new(&format!("host=pg user=ann {text} dbname=shop")).unwrap().server.target;
            assert!(target.tls.is_some() && !target.is_tls_optional, "{text}");
        }
        let error = |url| Source::new(url).err().unwrap().to_string();
        assert!(error("postgresql://ann@pg/shop?sslmode=verify-full&sslrootcert=/missing").contains("cannot read"));
        assert!(error("postgresql://pg/shop").contains("name the user"));
    }
}
