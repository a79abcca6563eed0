//! Group membership. Each member is a row `group/NAME\0MEMBER` that belongs to the member's session.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Purpose, RequestId, Timestamp};

use crate::error::check_size;
use crate::mirror::{MIRROR_BYTES_MAX, Mirror};
use crate::owned::Owned;
use crate::rows::{Rows, decode};
use crate::{CoordinationError, Coordinator, Name, Result, SessionId};

/// Maximum size of a member's value.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's name, which is unique in the group.
    pub name: Name,
    /// The session with which the membership ends.
    pub session: SessionId,
    /// The member's value, such as its address.
    pub value: Bytes,
}

#[derive(prost::Message)]
struct MemberRecord {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "2")]
    session: Vec<u8>,
    #[prost(bytes = "bytes", tag = "3")]
    value: Bytes,
}

fn member_key(group: &Name, member: &Name) -> Key {
    group.key("group", &[member.as_str().as_bytes()])
}

/// Follows the members of one group.
pub struct GroupObserver(Mirror);

impl GroupObserver {
    /// Returns the members that were observed last, ordered by name, and the timestamp of that state.
    ///
    /// # Errors
    /// Fails if a record is corrupt.
    pub fn members(&self) -> Result<(Vec<Member>, Timestamp)> {
        let members = self.0.rows().map(|row| {
            let MemberRecord { name, session, value } = decode(row)?;
            Ok(Member { name: Name::new(&name)?, session: SessionId::from_bytes(&session)?, value })
        });
        Ok((members.collect::<Result<_>>()?, self.0.timestamp()))
    }

    /// Waits until the group has changed, and returns its members. States that last only briefly may be skipped.
    /// Dropping the future is safe.
    ///
    /// # Errors
    /// Fails if the watch fails, or if the members exceed 2 MiB.
    pub async fn next(&mut self) -> Result<(Vec<Member>, Timestamp)> {
        self.0.changed().await?;
        self.members()
    }
}

impl Coordinator {
    /// Adds a member to a group or replaces its value, at most once per `id`. Returns the commit timestamp.
    ///
    /// # Errors
    /// Returns `MemberExists` if another session uses the member's name, and `SessionExpired`.
    pub async fn join_group(
        &self,
        id: RequestId,
        group: &Name,
        member: &Member,
        deadline: Duration,
    ) -> Result<Timestamp> {
        let (Member { name, session, value }, key) = (member, &member_key(group, &member.name));
        check_size("the member's value", value, VALUE_BYTES_MAX)?;
        let joined = self.apply_once_if(id, key, deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let existing: Option<MemberRecord> = rows.lock(key).await?;
            self.require_session(rows, *session).await?;
            if existing.is_some_and(|existing| existing.session != session.0) {
                return Ok((txn, false));
            }
            let record = MemberRecord { name: name.to_string(), session: session.0.into(), value: value.clone() };
            rows.put(key.clone(), &record).await?;
            Owned::Key(key.clone()).add_to(*session, rows).await?;
            Ok((txn, true))
        });
        match joined.await? {
            (true, at) => Ok(at),
            (false, _) => Err(CoordinationError::MemberExists { group: group.to_string(), member: name.to_string() }),
        }
    }

    /// Removes a member from a group, at most once per `id`. Does nothing unless `session` has joined under that name.
    ///
    /// # Errors
    /// Returns `SessionExpired` if the session has ended, which removes the member too.
    pub async fn leave_group(
        &self,
        id: RequestId,
        group: &Name,
        member: &Name,
        session: SessionId,
        deadline: Duration,
    ) -> Result<()> {
        let (key, this) = (&member_key(group, member), self.for_purpose(Purpose::Liveness));
        let left = this.apply_once(id, key, deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let existing: Option<MemberRecord> = rows.lock(key).await?;
            self.require_session(rows, session).await?;
            if existing.is_some_and(|existing| existing.session == session.0) {
                rows.delete(key.clone()).await?;
                rows.delete(Owned::Key(key.clone()).key(session)).await?;
            }
            Ok((txn, ()))
        });
        left.await.map(drop)
    }

    /// Reads the current members of a group, and returns an observer that starts there.
    ///
    /// # Errors
    /// Returns `TooLarge` if the members exceed 2 MiB.
    pub async fn observe_group(&self, group: &Name, deadline: Duration) -> Result<GroupObserver> {
        self.mirror(KeySpan::prefix(group.key("group", &[])), MIRROR_BYTES_MAX, deadline).await.map(GroupObserver)
    }
}

/// Removes those of the members `keys` whose sessions no longer exist, which only a recovery from a lost quorum leaves
/// behind. Returns their number.
pub(crate) async fn repair(rows: &mut Rows<'_>, keys: &[Key]) -> Result<u64> {
    let mut removed = 0;
    for key in keys {
        let Some(member) = rows.lock::<MemberRecord>(key).await? else { continue };
        if !SessionId::from_bytes(&member.session)?.exists(rows).await? {
            rows.delete(key.clone()).await?;
            removed += 1;
        }
    }
    Ok(removed)
}
