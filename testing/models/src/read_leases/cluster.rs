//! The state of the model: the committed logs, the leaders, the holders, one transaction, and what clients have seen.

use std::fmt;

use super::configurations::{Budget, Configuration};
use super::holder::{Holder, Message, Replica};
use super::leader::{FIRST_GRANT_END, FIRST_LEASE_END, Grant, Leader, Slot};
use super::range::{KEYS, Key, Keys, LEFT, MAX_OFFSET, RIGHT, RangeId, RangeState, Timestamp};
use super::rules::{Rule, Rules};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Range {
    /// Empty until the range is split off.
    pub log: Vec<RangeState>,
    pub leader: Leader,
    /// The sequence number of the newest grant.
    pub seq: u8,
}

impl Range {
    pub fn state(&self) -> RangeState {
        self.log.last().copied().unwrap_or_default()
    }

    pub fn index(&self) -> u8 {
        u8::try_from(self.log.len().saturating_sub(1)).expect("the budgets keep logs short")
    }

    pub fn append(&mut self, change: impl FnOnce(&mut RangeState)) {
        let mut state = self.state();
        change(&mut state);
        self.log.push(state);
    }
}

/// A transaction that writes intents and commits in parallel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Txn {
    /// The keys that it writes.
    pub keys: Keys,
    /// The keys whose intents are not committed yet.
    pub missing: Keys,
    /// The highest timestamp of its intents.
    pub at: Timestamp,
    /// Whether it has committed, once that is decided.
    pub outcome: Option<bool>,
}

/// What clients have observed about each key. Only the properties read it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Observed {
    /// The timestamps of the committed writes. Each may have been acknowledged, or read at another replica.
    pub writes: [Vec<Timestamp>; KEYS],
    /// The highest timestamp of a holder's read.
    pub read: [Timestamp; KEYS],
    pub has_write_below_read: bool,
}

impl Observed {
    pub fn commit(&mut self, key: Key, at: Timestamp) {
        self.has_write_below_read |= at < self.read[key];
        self.writes[key].push(at);
    }
}

/// A key that a holder serves, as far as blocks and intents are concerned.
pub struct Readable<'a> {
    pub holder: usize,
    pub range: RangeId,
    pub clock: Timestamp,
    pub replica: &'a Replica,
    pub key: Key,
    /// The timestamps of the committed writes that a read would not return.
    pub missed: &'a [Timestamp],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// The clock of the leaders. Votes carry clock readings, so a new leader's clock is not behind its predecessor's.
    pub clock: Timestamp,
    pub ranges: [Range; 2],
    pub holders: Vec<Holder>,
    pub txn: Txn,
    pub observed: Observed,
    pub budget: Budget,
}

impl Cluster {
    /// Returns a cluster in which each named holder has adopted a grant that blocks nothing. The holders' clocks
    /// are ahead.
    pub fn new(configuration: &Configuration) -> Self {
        let &Configuration { holders, is_named, is_split, txn, budget, .. } = configuration;
        let spans = if is_split { [Keys::only(LEFT), Keys::only(RIGHT)] } else { [Keys::ALL, Keys::NONE] };
        let until = if is_named { FIRST_GRANT_END } else { 0 };
        let range = |span| {
            let mut leader = Leader::elected(0, FIRST_LEASE_END);
            if span == Keys::NONE {
                return Range { log: Vec::new(), leader, seq: 0 };
            }
            if is_named {
                leader.slots[..holders].fill(Slot { until, ..Slot::default() });
            }
            Range { log: vec![RangeState { span, ..RangeState::default() }], leader, seq: 0 }
        };
        let replica = Replica { adopted: Grant { until, ..Grant::default() }, ..Replica::default() };
        let replicas = spans.map(|span| (span != Keys::NONE).then(|| replica.clone()));
        let mut cluster = Self {
            clock: 0,
            ranges: spans.map(range),
            holders: vec![Holder { clock: MAX_OFFSET, is_named, replicas, ..Holder::default() }; holders],
            txn: Txn { keys: txn, missing: txn, ..Txn::default() },
            observed: Observed::default(),
            budget,
        };
        cluster.serve_reads(Rules::ALL);
        cluster
    }

