//! The negotiation with which a PostgreSQL client requests TLS (PostgreSQL manual, section 55.2.10).

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::mismatch::TLS_FIRST_BYTE;

const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
/// `peek` cannot wait for more bytes than are there, so a partial request is checked again after this time.
const PARTIAL_REQUEST_PAUSE: Duration = Duration::from_millis(10);
/// The protocol has no pings. TCP keepalive ends the session of a client that has vanished, and so frees its locks.
pub(super) const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10)).with_retries(3);

/// Responds to the client's requests for encryption, and returns whether a TLS handshake follows.
///
/// Nothing beyond a request is read, so plaintext that an attacker appends is never taken for part of the session.
pub(super) async fn negotiate(socket: &mut TcpStream, offers_tls: bool) -> io::Result<bool> {
    SockRef::from(&*socket).set_tcp_keepalive(&KEEPALIVE)?;
    let mut request = [0; 8];
    loop {
        match socket.peek(&mut request).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            // Since version 17, libpq can start with the handshake.
            _ if request[0] == TLS_FIRST_BYTE => return Ok(true),
            1..8 => tokio::time::sleep(PARTIAL_REQUEST_PAUSE).await,
            _ if request == SSL_REQUEST || request == GSS_REQUEST => {
                socket.read_exact(&mut request).await?;
                let accepts = offers_tls && request == SSL_REQUEST;
                socket.write_all(if accepts { b"S" } else { b"N" }).await?;
                if accepts {
                    return Ok(true);
                }
            }
            _ => return Ok(false),
        }
    }
}
