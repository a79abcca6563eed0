//! Notices the clients that leave while their sessions are busy.
//!
//! A connection's own task cannot always do that: it stops reading while pipelined messages wait, and does not run at
//! all while its statement computes without yielding. One task therefore polls the sockets of all busy sessions.

use std::convert::Infallible;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_lite::Departure;
use parking_lot::Mutex;
use slab::Slab;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The sessions of a process, with their sockets.
#[derive(Default)]
pub(super) struct Departures(Mutex<Slab<(RawFd, Arc<Departure>)>>);

/// Keeps a session in [`Departures`] until it is dropped.
pub(super) struct Watched<'a> {
    departures: &'a Departures,
    key: usize,
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        self.departures.0.lock().remove(self.key);
    }
}

impl Departures {
    /// Adds a session. Drop the result before `socket` is closed, because its number may then be reused.
    pub(super) fn watch(&self, socket: RawFd, departure: Arc<Departure>) -> Watched<'_> {
        Watched { departures: self, key: self.0.lock().insert((socket, departure)) }
    }

    pub(super) async fn run(&self) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let sessions = self.0.lock();
            let busy = sessions.iter().map(|(_, session)| session).filter(|(_, departure)| departure.has_message());
            for (_, departure) in busy.filter(|(socket, departure)| departure.has_left() || has_hung_up(*socket)) {
                departure.enforce();
            }
        }
    }
}

/// Returns whether the other end has closed or reset the connection, even if data from before that is unread.
#[expect(unsafe_code, reason = "the socket belongs to another task, so it cannot be borrowed")]
fn has_hung_up(socket: RawFd) -> bool {
    // The kernel also reports POLLHUP and POLLERR.
    let mut events = libc::pollfd { fd: socket, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer is valid for one element, and the call does not block.
    unsafe { libc::poll(&raw mut events, 1, 0) > 0 }
}
