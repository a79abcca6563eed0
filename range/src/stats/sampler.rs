//! Finds the key that divides the requests of a busy range, or the reason why there is none.
//!
//! As in CockroachDB's load-based splitter, a range that exceeds the threshold samples its requests for ten seconds.
//! The sample is a reservoir (Vitter, "Random Sampling with a Reservoir", 1985, algorithm R), so most requests cost one
//! random number. A key qualifies if few requests span it and it divides the others within 60:40. It must also divide
//! the latest requests: with ascending keys, the median of the sample has all future requests on its right.

use std::time::Duration;

use flotilla_types::{Command, Key, KeySpan, Read, SplitAdvice, TxnOp};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::split_key::split_key;

/// How long the load must stay above the threshold. Requests are sampled during this time.
const SAMPLE_FOR: Duration = Duration::from_secs(10);
/// How long advice stands before the range is sampled again.
const RESAMPLE_AFTER: Duration = Duration::from_secs(60);
/// Advice is withdrawn when the load falls below this share of the threshold.
const WITHDRAW_BELOW: f32 = 0.8;
/// The size of the reservoir, which gives shares with a standard error of about 2 %.
const SAMPLES_MAX: usize = 512;
/// With a very low threshold, sampling continues until there are this many samples.
const SAMPLES_MIN: usize = 64;
/// The percentage of requests that the smaller side of a split key must receive.
const SMALLER_SIDE_PERCENT_MIN: usize = 40;
/// The same for the latest quarter of the requests. It is lower because there are fewer samples.
const LATEST_SMALLER_SIDE_PERCENT_MIN: usize = 25;
/// The percentage of requests that may span a split key. The split turns each of them into two requests.
const SPANNING_PERCENT_MAX: usize = 20;
/// A scan for at most this many rows counts as a request for the key at which it starts. Its span usually extends far
/// beyond the rows that it reads.
const SHORT_SCAN_ROWS_MAX: u64 = 256;

/// Decides when a range's requests are sampled, and holds the resulting advice.
#[derive(Debug, Default)]
pub(super) struct LoadSplitter {
    sample: Option<Box<Reservoir>>,
    /// When the current sample is complete or, without one, when the next may begin.
    due_at: Duration,
    advice: Option<SplitAdvice>,
}

impl LoadSplitter {
    pub(super) fn record(&mut self, command: &Command) {
        if let Some(sample) = &mut self.sample {
            sample.record(command);
        }
    }

    pub(super) const fn advice(&self) -> Option<&SplitAdvice> {
        self.advice.as_ref()
    }

    /// Starts, abandons or evaluates a sample. The rates and `threshold` are in requests per second, and a threshold
    /// of 0 is never exceeded.
    pub(super) fn update(&mut self, span: &KeySpan, (smoothed, latest): (f32, f32), threshold: u32, mono: Duration) {
        let limit = threshold as f32;
        if threshold == 0 || smoothed < limit * WITHDRAW_BELOW {
            *self = Self::default();
        } else if smoothed < limit || latest < limit / 2.0 {
            // The latest rate matters because a short burst keeps the average high for many seconds.
            self.sample = None;
        } else if mono >= self.due_at {
            if self.sample.is_none() {
                let seed = flotilla_types::nanoseconds(mono);
                (self.sample, self.due_at) = (Some(Box::new(Reservoir::new(seed))), mono + SAMPLE_FOR);
            } else if let Some(sample) = self.sample.take_if(|sample| sample.requests.len() >= SAMPLES_MIN) {
                (self.advice, self.due_at) = (sample.advise(span), mono + RESAMPLE_AFTER);
            }
        }
    }
}

/// A uniform random sample of requests.
#[derive(Debug)]
struct Reservoir {
    random: ChaCha8Rng,
    seen: usize,
    /// The position of each sampled request among those seen, and its keys.
    requests: Vec<(usize, KeySpan)>,
}

impl Reservoir {
    fn new(seed: u64) -> Self {
        Self { random: ChaCha8Rng::seed_from_u64(seed), seen: 0, requests: Vec::new() }
    }

    fn record(&mut self, command: &Command) {
        self.seen += 1;
        let slot = if self.seen <= SAMPLES_MAX { self.seen - 1 } else { self.random.random_range(0..self.seen) };
        if slot < SAMPLES_MAX
            && let Some(span) = accessed_keys(command)
        {
            let request = (self.seen, KeySpan { start: span.start.detached(), end: span.end.detached() });
            match self.requests.get_mut(slot) {
                Some(replaced) => *replaced = request,
                None => self.requests.push(request),
            }
        }
    }

