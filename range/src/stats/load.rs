//! Measures the request rate and the write rate of a range.
//!
//! A request only increments counters. About once per second the counts become rates, which are smoothed with an
//! exponentially weighted moving average.

use std::time::Duration;

use flotilla_types::{RangeLoad, StoreId};

/// The time constant of the moving average. The mean age of its samples is that of a window twice as long.
const TIME_CONSTANT: Duration = Duration::from_secs(5);
/// After this long without a request, the rates are set to zero, which a moving average would never reach.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The number of gateways that are counted. Only the busiest `GATEWAYS_KEPT` stay from one interval to the next, which
/// leaves room for new ones.
const GATEWAYS_MAX: usize = 32;
const GATEWAYS_KEPT: usize = 24;
/// A gateway is forgotten when its requests per second fall below this.
const GATEWAY_RATE_MIN: f32 = 0.01;

#[derive(Debug)]
struct Gateway {
    store: StoreId,
    /// The requests in the current interval.
    requests: u32,
    rate: f32,
}

/// The load of one range under one leader.
#[derive(Debug)]
pub(crate) struct LoadMeter {
    started_at: Duration,
    /// The counts of the current interval.
    requests: u32,
    written_bytes: u64,
    /// Ordered by descending rate, so that the search for a request's gateway is short.
    gateways: Vec<Gateway>,
    average: RangeLoad,
    /// The requests per second in the last interval.
    latest: f32,
    /// Whether the average covers at least `TIME_CONSTANT`.
    is_warm: bool,
    /// The end of the last interval that had a request.
    used_at: Duration,
}

impl LoadMeter {
    pub(crate) fn new(mono: Duration) -> Self {
        Self {
            started_at: mono,
            requests: 0,
            written_bytes: 0,
            gateways: Vec::new(),
            average: RangeLoad::default(),
            latest: 0.0,
            is_warm: false,
            used_at: mono,
        }
    }

    /// Counts a request, and its gateway if that says where its client is.
    pub(crate) fn record_request(&mut self, gateway: Option<StoreId>) {
        self.requests += 1;
        let Some(store) = gateway else { return };
        if let Some(gateway) = self.gateways.iter_mut().find(|gateway| gateway.store == store) {
            gateway.requests += 1;
        } else if self.gateways.len() < GATEWAYS_MAX {
            self.gateways.push(Gateway { store, requests: 1, rate: 0.0 });
        }
    }

    pub(super) const fn record_written(&mut self, bytes: u64) {
        self.written_bytes += bytes;
    }

    /// Ends the interval of length `interval` at `mono`. Calls may be omitted while the meter `is_idle`.
    pub(crate) fn end_interval(&mut self, interval: Duration, mono: Duration) {
        let age = mono.saturating_sub(self.started_at);
        // A meter that has only just started would turn a few requests into a huge rate.
        if age < interval / 2 {
            return;
        }
        let interval = interval.min(age);
        // While the meter is young, this weight gives the plain mean of all intervals so far.
        let weight = interval.div_duration_f32(age.min(TIME_CONSTANT + interval));
        let rate = |count: u64| count as f32 / interval.as_secs_f32();
        let smooth = |average: &mut f32, count: u64| *average += (rate(count) - *average) * weight;
        let requests = u64::from(std::mem::take(&mut self.requests));
        smooth(&mut self.average.requests, requests);
        smooth(&mut self.average.written_bytes, std::mem::take(&mut self.written_bytes));
        for gateway in &mut self.gateways {
            smooth(&mut gateway.rate, std::mem::take(&mut gateway.requests).into());
        }
        self.gateways.retain(|gateway| gateway.rate >= GATEWAY_RATE_MIN);
        self.gateways.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        self.gateways.truncate(GATEWAYS_KEPT);
        (self.latest, self.is_warm) = (rate(requests), age >= TIME_CONSTANT);
        if requests > 0 {
            self.used_at = mono;
        } else if mono.saturating_sub(self.used_at) >= IDLE_AFTER {
            (self.average, self.gateways) = (RangeLoad::default(), Vec::new());
        }
    }

    /// Returns the smoothed load, or `None` during the first seconds.
    pub(super) fn load(&self) -> Option<RangeLoad> {
        self.is_warm.then_some(self.average)
    }

    /// Returns the requests per second: smoothed, and in the last interval.
    pub(crate) const fn request_rates(&self) -> (f32, f32) {
        (self.average.requests, self.latest)
    }

    /// Returns the requests per second of `load` by gateway, busiest first.
    pub(super) fn gateways(&self) -> Vec<(StoreId, f32)> {
        let measured = self.gateways.iter().filter(|gateway| self.is_warm && gateway.rate > 0.0);
        measured.map(|gateway| (gateway.store, gateway.rate)).collect()
    }

    /// Returns whether the load is zero and stays so until the next request.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests == 0 && self.load() == Some(RangeLoad::default())
    }
}
