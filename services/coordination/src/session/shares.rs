//! Limits each user to a share of the cluster's sessions.
//!
//! Sessions are created on all nodes, and only the expiry task sees them all. While a user has used up its share, that
//! task keeps rewriting the row `session/limit/USER`, and no session is created for a user whose row is recent. A
//! counter would be exact, but all of a user's requests would contend for it. A user can exceed its share by the
//! sessions that it creates between two counts. Administrators have no limit.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_types::budget::{Budget, Consumer};
use flotilla_types::{Key, Purpose, Write, keys};
use futures::FutureExt as _;

use super::SessionRecord;
use crate::mirror::Mirror;
use crate::rows::decode;
use crate::{Coordinator, Result, SessionId};

/// The number of sessions that the users of a cluster share. The expiry task checks each four times a second.
pub(crate) const SESSIONS_MAX: usize = 100_000;
/// The interval at which the sessions of each user are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a user's row prevents new sessions.
const LIMIT_DURATION: Duration = Duration::from_secs(3);

fn limit_key(user: &str) -> Key {
    keys::coordination(&[b"session/limit/", user.as_bytes()])
}

/// Returns the users who may create no more sessions, given the number that each has. The empty name stands for all
/// administrators.
fn users_at_their_limit(counts: &BTreeMap<String, usize>, sessions_max: usize) -> Vec<String> {
    let budget = Budget::new(sessions_max);
    let reserve = |(user, count): (&String, &usize)| {
        let mut sessions = budget.share(&Consumer::user(user, false)).reservation();
        sessions.resize(*count);
        (user.clone(), sessions)
    };
    let all: Vec<_> = counts.iter().map(reserve).collect();
    let full = all.iter().filter(|(_, sessions)| sessions.share().available_within(usize::MAX) == 0);
    full.map(|(user, _)| user.clone()).filter(|user| !user.is_empty()).collect()
}

impl Coordinator {
    /// Returns a handle whose expiry task divides `sessions_max` sessions among the users, instead of 100,000.
    #[must_use]
    pub fn with_sessions_max(&self, sessions_max: usize) -> Self {
        Self { sessions_max, ..self.clone() }
    }

    /// Fails with `Overloaded` if this handle's user may create no more sessions. The retry of a request that has
    /// already created `session` is accepted.
    pub(super) async fn check_session_share(&self, session: SessionId, deadline: Duration) -> Result<()> {
        let Some(user) = self.user.as_deref() else { return Ok(()) };
        let read = self.router.get(limit_key(user), deadline).await?;
        let is_limited = read.row.is_some_and(|row| read.timestamp < row.timestamp.plus(LIMIT_DURATION));
        if is_limited && self.router.get(session.alive_key(), deadline).await?.row.is_none() {
            let queue = "this user's share of the cluster's sessions".into();
            return Err(KvError::Overloaded { queue, retry_after: LIMIT_DURATION }.into());
        }
        Ok(())
    }

    /// Counts the sessions in `leases` if the monotonic time `due` has passed, and limits the users who have too many.
    pub(super) fn enforce_session_shares(&self, leases: &Mirror, due: &mut Duration) -> Result<()> {
        if leases.rows().len() < self.sessions_max / 2 || self.mono() < *due {
            return Ok(());
        }
        *due = self.mono() + COUNT_INTERVAL;
        let mut counts = BTreeMap::<String, usize>::new();
        for row in leases.rows() {
            *counts.entry(decode::<SessionRecord>(row)?.user).or_default() += 1;
        }
        for user in users_at_their_limit(&counts, self.sessions_max) {
            // The limit must also hold while a disk is nearly full.
            let router = self.router.for_purpose(Purpose::Liveness);
            let (id, deadline) = (router.request_id()?, self.mono() + LIMIT_DURATION);
            let limit = async move {
                let write = Write::Put { key: limit_key(&user), value: Bytes::new() };
                if let Err(error) = router.write(id, write, deadline).await {
                    tracing::debug!(%user, %error, "cannot limit the sessions of a user");
                }
            };
            self.router.tasks().spawn(limit.boxed());
        }
        Ok(())
    }
}
