//! Responses to clients that use TLS on a plaintext port or the reverse. Closing the socket would leave them with a
//! bare "connection reset", so they get an explanation in the protocol that they appear to speak.

use std::convert::Infallible;
use std::future::ready;
use std::io;

use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;

/// The first byte of a TLS handshake record (RFC 8446, section 5.1).
pub(super) const TLS_FIRST_BYTE: u8 = 0x16;

/// Fails every RPC of a plaintext gRPC client with an explanation, until the client closes the connection.
pub(super) async fn explain_to_grpc_client(socket: TcpStream) -> io::Result<()> {
    let message = "this port requires TLS, but the connection is plaintext; use --certs-dir instead of --insecure";
    let respond = service_fn(|_| ready(Ok::<_, Infallible>(Status::unauthenticated(message).into_http::<Body>())));
    let mut settings = Builder::new(TokioExecutor::new());
    settings.max_concurrent_streams(8).initial_connection_window_size(64 << 10);
    settings.serve_connection(TokioIo::new(socket), respond).await.map_err(io::Error::other)
}

/// Sends `message` as an HTTP/1 error. A TLS client cannot read it, but reports that the server does not speak TLS.
pub(super) async fn explain_in_text(mut socket: TcpStream, message: &str) -> io::Result<()> {
    let response = format!("HTTP/1.0 400 Bad Request\r\ncontent-type: text/plain\r\n\r\n{message}\n");
    socket.write_all(response.as_bytes()).await?;
    close_after_client(socket).await
}

/// Ends the output, and discards the input until the client closes the connection. Closing a socket that has unread
/// input sends a TCP reset, which can reach the client before it has read the explanation.
pub(super) async fn close_after_client(mut socket: TcpStream) -> io::Result<()> {
    socket.shutdown().await?;
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}
