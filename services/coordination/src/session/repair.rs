//! Ends the sessions whose locks, memberships or keys a recovery from a lost quorum may have lost.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Row, Timestamp, Write, keys};
use futures::future::try_join_all;

use crate::rows::Rows;
use crate::{Coordinator, Result, SessionId, owned_version};

/// Maximum number of rows that one step reads, and their size. It ends their sessions concurrently.
const PAGE_LIMITS: (usize, u64) = (128, 1 << 20);

impl SessionId {
    /// Returns whether the session has been created and not ended.
    pub(crate) async fn exists(self, rows: &mut Rows<'_>) -> Result<bool> {
        Ok(rows.get_row(&self.alive_key()).await?.is_some())
    }

    /// Returns the session to which a row belongs.
    fn of_row(key: &Key) -> Option<Self> {
        let body = key.as_bytes().strip_prefix(keys::COORDINATION.as_bytes())?.strip_prefix(b"session/")?;
        let id = ["alive/", "lease/", "owns/"].into_iter().find_map(|kind| body.strip_prefix(kind.as_bytes()))?;
        id.first_chunk().copied().map(Self)
    }
}

impl Coordinator {
    /// Ends the affected sessions among those in one page of rows. Returns their number, and where to continue.
    pub(crate) async fn end_affected_sessions(
        &self,
        from: Option<Key>,
        is_affected: &(dyn Fn(Option<&Key>) -> bool + Sync),
        recovered_at: Timestamp,
        deadline: Duration,
    ) -> Result<(u64, Option<Key>)> {
        let mut span = KeySpan::prefix(keys::coordination(&[b"session/"]));
        span.start = from.unwrap_or(span.start);
        let page = self.scan(&span, None, PAGE_LIMITS, deadline).await?;
        let affected = |row: &Row| {
            let owned = owned_version(row).map(|(key, _)| key);
            SessionId::of_row(&row.key).filter(|_| row.timestamp < recovered_at && is_affected(owned.as_ref()))
        };
        let sessions: BTreeSet<SessionId> = page.rows.iter().filter_map(affected).collect();
        let ends: Vec<_> = sessions.iter().map(|session| self.end_completely(*session, deadline)).collect();
        try_join_all(ends).await?;
        Ok((sessions.len() as u64, page.resume.filter(|next| *next < span.end)))
    }

    /// Ends a session, even if its lease row is lost and only its other rows remain.
    async fn end_completely(&self, session: SessionId, deadline: Duration) -> Result<()> {
        self.close_session(session, deadline).await?;
        let delete = Write::Delete { key: session.alive_key() };
        let (_, ended_at) = self.router.write(self.router.request_id()?, delete, deadline).await?;
        self.clean_up(session, ended_at, deadline).await
    }
}
