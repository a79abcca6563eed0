//! Connects the SQL engine to those of other nodes and gateways, for signals and for the activity of the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::internal::session_signal::{Cause, Function};
use flotilla_proto::internal::{self as wire, SessionSignal};
use flotilla_sql_lite::{
    ActivityQuery, ClusterActivity, Engine, RemoteSessions, Signal, SignalOutcome, SqlError, SqlState,
};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join};
use serde::Serialize;

use crate::peer::Peers;

/// Time limit for the lock waits of the store, whose threads may wait for a stalled disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of lock waits that each shard of a store reports.
const SHARD_WAITS_MAX: usize = 20_000;

/// Lets `engine` list and signal the sessions of other processes, and lets those do the same with its sessions.
pub(super) fn connect(engine: &Engine, peers: &Arc<Peers>) {
    let sessions = PeerSessions { engine: engine.clone(), peers: Arc::clone(peers) };
    engine.set_remote_sessions(sessions.clone());
    peers.set_reporter(Box::new(move |query| {
        let PeerSessions { engine, peers } = sessions.clone();
        Box::pin(async move {
            let report = own_activity(&engine, &peers, serde_json::from_slice(&query).unwrap_or_default()).await;
            off_runtime(move || encode(&report)).await
        })
    }));
    let engine = engine.clone();
    peers.set_signal_handler(move |SessionSignal { process_id, cause }| {
        let signal = match cause {
            Some(Cause::Secret(secret)) => Signal::CancelRequest { secret },
            Some(Cause::Function(Function { terminate, user, is_admin })) => {
                Signal::Function { terminate, user, is_admin }
            }
            None => return wire::SignalOutcome::Denied,
        };
        match engine.signal_local(process_id, &signal) {
            SignalOutcome::Delivered => wire::SignalOutcome::Delivered,
            SignalOutcome::NotFound => wire::SignalOutcome::NotFound,
            SignalOutcome::Denied => wire::SignalOutcome::Denied,
        }
    });
}

/// Returns the activity of this process, with the lock waits in the ranges that it leads.
pub(crate) async fn own_activity(engine: &Engine, peers: &Peers, query: ActivityQuery) -> ClusterActivity {
    let (engine, (node, name)) = (engine.clone(), peers.process());
    let stalled = format!("{name}: its store did not report the lock waits within {STORE_TIMEOUT:?}");
    let too_many = format!("{name}: it has too many lock waits to list all");
    let waits = async {
        let Some(store) = peers.store().filter(|_| query.sessions) else { return Some(Vec::new()) };
        tokio::time::timeout(STORE_TIMEOUT, store.lock_waits(SHARD_WAITS_MAX)).await.ok().flatten()
    };
    let (mut report, waits) = join(off_runtime(move || engine.report_activity(query, node, &name)), waits).await;
    match waits {
        Some(waits) => {
            report.missing.extend((waits.len() >= SHARD_WAITS_MAX).then_some(too_many));
            report.waits = waits;
        }
        None => report.missing.push(stalled),
    }
    report
}

/// Runs `work`, whose time grows with the number of sessions, where it delays no request.
async fn off_runtime<T: Default + Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_default()
}

fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the keys of all maps are numbers").into()
}

#[derive(Clone)]
struct PeerSessions {
    engine: Engine,
    peers: Arc<Peers>,
}

impl RemoteSessions for PeerSessions {
    fn collect(&self, query: ActivityQuery) -> BoxFuture<'_, ClusterActivity> {
        let both = join(own_activity(&self.engine, &self.peers, query), self.peers.collect_reports(encode(&query)));
        Box::pin(both.then(|(mut all, others)| {
            off_runtime(move || {
                all.missing.extend(others.missing);
                for report in others.reports {
                    let malformed = |error| ClusterActivity::missing(format!("a report is malformed: {error}"));
                    all.merge(serde_json::from_slice(&report).unwrap_or_else(malformed));
                }
                all
            })
        }))
    }

    fn signal(&self, process_id: i32, signal: Signal) -> BoxFuture<'_, Result<SignalOutcome, SqlError>> {
        let cause = Some(match signal {
            Signal::CancelRequest { secret } => Cause::Secret(secret),
            Signal::Function { terminate, user, is_admin } => Cause::Function(Function { terminate, user, is_admin }),
        });
        let failed = move |reason: &str| {
            SqlError::new(SqlState::SYSTEM_ERROR, format!("could not signal process {process_id}: {reason}"))
        };
        Box::pin(async move {
            match self.peers.signal_remote_session(&SessionSignal { process_id, cause }).await {
                Ok(wire::SignalOutcome::Delivered) => Ok(SignalOutcome::Delivered),
                Ok(wire::SignalOutcome::NotFound) => Ok(SignalOutcome::NotFound),
                Ok(wire::SignalOutcome::Denied) => Ok(SignalOutcome::Denied),
                Ok(wire::SignalOutcome::Unspecified) => Err(failed("its node or gateway reported an unknown outcome")),
                Err(status) => Err(failed(status.message())),
            }
        })
    }
}
