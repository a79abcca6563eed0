//! Ports that belong to one test, even while nothing listens on them.
//!
//! Clients and peers keep dialling a node after it has stopped. If its ports were free, they could reach a node of
//! another test. Each port is therefore reserved until the test program exits, by a socket that is bound but does not
//! listen. Linux assigns such a port neither to a bind to port 0 nor to an outgoing connection, in any process, and
//! refuses connections to it. A server that names the port can still listen on it, since both set `SO_REUSEADDR`.

use std::net::{Ipv4Addr, SocketAddr};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket};

/// In the configuration of a node or a gateway, asks the fixture for a newly reserved port at each start.
pub const ANY_PORT: &str = "127.0.0.1:0";

/// Reserves a loopback address, which refuses connections until the caller listens on it.
pub fn reserve() -> SocketAddr {
    // The reservations of all tests exceed the usual soft limit of 1,024 open files.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address
}

/// Returns a listener on a reserved port, for a proxy or a fake peer.
pub async fn listen() -> TcpListener {
    TcpListener::bind(reserve()).await.unwrap()
}

/// Replaces each [`ANY_PORT`] by a reserved address.
pub(super) fn assign<'a>(addresses: impl Iterator<Item = &'a mut String>) {
    addresses.filter(|address| *address == ANY_PORT).for_each(|address| *address = reserve().to_string());
}
