//! Measures the load that leaders put on stores and datacenters: requests served and bytes sent.
//!
//! Unlike counts, load is noisy. A store therefore counts as overloaded only if it is far above its share and stays
//! there, and is then relieved until it is close to its share.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

use super::level::{Band, Level};
use super::shares::Shares;
use crate::plan::Context;
use crate::topology::Domain;
use crate::view::Range;

/// How long a store or a datacenter must be overloaded before leaders leave it.
const SUSTAINED: Duration = Duration::from_secs(20);
/// A move relieves a store if the receiver ends up with less than this fraction of the store's present load. Moving the
/// only hot range does not, which keeps it from being passed around for ever (tikv/pd#4423).
const RELIEF: f64 = 0.9;
/// A range with less than this fraction of the mean load is moved without regard to its load.
const NEGLIGIBLE: f64 = 0.25;

/// One kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    Requests,
    OutgoingBytes,
}

impl Metric {
    const ALL: [Self; 2] = [Self::Requests, Self::OutgoingBytes];
}

/// Something that can be overloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Datacenter(Domain),
    Store(StoreId),
}

/// An amount of each [`Metric`].
pub(super) type Amounts = [f64; 2];

/// The planned load of all stores that take their share.
pub(super) struct Loads {
    shares: [Shares; 2],
    /// The mean load that a leader has.
    means: Amounts,
    /// The differences, in requests and bytes per second, below which a transfer is not worthwhile.
    minimums: Amounts,
}

impl Loads {
    pub(super) fn new(cx: &Context<'_>) -> Self {
        let (view, minimums) = (cx.view, [cx.settings.request_surplus_min(), 1e6]);
        let requests = Shares::new(view, |store| Some(view.tallies.get(store.id).planned.requests()));
        let bytes = Shares::new(view, |store| Some(view.tallies.get(store.id).planned.outgoing_bytes()));
        let leased: i64 = requests.stores().map(|store| view.tallies.get(store).planned.leased_reads).sum();
        let means =
            [requests.total() - leased as f64, bytes.total()].map(|total| total / view.range_count().max(1) as f64);
        Self { shares: [requests, bytes], means, minimums }
    }

    /// Returns the band above which a store or datacenter is overloaded.
    fn overload(&self, metric: Metric, scope: Scope) -> Band {
        let fraction = if matches!(scope, Scope::Store(_)) { 0.2 } else { 0.1 };
        Band { fraction, minimum: self.minimums[metric as usize] }
    }

    /// Returns the band within which load is acceptable. It is half as wide, so that noise does not cross both.
    fn comfort(&self, metric: Metric, scope: Scope) -> Band {
        let band = self.overload(metric, scope);
        Band { fraction: band.fraction / 2.0, minimum: band.minimum / 2.0 }
    }

    pub(super) fn of(range: &Range) -> Amounts {
        [range.load.requests.into(), range.outgoing_bytes()]
    }

    pub(super) fn difference(a: &Range, b: &Range) -> Amounts {
        let (a, b) = (Self::of(a), Self::of(b));
        [a[0] - b[0], a[1] - b[1]]
    }

    pub(super) fn shares(&self, metric: Metric) -> &Shares {
        &self.shares[metric as usize]
    }

    /// Returns the mean load of a range.
    pub(super) const fn mean(&self, metric: Metric) -> f64 {
        self.means[metric as usize]
    }

    pub(super) fn level(&self, metric: Metric, scope: Scope) -> Level {
        match scope {
            Scope::Datacenter(datacenter) => self.shares(metric).of_datacenter(datacenter),
            Scope::Store(store) => self.shares(metric).in_cluster(store),
        }
    }

    /// Returns whether moving `amount` from one scope to another of the same kind relieves the first.
    pub(super) fn relieves(&self, metric: Metric, amount: f64, from: Scope, to: Scope) -> bool {
        self.level(metric, to).plus(amount).ratio() < self.level(metric, from).ratio() * RELIEF
    }

    /// Returns whether load may move from one store to another: for every metric, the receiving store and datacenter
    /// stay comfortable, or at least end up well below the giving ones.
    pub(super) fn permit(&self, amounts: Amounts, from: StoreId, to: StoreId) -> bool {
        self.permit_within(Self::comfort, amounts, from, to)
    }

    /// Like [`permit`](Self::permit), but for a move that relieves an overload. It only must not create another.
    pub(super) fn permit_relief(&self, amounts: Amounts, from: StoreId, to: StoreId) -> bool {
        self.permit_within(Self::overload, amounts, from, to)
    }

    fn permit_within(
        &self,
        band: fn(&Self, Metric, Scope) -> Band,
        amounts: Amounts,
        from: StoreId,
        to: StoreId,
    ) -> bool {
        Metric::ALL.into_iter().zip(amounts).all(|(metric, amount)| {
            let shares = self.shares(metric);
            let permits = |from: Scope, to: Scope| {
                from == to
                    || !band(self, metric, to).is_above(self.level(metric, to).plus(amount))
                    || self.relieves(metric, amount, from, to)
            };
            let datacenter = |store| Scope::Datacenter(shares.datacenter_of(store).unwrap_or_default());
            amount <= NEGLIGIBLE * self.mean(metric)
                || (permits(Scope::Store(from), Scope::Store(to)) && permits(datacenter(from), datacenter(to)))
        })
    }

    pub(super) fn is_comfortable(&self, metric: Metric, scope: Scope) -> bool {
        !self.comfort(metric, scope).is_above(self.level(metric, scope))
    }
}

/// Since when which stores and datacenters have been overloaded.
#[derive(Debug, Default)]
pub(super) struct Overloads(BTreeMap<(Scope, Metric), Duration>);

impl Overloads {
    /// Takes a new measurement. Returns the overloads that have lasted long enough to act on, datacenters first.
    pub(super) fn update(&mut self, loads: &Loads, now: Duration) -> Vec<(Scope, Metric)> {
        self.0.retain(|(scope, metric), _| !loads.is_comfortable(*metric, *scope));
        for metric in Metric::ALL {
            let shares = loads.shares(metric);
            for scope in shares.datacenters().map(Scope::Datacenter).chain(shares.stores().map(Scope::Store)) {
                if loads.overload(metric, scope).is_above(loads.level(metric, scope)) {
                    self.0.entry((scope, metric)).or_insert(now);
                }
            }
        }
        self.0.iter().filter(|(_, since)| now - **since >= SUSTAINED).map(|(overload, _)| *overload).collect()
    }
}
