//! Slows down the guessing of passwords.
//!
//! Failed logins are counted for each pair of a client address and a user name, whether or not that user exists. After
//! the first few, each failure blocks the pair for a time that doubles up to 30 seconds. Counting by user alone would
//! let anybody lock a user out. Each process counts by itself, in bounded memory.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// The number of consecutive failures that starts the first delay.
const FAILURES_ALLOWED: u32 = 5;
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Time after the last failure at which counting starts again.
const FORGET_AFTER: Duration = Duration::from_secs(15 * 60);
const SOURCES_MAX: usize = 4096;

/// The client address and the user name of a login attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    network: IpAddr,
    user: String,
}

impl Source {
    pub(super) fn new(address: IpAddr, user: &str) -> Self {
        let network = match address.to_canonical() {
            // One IPv6 host can usually choose any address of a /64 network.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        Self { network, user: user.to_owned() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Failures {
    count: u32,
    last: Instant,
}

/// The recent failed logins.
#[derive(Default)]
pub(super) struct Throttle(BTreeMap<Source, Failures>);

impl Throttle {
    /// Returns how long `source` must still wait before its next login, or `None` if it may try now.
    pub(super) fn delay(&self, source: &Source, now: Instant) -> Option<Duration> {
        let Failures { count, last } = self.0.get(source)?;
        let delay = DELAY_MIN.saturating_mul(2_u32.saturating_pow(count.checked_sub(FAILURES_ALLOWED)?)).min(DELAY_MAX);
        (*last + delay).checked_duration_since(now).filter(|left| !left.is_zero())
    }

    pub(super) fn record_success(&mut self, source: &Source) {
        self.0.remove(source);
    }

    pub(super) fn record_failure(&mut self, source: Source, now: Instant) {
        self.0.retain(|_, failures| now < failures.last + FORGET_AFTER);
        let count = self.0.remove(&source).map_or(1, |failures| failures.count.saturating_add(1));
        // Evict the source with the fewest failures, so that one failure each for many names does not lift a delay.
        if self.0.len() == SOURCES_MAX
            && let Some((evicted, _)) = self.0.iter().min_by_key(|(_, failures)| **failures)
        {
            self.0.remove(&evicted.clone());
        }
        self.0.insert(source, Failures { count, last: now });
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
        (0..SOURCES_MAX).for_each(|user| throttle.record_failure(source("10.0.0.1", &user.to_string()), now));
        assert_eq!(throttle.0.len(), SOURCES_MAX);
        let sources = [source("2001:db8::2", "ann"), source("2001:db8:1::1", "ann"), source("2001:db8::1", "bob")];
        assert_eq!(sources.map(|source| throttle.delay(&source, now).is_some()), [true, false, false]);
        assert_eq!(source("::ffff:10.0.0.1", "ann"), source("10.0.0.1", "ann"));
    }
}
