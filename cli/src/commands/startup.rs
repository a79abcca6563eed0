//! The commands `flotilla init` and `flotilla ready`, which an orchestrator runs while the nodes are still starting.
//!
//! Both contact only the given addresses, retry until a deadline that they never exceed, and report on standard error
//! what they are waiting for.

use std::time::Duration;

use flotilla_client::{Client, Error, Options, Readiness, Reason, TIMEOUT_MAX, readiness};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::cluster::cluster_id;
use crate::args::{Init, Ready};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Longest wait for a response before the command reports what it is waiting for, and connects again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadline of a wait, and the latest reason for waiting.
struct Wait {
    deadline: Instant,
    reason: Option<String>,
}

impl Wait {
    fn new(time: Duration) -> Self {
        Self { deadline: Instant::now() + time.min(TIMEOUT_MAX), reason: None }
    }

    /// Returns the remaining time, rounded up to a millisecond because it appears in error messages.
    fn left(&self) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        Duration::from_millis(u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX))
    }

    /// Reports `reason` if it is new, and pauses. Returns false at once if no time is left for another attempt.
    async fn retry(&mut self, reason: String) -> bool {
        if self.left() < 2 * RETRY_INTERVAL {
            return false;
        }
        if self.reason.as_ref() != Some(&reason) {
            print_stderr(&format!("retrying: {reason}"));
            self.reason = Some(reason);
        }
        sleep(RETRY_INTERVAL).await;
        true
    }
}

/// Initializes the cluster through the first `--host`. Repeating the request is safe, because a node bootstraps at most
/// once, and only after all nodes in its `--join` have confirmed that they have no cluster.
pub(super) async fn init(args: &Init, options: &Options, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let settings: Vec<_> = args.settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let (host, mut wait) = (args.common.host.first().cloned().unwrap_or_default(), Wait::new(args.common.timeout()));
    let id = loop {
        let attempt = async {
            // The connection attempt ends early, so that its own error is reported instead of the deadline.
            let mut options = options.clone();
            options.timeout = ATTEMPT_TIMEOUT.min(wait.left() * 3 / 4);
            Client::connect([&host], options).await?.with_timeout(wait.left()).init_with(&settings).await
        };
        let reason = match timeout_at(wait.deadline, attempt).await {
            Ok(Ok(id)) => break Some(id),
            Ok(Err(error)) if error.reason() == Some(Reason::AlreadyInitialized) => break None,
            Ok(Err(error)) if is_transient(&error) => error.to_string(),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => wait.reason.take().unwrap_or_else(|| format!("{host} did not respond")),
        };
        if !wait.retry(reason.clone()).await {
            return Err(Failure::TimedOut { waited: args.common.timeout(), reason });
        }
    };
    // An orchestrator may run the command several times, so an existing cluster is not a failure.
    let Some(id) = id else {
        if !settings.is_empty() {
            print_stderr("warning: --set applies only to a new cluster; use `flotilla settings set`");
        }
        output.result(&json!({ "created": false }), || "the cluster is already initialized".to_owned())?;
        return Ok(Outcome::Done);
    };
    let id = cluster_id(&id)?.ok_or(Error::BadResponse { message: "the cluster id is missing" })?;
    output.result(&json!({ "created": true, "cluster_id": id }), || format!("initialized cluster {id}"))?;
    Ok(Outcome::Done)
}

/// Checks each `--host` in turn, and stops at the first that is not ready.
pub(super) async fn ready(args: &Ready, options: &Options, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let mut wait = Wait::new(args.wait.unwrap_or(args.common.timeout()));
    // A wait leaves time for a new connection, which a load balancer may pass to another node.
    let attempt_timeout =
        args.wait.map_or(options.timeout, |total| options.timeout.min(ATTEMPT_TIMEOUT).min(total / 2));
    for host in &args.common.host {
        let state = loop {
            let mut options = options.clone();
            options.timeout = attempt_timeout.min(wait.left());
            let state = readiness(host, &options).await;
            let reason = match &state {
                Ok(Readiness::NotReady(reason)) => format!("{host} is not ready: {reason}"),
                Err(error) if is_transient(error) => error.to_string(),
                Ok(Readiness::Ready) | Err(_) => break state?,
            };
            if args.wait.is_none() || !wait.retry(reason).await {
                break state?;
            }
        };
        if let Readiness::NotReady(reason) = state {
            let result = json!({ "host": host, "ready": false, "reason": reason });
            output.result(&result, || format!("{host} is not ready: {reason}"))?;
            return Ok(Outcome::Negative);
        }
        output.result(&json!({ "host": host, "ready": true }), || format!("{host} is ready"))?;
    }
    Ok(Outcome::Done)
}

fn is_transient(error: &Error) -> bool {
    matches!(error, Error::Unreachable { .. } | Error::Ambiguous { .. })
        || matches!(error.reason(), Some(Reason::NodeNotServing | Reason::Overloaded))
}
