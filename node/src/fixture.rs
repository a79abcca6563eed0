//! Fixtures shared by the unit tests of this crate.

use std::io::{Read as _, Seek as _};
use std::sync::Arc;

use flotilla_types::{
    Generation, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, SplitExpiry, StoreId,
};

use crate::listener::{ConnectionLimits, FileBudget, Listener, Port, Sockets};

/// Returns a plaintext listener on an ephemeral loopback port.
pub(crate) async fn local_listener(port: Port) -> Listener {
    let sockets = Sockets::open(None, ConnectionLimits::default(), FileBudget::for_node(1024).unwrap()).await.unwrap();
    sockets.bind(port, "127.0.0.1:0").await.unwrap()
}

/// Returns the descriptor of range 7, which spans all keys and has a voter on each of the stores `1..=stores`.
pub(crate) fn range_on(stores: u64) -> RangeDescriptor {
    let replica = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
    RangeDescriptor {
        range: RangeId(7),
        span: KeySpan::ALL,
        generation: Generation(1),
        replicas: (1..=stores).map(replica).collect(),
        next_replica: ReplicaId(stores + 1),
        split_expiry: SplitExpiry::NONE,
    }
}

/// Returns the lines that `run` logs on this thread, each starting with its level.
pub(crate) fn capture_log(run: impl FnOnce()) -> Vec<String> {
    let mut file = Arc::new(tempfile::tempfile().unwrap());
    let logger = tracing_subscriber::fmt().with_writer(Arc::clone(&file));
    tracing::subscriber::with_default(logger.without_time().with_target(false).with_ansi(false).finish(), run);
    let mut text = String::new();
    file.rewind().unwrap();
    file.read_to_string(&mut text).unwrap();
    text.lines().map(|line| line.trim().to_owned()).collect()
}
