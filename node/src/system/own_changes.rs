//! Limits how often a user who is not an administrator changes their own account.
//!
//! Each change locks the record of all users, and makes every node read it again and plan its SQL statements again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_types::RateLimit;
use parking_lot::Mutex;

const CHANGES_PER_WINDOW: u32 = 10;
/// Maximum number of users whose changes are counted. It exceeds the number of users that can exist at a time.
const USERS_MAX: usize = 16 << 10;

/// The recent logouts and password changes of each user on this node, through gRPC or SQL.
#[derive(Default)]
pub(crate) struct OwnChanges(Mutex<BTreeMap<String, RateLimit>>);

impl OwnChanges {
    /// The time after which a rejected user may try again.
    pub(crate) const WINDOW: Duration = Duration::from_secs(10);

    /// Counts a change by `user`. Fails with a message for the client if that user has made too many.
    pub(crate) fn admit(&self, user: &str, now: Instant) -> Result<(), String> {
        let mut limits = self.0.lock();
        if limits.len() >= USERS_MAX {
            limits.clear();
        }
        let limit = limits.entry(user.to_owned()).or_insert_with(|| RateLimit::new(CHANGES_PER_WINDOW, Self::WINDOW));
        limit.admit(now).map(drop).ok_or_else(|| {
            format!("user {user:?} has logged out or changed the password too often; retry in {:?}", Self::WINDOW)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_changes_are_limited_for_each_user() {
        let (changes, now) = (OwnChanges::default(), Instant::now());
        let admitted = (0..100).filter(|_| changes.admit("eve", now).is_ok()).count();
        assert_eq!(admitted, CHANGES_PER_WINDOW as usize);
        assert!(changes.admit("ann", now).is_ok() && changes.admit("eve", now + 2 * OwnChanges::WINDOW).is_ok());
    }
}
