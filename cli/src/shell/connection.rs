//! A connection that runs queries with the simple query protocol (PostgreSQL manual, section 55.2.2).
//!
//! tokio-postgres logs in and cancels queries. It does not run them, because its client hides the command tags, the
//! column types and the transaction status, and cannot take part in a `COPY` that a simple query starts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotilla_security::tls::{is_certificate_rejection, server_name};
use postgres_protocol::message::backend::{DataRowBody, ErrorFields, Message};
use postgres_protocol::message::frontend;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::fallible_iterator::FallibleIterator;
use tokio_postgres::{CancelToken, Config, NoTls};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use super::error::{Error, Report, with_causes};
use super::output::{Column, Row};

const READ_BYTES: usize = 64 << 10;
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
    /// The limit for connecting to one address, and for sending a cancel request.
    pub(super) timeout: Duration,
}

impl Target {
    /// Connects to the first address that is available. A rejected login is not repeated at the other addresses.
    pub(super) async fn connect(&self, database: &str) -> Result<Connection, Error> {
        let (mut failures, mut is_rejected) = (Vec::new(), false);
        for address in &self.addresses {
            let error = match self.within_timeout(self.log_in(address, database)).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            let unavailable = [SqlState::CANNOT_CONNECT_NOW, SqlState::TOO_MANY_CONNECTIONS];
            let reason = match error.get_ref().and_then(|error| error.downcast_ref::<tokio_postgres::Error>()) {
                Some(error) => match error.as_db_error() {
                    Some(error) if unavailable.contains(error.code()) => error.message().to_owned(),
                    Some(error) => return Err(login_report(error).into_error("")),
                    None => {
                        is_rejected |= rejects_certificate(error);
                        with_causes(error)
                    }
                },
                None => error.to_string(),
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
            connection.cancel_token.cancel_query_raw(&mut stream, NoTls).await.map_err(io::Error::other)?;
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

    async fn log_in(&self, address: &str, database: &str) -> io::Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE)?;
        let peer = socket.peer_addr()?;
        let mut stream = self.secure(socket, address).await?;
        // The login ends with `ReadyForQuery`, after which the server waits, so no input is lost with the driver.
        let (client, _) =
            self.config.clone().dbname(database).connect_raw(&mut stream, NoTls).await.map_err(io::Error::other)?;
        let (address, cancel_token) = (address.to_owned(), client.cancel_token());
        Ok(Connection { stream, input: BytesMut::new(), address, peer, cancel_token, status: Status::Idle })
    }

    /// Starts TLS, unless the shell runs with `--insecure`. The certificate must be valid for the host of `address`.
    async fn secure(&self, mut socket: TcpStream, address: &str) -> io::Result<Box<dyn Stream>> {
        let Some(tls) = &self.tls else { return Ok(Box::new(socket)) };
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        if socket.read_u8().await? != b'S' {
            return Err(io::Error::other("the server does not offer TLS for SQL; it may run with --insecure"));
        }
        let name = server_name(address).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::clone(tls)).connect(name, socket).await?))
    }
}

/// Returns whether a login failed because of the client's certificate. In TLS 1.3, the client learns that only when it
/// reads from the connection.
fn rejects_certificate(error: &tokio_postgres::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>()?.get_ref());
    cause.and_then(|cause| cause.downcast_ref()).is_some_and(is_certificate_rejection)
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
    cancel_token: CancelToken,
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
        self.stream.write_all(&output).await?;
        self.stream.flush().await
    }

    /// Returns the next event. Dropping the future loses nothing.
    pub(super) async fn receive(&mut self) -> io::Result<Event> {
        loop {
            while let Some(message) = Message::parse(&mut self.input)? {
                if let Some(event) = self.decode(message)? {
                    return Ok(event);
                }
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

fn login_report(error: &DbError) -> Report {
    Report {
        severity: error.severity().to_owned(),
        state: error.code().code().to_owned(),
        message: error.message().to_owned(),
        detail: error.detail().unwrap_or_default().to_owned(),
        hint: error.hint().unwrap_or_default().to_owned(),
        ..Report::default()
    }
}
