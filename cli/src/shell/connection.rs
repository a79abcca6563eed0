//! A connection that runs queries with the simple query protocol (PostgreSQL manual, section 55.2.2).
//!
//! It is built on postgres-protocol. The client of tokio-postgres hides the command tags, the column types and the
//! transaction status, cannot take part in a `COPY` that a simple query starts, and has no replication mode.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotilla_security::tls::{is_certificate_rejection, server_name};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{DataRowBody, ErrorFields, Message};
use postgres_protocol::message::frontend;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_postgres::fallible_iterator::FallibleIterator;
use tokio_postgres::{Config, config};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use super::error::{Error, Report};
use super::output::{Column, Row};

const READ_BYTES: usize = 64 << 10;
/// The SQLSTATEs of a server that is starting or stopping, and of one that has too many connections.
const UNAVAILABLE: [&str; 2] = ["57P03", "53300"];
/// A statement may run for any time, so only TCP keepalive detects a server that has vanished.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10)).with_retries(3);

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// Where and as whom to connect.
pub(super) struct Target {
    /// `host:port` pairs, in the order in which they are tried.
    pub(super) addresses: Vec<String>,
    /// The startup parameters and the password.
    pub(super) config: Config,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// Whether a server that does not offer TLS is accepted.
    pub(super) is_tls_optional: bool,
    /// The limit for connecting to one address, and for sending a cancel request.
    pub(super) timeout: Duration,
}

impl Target {
    /// Connects to the first address that is available. A rejected login is not repeated at the other addresses.
    pub(super) async fn connect(&self, database: &str) -> Result<Connection, Error> {
        self.connect_with(database, &[]).await
    }

