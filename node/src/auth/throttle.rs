//! Slows down the guessing of passwords.
//!
//! Failed logins are counted for each pair of a client address and a user name, whether or not that user exists. After
//! the first few, each failure blocks the pair for a time that doubles up to 30 seconds. Counting by user alone would
//! let anybody lock a user out. Each process counts by itself, in bounded memory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::listener::remote_host;

/// The number of consecutive failures that starts the first delay.
const FAILURES_ALLOWED: u32 = 5;
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Time after the last failure at which counting starts again.
const FORGET_AFTER: Duration = Duration::from_secs(15 * 60);
const SOURCES_MAX: usize = 4096;
/// The number of user names that are counted separately for one address. Further names share one count, so that an
/// address cannot evict its own entries by failing with many names.
const NAMES_MAX: usize = 64;

/// The client address and the user name of a login attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    network: IpAddr,
    /// `None` stands for all names beyond [`NAMES_MAX`].
    user: Option<String>,
}

impl Source {
    pub(crate) fn new(address: IpAddr, user: &str) -> Self {
        Self { network: remote_host(address), user: Some(user.to_owned()) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Failures {
    count: u32,
    last: Instant,
}

/// The recent failed logins on all ports of a process.
#[derive(Default)]
pub struct Throttle(BTreeMap<Source, Failures>);

impl Throttle {
    /// Returns how long `source` must still wait before its next login, or `None` if it may try now.
    pub(crate) fn delay(&self, source: &Source, now: Instant) -> Option<Duration> {
        let Failures { count, last } = self.0.get(&self.key(source))?;
        let delay = DELAY_MIN.saturating_mul(2_u32.saturating_pow(count.checked_sub(FAILURES_ALLOWED)?)).min(DELAY_MAX);
        (*last + delay).checked_duration_since(now).filter(|left| !left.is_zero())
    }

    pub(crate) fn record_success(&mut self, source: &Source) {
        self.0.remove(source);
    }

    pub(crate) fn record_failure(&mut self, source: Source, now: Instant) {
        self.0.retain(|_, failures| now < failures.last + FORGET_AFTER);
        let source = self.key(&source);
        let count = self.0.remove(&source).map_or(1, |failures| failures.count.saturating_add(1));
        // Evict the source with the fewest failures, so that one failure each for many names does not lift a delay.
        if self.0.len() == SOURCES_MAX
            && let Some((evicted, _)) = self.0.iter().min_by_key(|(_, failures)| **failures)
        {
            self.0.remove(&evicted.clone());
        }
        self.0.insert(source, Failures { count, last: now });
    }

    /// Returns the entry in which the failures of `source` are counted.
    fn key(&self, source: &Source) -> Source {
        let shared = Source { network: source.network, user: None };
        let names = self.0.range(&shared..).take_while(|(other, _)| other.network == source.network).count();
        if names < NAMES_MAX || self.0.contains_key(source) { source.clone() } else { shared }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str, user: &str) -> Source {
        Source::new(address.parse().unwrap(), user)
    }

    #[test]
    fn the_delay_doubles_until_a_success_or_a_long_pause() {
        let (mut throttle, ann, now) = (Throttle::default(), source("10.0.0.1", "ann"), Instant::now());
        let mut fail = |now| {
            throttle.record_failure(ann.clone(), now);
            throttle.delay(&ann, now).map_or(0, |delay| delay.as_secs())
        };
        assert_eq!([now; 11].map(&mut fail), [0, 0, 0, 0, 1, 2, 4, 8, 16, 30, 30]);
        let later = now + FORGET_AFTER;
        assert_eq!([later; 5].map(&mut fail), [0, 0, 0, 0, 1]);
        assert_eq!(throttle.delay(&ann, later + DELAY_MIN), None);
        throttle.record_success(&ann);
        assert_eq!(throttle.delay(&ann, later), None);
    }

    #[test]
    fn a_delay_applies_to_one_user_on_one_network_and_survives_a_flood() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        (0..FAILURES_ALLOWED).for_each(|_| throttle.record_failure(source("2001:db8::1", "ann"), now));
        (0..SOURCES_MAX).for_each(|n| throttle.record_failure(source(&format!("2001:db9:{n:x}::1"), "ann"), now));
        assert_eq!(throttle.0.len(), SOURCES_MAX);
        let sources = [source("2001:db8::2", "ann"), source("2001:db8:1::1", "ann"), source("2001:db8::1", "bob")];
        assert_eq!(sources.map(|source| throttle.delay(&source, now).is_some()), [true, false, false]);
        assert_eq!(source("::ffff:10.0.0.1", "ann"), source("10.0.0.1", "ann"));
    }

    #[test]
    fn failing_with_many_names_does_not_reset_the_count_of_one() {
        let (mut throttle, ann, now) = (Throttle::default(), source("10.0.0.1", "ann"), Instant::now());
        let junk = |n: usize| source("10.0.0.1", &n.to_string());
        (0..2 * SOURCES_MAX).for_each(|n| throttle.record_failure(junk(n / 2), now));
        for n in 0..FAILURES_ALLOWED as usize {
            throttle.record_failure(ann.clone(), now);
            throttle.record_failure(junk(SOURCES_MAX + n), now);
        }
        assert!(throttle.delay(&ann, now).is_some());
        assert_eq!(throttle.delay(&source("10.0.0.2", "ann"), now), None);
    }
}