    /// Returns the advice for the range with `span`, or `None` if no sampled request was for that range.
    fn advise(mut self, span: &KeySpan) -> Option<SplitAdvice> {
        self.requests.sort_unstable_by_key(|(position, _)| *position);
        let requests: Vec<_> = self.requests.iter().map(|(_, keys)| keys).filter(|keys| keys.overlaps(span)).collect();
        let newest = requests.last()?;
        let all = Bounds::of(&requests);
        // All appends to an etcd log write its head, so no split can divide their load.
        let is_divisible = !flotilla_types::keys::is_in_etcd_log(span);
        let candidates = all.starts.iter().filter(|_| is_divisible).filter_map(|key| split_key(span, key));
        let qualified = candidates.map(|key| (all.divide(&key), key)).filter(|(division, _)| {
            division.is_balanced(SMALLER_SIDE_PERCENT_MIN)
                && division.spanning * 100 <= requests.len() * SPANNING_PERCENT_MAX
        });
        let best = qualified.min_by_key(|(division, _)| division.left.abs_diff(division.right) + division.spanning);
        let Some((_, key)) = best else { return Some(explain(&requests)) };
        let latest = Bounds::of(&requests[requests.len() * 3 / 4..]);
        Some(if latest.divide(&key).is_balanced(LATEST_SMALLER_SIDE_PERCENT_MIN) {
            SplitAdvice::Load(key)
        } else {
            SplitAdvice::Sequential(newest.start.clone())
        })
    }
}

/// Returns the keys that a request is likely to access.
fn accessed_keys(command: &Command) -> Option<KeySpan> {
    match command {
        Command::Read { read: Read::Scan { span, reverse, rows_max, .. }, .. }
        | Command::Txn { op: TxnOp::Scan { span, reverse, rows_max, .. }, .. }
            if (1..=SHORT_SCAN_ROWS_MAX).contains(rows_max) =>
        {
            let first = if *reverse { &span.end } else { &span.start };
            Some(KeySpan::point(first.clone()))
        }
        _ => command.span(),
    }
}

/// Returns why no key divides `requests`: those for the most popular key, or those for several keys, whichever are
/// more.
fn explain(requests: &[&KeySpan]) -> SplitAdvice {
    let mut points: Vec<_> = requests.iter().filter(|keys| keys.is_point()).map(|keys| &keys.start).collect();
    points.sort_unstable();
    match points.chunk_by(|a, b| a == b).max_by_key(|same| same.len()) {
        Some(hottest) if hottest.len() >= requests.len() - points.len() => SplitAdvice::HotKey(hottest[0].clone()),
        _ => SplitAdvice::WideRequests,
    }
}

/// The start keys and the end keys of some requests, each sorted.
struct Bounds<'a> {
    starts: Vec<&'a Key>,
    ends: Vec<&'a Key>,
}

impl<'a> Bounds<'a> {
    fn of(requests: &[&'a KeySpan]) -> Self {
        let (mut starts, mut ends): (Vec<_>, Vec<_>) = requests.iter().map(|keys| (&keys.start, &keys.end)).unzip();
        starts.sort_unstable();
        ends.sort_unstable();
        Self { starts, ends }
    }

    fn divide(&self, key: &Key) -> Division {
        let left = self.ends.partition_point(|end| *end <= key);
        let not_right = self.starts.partition_point(|start| *start < key);
        Division { left, right: self.starts.len() - not_right, spanning: not_right.saturating_sub(left) }
    }
}

/// The number of requests that lie to the left of a split key, to its right, and on both sides.
struct Division {
    left: usize,
    right: usize,
    spanning: usize,
}

impl Division {
    fn is_balanced(&self, smaller_side_percent_min: usize) -> bool {
        self.left.min(self.right) * 100 >= (self.left + self.right) * smaller_side_percent_min
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::ReadAt;
    use flotilla_types::keys::{user, user_span};

    use super::*;

    const REQUESTS: u64 = 5000;

    fn key(number: u64) -> Key {
        user(format!("{number:08}").as_bytes())
    }

    fn get(number: u64) -> Command {
        Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: key(number) } }
    }

