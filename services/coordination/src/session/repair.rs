//! Ends the sessions whose locks, memberships or keys a recovery from a lost quorum may have lost, and deletes the keys
//! of ended sessions that it has brought back.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::{ChangeScan, KvError};
use flotilla_types::{Key, KeySpan, Row, Timestamp, Write, keys};
use futures::future::try_join_all;

use crate::owned::owned_key;
use crate::rows::Rows;
use crate::{Coordinator, Result, SessionId, owned_version, ownership_span};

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

    /// Deletes the keys in `lost` whose surviving version belongs to an ended session, for one page of the history of
    /// the sessions' lists. Returns their number, and where to continue.
    ///
    /// A cleanup deletes only the version that the session wrote last, and then forgets the key. If that version or its
    /// deletion is lost, only the history of the session's list shows who owns the version that has survived.
    pub(crate) async fn delete_keys_of_ended_sessions(
        &self,
        lost: &[KeySpan],
        recovered_at: Timestamp,
        from: Option<Key>,
        deadline: Duration,
    ) -> Result<(u64, Option<Key>)> {
        let mut span = ownership_span();
        span.start = from.unwrap_or(span.start);
        let (mut scan, mut after) = (ChangeScan::new(span.clone()), Timestamp::ZERO);
        // Ending the sessions has read the lists, which has resolved all their intents from before the recovery.
        let page = loop {
            match scan.next_page(&self.router, after, recovered_at).await {
                Err(KvError::BelowGcThreshold { threshold, .. }) if after <= threshold => after = threshold.next(),
                page => break page?.0,
            }
        };
        let mut entries: Vec<Key> = page.into_iter().map(|change| change.key).collect();
        entries.dedup();
        let next = entries.last().map_or(Key::MIN, Key::next).max(scan.position().clone());
        let next = entries.get(PAGE_LIMITS.0).cloned().unwrap_or(next);
        entries.truncate(PAGE_LIMITS.0);
        let searches: Vec<_> = entries.iter().map(|entry| self.revived_key(entry, lost, deadline)).collect();
        let revived: Vec<_> = try_join_all(searches).await?.into_iter().flatten().collect();
        self.delete_owned_keys(&revived, deadline).await?;
        Ok((revived.len() as u64, Some(next).filter(|next| *next < span.end)))
    }

    /// Returns the key that `entry` of a session's list names, if that key lies in `lost` and the session wrote its
    /// current version. Also returns the entry as it was then.
    async fn revived_key(&self, entry: &Key, lost: &[KeySpan], deadline: Duration) -> Result<Option<(Key, Row)>> {
        let Some(key) = owned_key(entry).filter(|key| lost.iter().any(|span| span.contains(key))) else {
            return Ok(None);
        };
        let Some(written) = self.router.get(key.clone(), deadline).await?.row.map(|row| row.timestamp) else {
            return Ok(None);
        };
        let mut at = written;
        let listed = loop {
            match self.router.get_at(entry.clone(), at, deadline).await {
                // The oldest readable version can be much older than the threshold.
                Err(KvError::BelowGcThreshold { threshold, .. }) if at <= threshold => at = threshold.next(),
                read => break read?.row,
            }
        };
        Ok(listed.filter(|row| row.timestamp == written).map(|row| (key, row)))
    }

    /// Ends a session, even if its lease row is lost and only its other rows remain.
    async fn end_completely(&self, session: SessionId, deadline: Duration) -> Result<()> {
        self.close_session(session, deadline).await?;
        let delete = Write::Delete { key: session.alive_key() };
        let (_, ended_at) = self.router.write(self.router.request_id()?, delete, deadline).await?;
        self.clean_up(session, ended_at, deadline).await
    }
}