    /// Like [`Self::connect`], with further startup `parameters`.
    pub(super) async fn connect_with(&self, database: &str, parameters: &[(&str, &str)]) -> Result<Connection, Error> {
        let (mut failures, mut is_rejected) = (Vec::new(), false);
        for address in &self.addresses {
            let reason = match self.within_timeout(self.log_in(address, database, parameters)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(report)) if UNAVAILABLE.contains(&report.state.as_str()) => report.message,
                Ok(Err(report)) => return Err(report.into_error("")),
                Err(error) => {
                    // In TLS 1.3, the client learns of this only when it reads from the connection.
                    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
                    is_rejected |= cause.is_some_and(is_certificate_rejection);
                    error.to_string()
                }
            };
            failures.push(format!("{address}: {reason}"));
        }
        let failures = failures.join("; ");
        Err(if is_rejected { Error::CertificateRejected(failures) } else { Error::Unreachable(failures) })
    }

    /// Sends a cancel request for the running query of `connection`.
    pub(super) async fn cancel(&self, connection: &Connection) -> io::Result<()> {
        self.within_timeout(async {
            let mut stream = self.secure(TcpStream::connect(connection.peer).await?, &connection.address).await?;
            let (mut request, (process, secret)) = (BytesMut::new(), connection.cancel_key);
            frontend::cancel_request(process, secret, &mut request);
            stream.write_all(&request).await?;
            stream.flush().await?;
            // The server closes the connection when it has acted. Until then, the request could hit the next query.
            let _ = stream.read_u8().await;
            Ok(())
        })
        .await
    }

    async fn within_timeout<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let timed_out =
            |_| Err(io::Error::other(format!("no response in {}", humantime::format_duration(self.timeout))));
        timeout(self.timeout, work).await.unwrap_or_else(timed_out)
    }

    async fn log_in(
        &self,
        address: &str,
        database: &str,
        parameters: &[(&str, &str)],
    ) -> io::Result<Result<Connection, Report>> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)?;
        let peer = socket.peer_addr()?;
        let (stream, address) = (self.secure(socket, address).await?, address.to_owned());
        let mut connection =
            Connection { stream, input: BytesMut::new(), address, peer, cancel_key: (0, 0), status: Status::Idle };
        let (config, mut output) = (&self.config, BytesMut::new());
        let user = config.get_user().unwrap_or_default();
        let optional = [("options", config.get_options()), ("application_name", config.get_application_name())];
        let optional = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let required = [("client_encoding", "UTF8"), ("user", user), ("database", database)];
        frontend::startup_message(required.into_iter().chain(optional).chain(parameters.iter().copied()), &mut output)?;
        let rejected = |state: &str, message: &str| {
            let (severity, state, message) = ("FATAL".to_owned(), state.to_owned(), message.to_owned());
            Ok(Err(Report { severity, state, message, ..Report::default() }))
        };
        if config.get_channel_binding() == config::ChannelBinding::Require {
            return rejected("28000", "channel_binding=require is not supported: use sslmode=verify-full");
        }
        // The exchange of SCRAM, from its start until the server has proved that it knows the password.
        let mut scram = None;
        loop {
            connection.write(&output.split()).await?;
            match (connection.next_message().await?, config.get_password(), &mut scram) {
                (Message::AuthenticationCleartextPassword, Some(password), None) => {
                    frontend::password_message(password, &mut output)?;
                }
                (Message::AuthenticationMd5Password(body), Some(password), None) => {
                    frontend::password_message(
                        md5_hash(user.as_bytes(), password, body.salt()).as_bytes(),
                        &mut output,
                    )?;
                }
                (Message::AuthenticationSasl(_), Some(password), None) => {
                    let exchange = scram.insert(ScramSha256::new(password, ChannelBinding::unsupported()));
                    frontend::sasl_initial_response(SCRAM_SHA_256, exchange.message(), &mut output)?;
                }
                (Message::AuthenticationSaslContinue(body), _, Some(exchange)) => {
                    exchange.update(body.data())?;
                    frontend::sasl_response(exchange.message(), &mut output)?;
                }
                (Message::AuthenticationSaslFinal(body), _, Some(exchange)) => {
                    exchange.finish(body.data())?;
                    scram = None;
                }
                (Message::AuthenticationOk | Message::ParameterStatus(_) | Message::NoticeResponse(_), _, None) => {}
                (Message::BackendKeyData(body), _, None) => {
                    connection.cancel_key = (body.process_id(), body.secret_key())
                }
                (Message::ReadyForQuery(_), _, None) => return Ok(Ok(connection)),
                (Message::ErrorResponse(body), ..) => return Ok(Err(report(body.fields())?)),
                (_, None, _) => return rejected("28P01", &format!("the server needs a password for the user {user}")),
                _ => return rejected("28000", "the server's method of authentication is not supported"),
            }
        }
    }

    /// Starts TLS, unless the shell runs with `--insecure`. The certificate must be valid for the host of `address`.
    async fn secure(&self, mut socket: TcpStream, address: &str) -> io::Result<Box<dyn Stream>> {
        let Some(tls) = &self.tls else { return Ok(Box::new(socket)) };
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        if socket.read_u8().await? != b'S' {
            if self.is_tls_optional {
                return Ok(Box::new(socket));
            }
            return Err(io::Error::other("the server does not offer TLS for SQL; it may run with --insecure"));
        }
        let name = server_name(address).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::clone(tls)).connect(name, socket).await?))
    }
}

/// The state of the transaction after the last query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Idle,
    InTransaction,
    Failed,
}

/// A part of the response to a query.
pub(super) enum Event {
    Columns(Vec<Column>),
    Row(Row),
    /// A statement has succeeded with this command tag.
    Complete(String),
    /// The server waits for [`Request::CopyData`], and then for `CopyDone` or `CopyFail`.
    CopyIn {
        is_binary: bool,
    },
    CopyOut,
    CopyData(Bytes),
    Notice(Report),
    /// A notification of `NOTIFY`, in the words of psql.
    Notification(String),
    Error(Report),
    /// The end of the response.
    Ready,
}

