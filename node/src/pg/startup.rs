//! The start of a connection: the startup message, authentication, and cancel requests.
//!
//! With TLS, a client authenticates with a certificate for the user that it names, or else with SCRAM. With
//! `--insecure`, it only names an existing user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use flotilla_security::password::{CLIENT_ITERATIONS, Verifier};
use flotilla_sql_lite::{ConnectOptions, Login, Session, SqlError, SqlState};
use flotilla_system::auth::NAME_BYTES_MAX;
use pgwire::messages::startup::{Authentication, BackendKeyData, NegotiateProtocolVersion, SecretKey};
use ring::digest;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::backend::{Writer, connection_lost};
use super::frontend::{Frame, STARTUP_BYTES_MAX, Startup, split_frame, tag, violation};
use super::input::Input;
use super::scram::{Exchange, MECHANISM};
use super::{CUT_OFF, RETRY_HINT, Server, connection};
use crate::auth::{Principal, Source, audit};
use crate::listener::{Connection, Control, Stream};
use crate::rpc::Buffers;

/// An authentication may take this many handshake timeouts, by default a minute as in PostgreSQL. Clients compute for
/// SCRAM, which takes long if hundreds log in from one machine.
const LOGIN_TIMEOUT_FACTOR: u32 = 6;

/// Serves one connection until it closes.
pub(super) async fn run(server: Arc<Server>, buffers: Buffers, Connection { stream, control, .. }: Connection) {
    let (tls, socket) = (stream.tls_parameters(), stream.descriptor());
    let (reader, writer) = tokio::io::split(stream);
    let mut handshake =
        Handshake { server: &server, control: &control, reader, input: BytesMut::new(), writer: Writer::new(writer) };
    let closing = server.closing.lock().child_token();
    match handshake.run(tls, &closing).await {
        Ok(Some((session, principal, _counted))) => {
            let Handshake { reader, input: buffer, writer, .. } = handshake;
            let input = Input { reader, buffer, buffers, principal: principal.clone(), departure: session.departure() };
            connection::run(&server, session, principal, input, writer, socket, &closing).await;
        }
        // libpq reports a cancel request as failed if its TLS connection ends abruptly.
        Ok(None) => handshake.writer.shut_down().await,
        Err(error) => handshake.writer.close(&error).await,
    }
}

struct Handshake<'a> {
    server: &'a Server,
    control: &'a Control,
    reader: ReadHalf<Stream>,
    input: BytesMut,
    writer: Writer,
}

fn rejected(message: impl Into<String>) -> SqlError {
    SqlError::new(SqlState::INVALID_AUTHORIZATION_SPECIFICATION, message)
}

fn not_ready(reason: &str) -> SqlError {
    SqlError::new(SqlState::CANNOT_CONNECT_NOW, format!("the node cannot accept connections now: {reason}"))
        .with_hint(RETRY_HINT)
}