    /// Returns the range that owns `key`.
    pub fn owner(&self, key: Key) -> RangeId {
        if self.ranges[LEFT].state().span.contains(key) { LEFT } else { RIGHT }
    }

    pub fn clocks(&self) -> impl Iterator<Item = Timestamp> {
        self.holders.iter().map(|holder| holder.clock).chain([self.clock])
    }

    /// Returns the keys that each holder would read if its grant covered the read.
    pub fn readable(&self, rules: Rules) -> impl Iterator<Item = Readable<'_>> {
        let replicas = self.holders.iter().enumerate().flat_map(|(holder, store)| {
            let replicas = store.replicas.iter().enumerate();
            replicas.filter_map(move |(range, replica)| Some((holder, store.clock, range, replica.as_ref()?)))
        });
        replicas.flat_map(move |(holder, clock, range, replica)| {
            let (state, blocked) = (self.ranges[range].log[usize::from(replica.applied)], replica.blocked(rules));
            let is_readable =
                move |key: &Key| !blocked.contains(*key) && rules.allow(Rule::NoIntents, !state.intents.contains(*key));
            state.span.iter().filter(is_readable).map(move |key| {
                let missed = &self.observed.writes[key][usize::from(state.versions[key])..];
                Readable { holder, range, clock, replica, key, missed }
            })
        })
    }

    /// Lets every holder serve its highest read of every key.
    pub fn serve_reads(&mut self, rules: Rules) {
        let highest = |it: Readable<'_>| (it.holder, it.range, it.key, it.replica.highest_read(it.clock, rules));
        for (holder, range, key, at) in self.readable(rules).map(highest).collect::<Vec<_>>() {
            let replica = self.holders[holder].replicas[range].as_mut().expect("the replica has served the read");
            replica.reads[key] = replica.reads[key].max(at);
            self.observed.read[key] = self.observed.read[key].max(at);
        }
    }

    /// Removes the messages that can have no effect any more, so that they do not distinguish states.
    pub fn discard_messages(&mut self, rules: Rules) {
        // Without these rules, a replica may accept a grant again that it ignores now.
        let may_forget = !rules.has(Rule::BootCount) || !rules.has(Rule::KeepSequence);
        for (number, Holder { replicas, network, boot, .. }) in self.holders.iter_mut().enumerate() {
            for ((replica, messages), range) in replicas.iter().zip(network).zip(&self.ranges) {
                let slot = range.leader.slots[number];
                messages.retain(|message| match (message, replica) {
                    (Message::Ack(ack), _) => slot.until > 0 && ack.seq > slot.acked && ack.boot >= slot.boot,
                    (_, None) => true,
                    (Message::Grant(grant), Some(replica)) => may_forget || replica.accepts(grant, *boot, rules),
                    (Message::Renewal { seq, .. }, Some(replica)) => *seq >= replica.adopted.seq,
                });
                messages.sort_unstable();
                messages.dedup();
            }
        }
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, range) in self.ranges.iter().enumerate().filter(|(_, range)| !range.log.is_empty()) {
            let Leader { lease_end, cache, slots, .. } = &range.leader;
            writeln!(f, "      range {id} at index {}: {:?}", range.index(), range.state())?;
            writeln!(f, "        clock {}, lease end {lease_end}, timestamp cache {cache:?}", self.clock)?;
            slots[..self.holders.len()].iter().try_for_each(|slot| writeln!(f, "        {slot:?}"))?;
            range.leader.in_flight().try_for_each(|operation| writeln!(f, "        {operation:?}"))?;
        }
        for (id, holder) in self.holders.iter().enumerate() {
            writeln!(f, "      holder {id}: clock {}, boot {}", holder.clock, holder.boot)?;
            for (range, replica) in holder.replicas.iter().enumerate() {
                replica.iter().try_for_each(|replica| writeln!(f, "        range {range}: {replica:?}"))?;
            }
        }
        if self.txn.keys != Keys::NONE {
            writeln!(f, "      {:?}", self.txn)?;
        }
        writeln!(f, "      writes at {:?}, reads at {:?}", self.observed.writes, self.observed.read)
    }
}
