//! The session of a command that holds a lock, a group membership or a place in a double barrier.

use std::time::Duration;

use flotilla_client::{Client, Session};

use super::child::{self, Signals};
use crate::args::SessionArgs;
use crate::failure::{Failure, Outcome};
use crate::output::print_stderr;

/// Timeout for closing the session after an error, when the cluster is probably unreachable.
const CLOSE_AFTER_ERROR: Duration = Duration::from_secs(2);

/// A session, and the signal handlers that let the command close it before it exits.
pub(super) struct CommandSession {
    pub(super) session: Session,
    pub(super) signals: Signals,
    args: SessionArgs,
}

impl CommandSession {
    pub(super) async fn open(client: &Client, args: SessionArgs) -> Result<Self, Failure> {
        Ok(Self { session: client.session(args.ttl).await?, signals: Signals::install()?, args })
    }

    pub(super) const fn has_command(&self) -> bool {
        !self.args.child.command.is_empty()
    }

    /// Runs the user's command, or waits for a signal if there is none. Fails with `message` if `lost` completes first.
    pub(super) async fn hold(
        &mut self,
        variables: &[(&str, String)],
        lost: impl Future<Output = ()>,
        message: String,
    ) -> Result<Outcome, Failure> {
        let lost = async {
            lost.await;
            Failure::Lost(message)
        };
        if self.has_command() {
            return child::run(&self.args.child, variables, None, &mut self.signals, lost).await.map(Outcome::Exited);
        }
        tokio::select! {
            biased;
            failure = lost => Err(failure),
            _ = self.signals.next() => Ok(Outcome::Done),
        }
    }

    /// Closes the session, which releases everything that it holds, and returns `outcome`.
    pub(super) async fn finish(mut self, outcome: Result<Outcome, Failure>) -> Result<Outcome, Failure> {
        let has_failed = matches!(outcome, Err(Failure::Lost(_) | Failure::Cluster(_)));
        let limit = if has_failed { CLOSE_AFTER_ERROR } else { self.args.ttl };
        let closed = self.signals.interruptible(tokio::time::timeout(limit, self.session.close())).await;
        if !matches!(closed, Ok(Ok(Ok(())))) {
            print_stderr("warning: the session could not be closed; what it holds is released when it expires");
        }
        outcome
    }
}