pub(super) enum Request<'a> {
    Query(&'a str),
    CopyData(&'a [u8]),
    CopyDone,
    CopyFail(&'a str),
    Terminate,
}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    input: BytesMut,
    pub(super) address: String,
    /// A cancel request must go to the same server, even if `address` resolves to several.
    peer: SocketAddr,
    /// The process id and the secret for a cancel request.
    cancel_key: (i32, i32),
    pub(super) status: Status,
}

impl Connection {
    pub(super) async fn send(&mut self, request: Request<'_>) -> io::Result<()> {
        let mut output = BytesMut::new();
        match request {
            Request::Query(sql) => frontend::query(sql, &mut output)?,
            Request::CopyData(data) => frontend::CopyData::new(data)?.write(&mut output),
            Request::CopyDone => frontend::copy_done(&mut output),
            Request::CopyFail(reason) => frontend::copy_fail(reason, &mut output)?,
            Request::Terminate => frontend::terminate(&mut output),
        }
        self.write(&output).await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Returns the next event. Dropping the future loses nothing.
    pub(super) async fn receive(&mut self) -> io::Result<Event> {
        loop {
            let message = self.next_message().await?;
            if let Some(event) = self.decode(message)? {
                return Ok(event);
            }
        }
    }

    async fn next_message(&mut self) -> io::Result<Message> {
        loop {
            // postgres-protocol lacks `CopyBothResponse`, which has the format of `CopyOutResponse`.
            if let Some(tag @ b'W') = self.input.first_mut() {
                *tag = b'H';
            }
            if let Some(message) = Message::parse(&mut self.input)? {
                return Ok(message);
            }
            self.input.reserve(READ_BYTES);
            match self.stream.read_buf(&mut self.input).await {
                Ok(1..) => {}
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                _ => return Err(io::Error::other("the server closed it")),
            }
        }
    }

    /// Returns `None` for a message that is of no interest to the shell.
    fn decode(&mut self, message: Message) -> io::Result<Option<Event>> {
        Ok(Some(match message {
            Message::RowDescription(body) => {
                Event::Columns(body.fields().map(|field| Ok(Column::new(field.name(), field.type_oid()))).collect()?)
            }
            Message::DataRow(body) => Event::Row(row(&body)?),
            Message::CommandComplete(body) => Event::Complete(body.tag()?.to_owned()),
            Message::CopyInResponse(body) => Event::CopyIn { is_binary: body.format() == 1 },
            Message::CopyOutResponse(_) => Event::CopyOut,
            Message::CopyData(body) => Event::CopyData(body.into_bytes()),
            Message::NoticeResponse(body) => Event::Notice(report(body.fields())?),
            Message::NotificationResponse(body) => {
                let (channel, payload, sender) = (body.channel()?, body.message()?, body.process_id());
                let payload = if payload.is_empty() { String::new() } else { format!(" with payload \"{payload}\"") };
                Event::Notification(format!(
                    "Asynchronous notification \"{channel}\"{payload} received from server process with PID {sender}."
                ))
            }
            Message::ErrorResponse(body) => Event::Error(report(body.fields())?),
            Message::ReadyForQuery(body) => {
                self.status = match body.status() {
                    b'T' => Status::InTransaction,
                    b'E' => Status::Failed,
                    _ => Status::Idle,
                };
                Event::Ready
            }
            _ => return Ok(None),
        }))
    }
}

fn row(body: &DataRowBody) -> io::Result<Row> {
    let text = |range| String::from_utf8_lossy(&body.buffer()[range]).into_owned();
    body.ranges().map(|range: Option<std::ops::Range<usize>>| Ok(range.map(text))).collect()
}

/// Decodes the fields of PostgreSQL manual, section 55.8.
fn report(mut fields: ErrorFields<'_>) -> io::Result<Report> {
    let mut report = Report::default();
    while let Some(field) = fields.next()? {
        let value = String::from_utf8_lossy(field.value_bytes()).into_owned();
        match field.type_() {
            b'S' => report.severity = value,
            b'C' => report.state = value,
            b'M' => report.message = value,
            b'D' => report.detail = value,
            b'H' => report.hint = value,
            b'W' => report.context = value,
            b'P' => report.position = value.parse().ok(),
            _ => {}
        }
    }
    Ok(report)
}