impl Handshake<'_> {
    /// Returns the new session, or `None` for a cancel request. A drain waits until the receiver is dropped.
    async fn run(
        &mut self,
        tls: Option<(String, String)>,
        closing: &CancellationToken,
    ) -> Result<Option<(Session, Principal, watch::Receiver<()>)>, SqlError> {
        let server = self.server;
        let mut parameters = match self.read(false).await?.into_startup()? {
            // libpq before version 17 sends these without TLS. The secret key is their only credential.
            Startup::Cancel { process_id, secret } => {
                if let Some((engine, _)) = server.engine.get() {
                    server.cancel_limiter.cancel(engine.clone(), process_id, secret, self.control.info.remote).await;
                }
                return Ok(None);
            }
            Startup::Connect { minor_version, parameters } => self.negotiate(minor_version, parameters)?,
        };
        if self.control.info.secure && tls.is_none() {
            let user = parameters.get("user").map(String::as_str);
            return Err(self
                .reject_login(user, "this server requires TLS")
                .with_hint("Connect with sslmode=verify-full."));
        }
        let user = parameters.remove("user").filter(|user| (1..=NAME_BYTES_MAX).contains(&user.len()));
        let user = user.ok_or_else(|| rejected("the startup message has no valid user name"))?;
        // The session is counted first, so that a drain either rejects it or waits for it.
        let counted = server.sessions.subscribe();
        let is_open = server.drains.load(Ordering::SeqCst) == 0 && !server.closing.lock().is_cancelled();
        let engine = server.engine.get().filter(|_| server.context.router().is_some() && is_open);
        let (engine, instance) = engine.ok_or_else(|| not_ready(&server.context.not_serving().unwrap_or_default()))?;
        server.context.cut_off().map_or(Ok(()), |reason| Err(not_ready(&reason)))?;
        // libpq tries the next host only if the rejection comes before the authentication has succeeded.
        if engine.is_cut_off().await {
            return Err(not_ready(CUT_OFF));
        }
        // The connection can still be evicted until it has authenticated.
        self.control.set_handshake_done();
        let limit = self.control.handshake_timeout.saturating_mul(LOGIN_TIMEOUT_FACTOR);
        let principal = match closing.run_until_cancelled(timeout(limit, self.authenticate(&user))).await {
            Some(Ok(result)) => result?,
            Some(Err(_)) => return Err(rejected(format!("the authentication was not complete after {limit:?}"))),
            None => return Err(not_ready("it is draining or shutting down")),
        };
        self.control.info.set_authenticated();
        self.control.info.charge_to(&principal.consumer()).map_err(|cause| {
            SqlError::new(SqlState::TOO_MANY_CONNECTIONS, format!("too many connections for role \"{user}\": {cause}"))
                .with_hint("Close idle connections, connect to another node, or raise --connections-max.")
        })?;
        self.writer.push(&Authentication::Ok)?;

        let (process_id, cancel_secret) = (server.unused_process_id(engine, *instance)?, rand::random());
        let database = parameters.remove("database").filter(|name| !name.is_empty()).unwrap_or_else(|| user.clone());
        let settings = parameters.into_iter().collect();
        let (client_address, server_address) = (Some(self.control.info.remote), self.control.info.local);
        let login = Login {
            password: principal.password(),
            is_insecure: !self.control.info.secure,
            auditor: principal.auditor(),
        };
        let mut server_settings = server.settings.get().cloned().unwrap_or_default();
        server_settings.push(("ssl", self.control.info.secure.to_string()));
        let cluster = server.context.identity().map_or(0, |(cluster, _)| i128::from_be_bytes(cluster.0));
        let options = ConnectOptions {
            user,
            login,
            database,
            settings,
            server_settings,
            client_address,
            server_address,
            system_identifier: (cluster >> 64) as i64 & i64::MAX,
            tls,
            process_id,
            cancel_secret,
        };
        let mut session = match engine.connect(options).await {
            Ok(session) => session,
            // The catalog or the clock is unavailable. Clients retry a login after 57P03, but not after 58000.
            Err(error) if error.state == SqlState::SYSTEM_ERROR => return Err(not_ready(&error.message)),
            Err(error) => return Err(error),
        };
        for warning in session.take_startup_warnings() {
            self.writer.push_output(warning)?;
        }
        self.writer.push(&BackendKeyData::new(process_id, SecretKey::I32(cancel_secret)))?;
        Ok(Some((session, principal, counted)))
    }

    /// Declines newer minor versions and protocol extensions, and returns the other parameters.
    fn negotiate(
        &mut self,
        minor_version: u16,
        parameters: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, SqlError> {
        let (extensions, parameters): (BTreeMap<_, _>, _) =
            parameters.into_iter().partition(|(name, _)| name.starts_with("_pq_."));
        if minor_version > 0 || !extensions.is_empty() {
            self.writer.push(&NegotiateProtocolVersion::new(3 << 16, extensions.into_keys().collect()))?;
        }
        Ok(parameters)
    }

    async fn authenticate(&mut self, user: &str) -> Result<Principal, SqlError> {
        let (cache, info) = (self.server.context.catalog(), &self.control.info);
        let by_password = info.secure && info.certificate.is_none();
        // A new user or password must work at once on every node, and an old password must not. A node that is
        // cut off from the system range uses its copy, as it does for all other requests.
        if (by_password && !cache.is_unreachable()) || cache.current().privileges(user).is_none() {
            cache.refresh().await;
            if !cache.current().is_loaded() {
                return Err(not_ready("it has not read the users yet"));
            }
        }
        if by_password {
            return self.check_password(user).await;
        }
        if info.certificate.as_ref().is_some_and(|certificate| certificate.subject != user) {
            return Err(self.reject_login(Some(user), &format!("the client certificate is not for user \"{user}\"")));
        }
        if cache.current().privileges(user).is_none() {
            return Err(self.reject_login(Some(user), &format!("user \"{user}\" does not exist")));
        }
        Ok(Principal::of_sql_connection(user, info, cache))
    }

    /// Audits a failed login, and returns its error.
    fn reject_login(&self, user: Option<&str>, cause: &str) -> SqlError {
        audit::failed_login(user, self.control.info.remote, cause);
        rejected(cause)
    }

    /// Runs a SCRAM exchange. An unknown user goes through the same steps, and gets the same error.
    async fn check_password(&mut self, user: &str) -> Result<Principal, SqlError> {
        let (server, remote) = (self.server, self.control.info.remote);
        let stored = server.context.catalog().current().verifier(user);
        let has_expired = server.context.catalog().current().has_expired_password(user, SystemTime::now());
        let (verifier, salt, iterations) = match &stored {
            Some((verifier, _)) => (verifier.clone(), verifier.salt().to_vec(), verifier.iterations().get()),
            None => {
                // The salt must be the same at each attempt and on each node, like a real one.
                let (cluster, verifier) = (server.context.identity().map(|(id, _)| id), Verifier::unmatchable());
                let hash = digest::digest(&digest::SHA256, format!("{cluster:?}{user}").as_bytes());
                let salt = hash.as_ref()[..verifier.salt().len()].to_vec();
                // Both counts are common among real users, so neither shows that a user exists.
                let counts = [verifier.iterations().get(), *CLIENT_ITERATIONS.start()];
                let iterations = counts[usize::from(hash.as_ref()[salt.len()] & 1)];
                (verifier, salt, iterations)
            }
        };
        let (mechanism, first) =
            self.challenge(Authentication::SASL(vec![MECHANISM.to_owned()])).await?.into_sasl_initial()?;
        if mechanism != MECHANISM {
            return Err(violation("client selected an invalid SASL authentication mechanism"));
        }
        let nonce = STANDARD.encode(rand::random::<[u8; 18]>());
        let exchange = Exchange::begin(&first, &salt, iterations, &nonce)?;
        let last = self.challenge(Authentication::SASLContinue(exchange.server_first.clone().into())).await?;

        let (source, mut throttle) = (Source::new(remote.ip(), user), server.context.login_throttle().lock());
        if let Some(delay) = throttle.delay(&source, Instant::now()) {
            audit::throttled_login();
            return Err(rejected(format!("too many failed logins; retry in {} s", delay.as_secs_f64().ceil())));
        }
        let valid = stored.as_ref().filter(|_| !has_expired);
        let Some((signature, (_, generation))) = exchange.finish(&last.body, &verifier)?.zip(valid) else {
            throttle.record_failure(source, Instant::now());
            let cause = match stored {
                Some(_) if has_expired => "the password has expired",
                Some(_) => "wrong password",
                None => "unknown user, or the user has no password",
            };
            audit::password_login(user, remote, Err(cause));
            let message = format!("password authentication failed for user \"{user}\"");
            return Err(SqlError::new(SqlState::INVALID_PASSWORD, message));
        };
        throttle.record_success(&source);
        audit::password_login(user, remote, Ok(()));
        self.writer.push(&Authentication::SASLFinal(signature.into()))?;
        Ok(Principal::of_sql_password(user, *generation, remote, server.context.catalog()))
    }

    /// Sends an authentication request, and returns the response.
    async fn challenge(&mut self, request: Authentication) -> Result<Frame, SqlError> {
        self.writer.push(&request)?;
        self.writer.flush().await?;
        let response = self.read(true).await?;
        if response.tag == tag::PASSWORD { Ok(response) } else { Err(violation("expected a SASL response")) }
    }

    async fn read(&mut self, tagged: bool) -> Result<Frame, SqlError> {
        loop {
            if let Some(frame) = split_frame(&mut self.input, tagged, STARTUP_BYTES_MAX)? {
                return Ok(frame);
            }
            if self.reader.read_buf(&mut self.input).await.map_err(connection_lost)? == 0 {
                return Err(connection_lost("end of file"));
            }
        }
    }
}