    fn scan(from: u64, to: u64, rows_max: u64) -> Command {
        let span = KeySpan::new(key(from), key(to)).unwrap();
        Command::Read { at: ReadAt::Leaseholder, read: Read::Scan { span, reverse: false, rows_max, bytes_max: 1 } }
    }

    /// Samples the requests that `workload` returns for each position, once for each of several seeds.
    fn advice(workload: impl Fn(u64, &mut ChaCha8Rng) -> Command) -> Vec<SplitAdvice> {
        let run = |seed| {
            let (mut sample, mut random) = (Reservoir::new(seed), ChaCha8Rng::seed_from_u64(seed + 100));
            (0..REQUESTS).for_each(|position| sample.record(&workload(position, &mut random)));
            sample.advise(&user_span()).unwrap()
        };
        (0..10).map(run).collect()
    }

    #[track_caller]
    fn assert_splits_within(found: &[SplitAdvice], from: u64, to: u64) {
        let is_within =
            |advice: &SplitAdvice| matches!(advice, SplitAdvice::Load(at) if (key(from)..=key(to)).contains(at));
        assert!(found.iter().all(is_within), "{found:?}");
    }

    #[test]
    fn uniform_load_splits_near_the_median() {
        assert_splits_within(&advice(|_, random| get(random.random_range(0..1000))), 400, 600);
    }

    #[test]
    fn zipf_load_splits_among_the_popular_keys() {
        // The probability of key k is proportional to 1/k. 40 % of the requests are below key 100, and 60 % below 1000.
        assert_splits_within(&advice(|_, random| get(100_000_f64.powf(random.random()) as u64)), 100, 1000);
    }

    #[test]
    fn one_hot_key_is_reported_and_two_are_separated() {
        let one = advice(|_, random| get(if random.random_bool(0.7) { 500 } else { random.random_range(0..1000) }));
        assert_eq!(one, vec![SplitAdvice::HotKey(key(500)); 10]);
        assert_splits_within(&advice(|position, _| get(position % 2 * 7)), 7, 7);
    }

    #[test]
    fn sequential_load_is_reported_in_both_directions() {
        let ascending = advice(|position, random| get(position + random.random_range(0..50)));
        let is_recent = |advice: &SplitAdvice| matches!(advice, SplitAdvice::Sequential(at) if *at > key(4800));
        assert!(ascending.iter().all(is_recent), "{ascending:?}");
        let descending = advice(|position, _| get(REQUESTS - position));
        assert!(descending.iter().all(|advice| matches!(advice, SplitAdvice::Sequential(_))), "{descending:?}");
    }

    #[test]
    fn two_sequential_writers_are_separated() {
        assert_splits_within(&advice(|position, _| get(position % 2 * 100_000 + position)), 4000, 101_000);
    }

    #[test]
    fn long_scans_prevent_a_split_and_short_ones_do_not() {
        let long = advice(|_, random| scan(random.random_range(0..400), random.random_range(600..1000), 0));
        assert_eq!(long, vec![SplitAdvice::WideRequests; 10]);
        assert_splits_within(&advice(|_, random| scan(random.random_range(0..1000), 1000, 10)), 400, 600);
    }

    #[test]
    fn advice_needs_sustained_load_and_stands_for_a_minute() {
        let mut splitter = LoadSplitter::default();
        let mut second = 0;
        let mut run = |seconds, rates, hot| {
            for _ in 0..seconds {
                (0..100).for_each(|_| splitter.record(&get(hot)));
                second += 1;
                splitter.update(&user_span(), rates, 100, Duration::from_secs(second));
            }
            splitter.advice().cloned()
        };
        assert_eq!(run(5, (900.0, 900.0), 1), None);
        assert_eq!(run(20, (200.0, 0.0), 1), None, "the burst is over");
        assert_eq!(run(10, (200.0, 200.0), 1), None);
        assert_eq!(run(1, (200.0, 200.0), 1), Some(SplitAdvice::HotKey(key(1))));
        assert_eq!(run(69, (200.0, 200.0), 2), Some(SplitAdvice::HotKey(key(1))));
        assert_eq!(run(1, (200.0, 200.0), 2), Some(SplitAdvice::HotKey(key(2))));
        assert_eq!(run(1, (90.0, 90.0), 2), Some(SplitAdvice::HotKey(key(2))));
        assert_eq!(run(1, (70.0, 70.0), 2), None);
    }
}
