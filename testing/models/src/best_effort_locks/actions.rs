//! The steps of the model.

use std::fmt;

use super::cluster::{Cluster, Kind, Leader, Lock, REGIONS, Region, TIMESTAMP_MAX, Timestamp, other};
use super::rules::{Rule, Rules};
use crate::rules::{require, spend};

/// The replica that receives a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    key: Region,
    is_deposed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A transaction finds a key absent and free, and takes an unreplicated lock on it.
    Lock {
        txn: Region,
        at: Target,
    },
    /// A delayed copy of that request takes the lock again. The coordinator gets no response.
    Duplicate {
        txn: Region,
        key: Region,
    },
    /// A reader, or a write of some other key, raises the write timestamp.
    Push {
        txn: Region,
    },
    /// A transaction refreshes its read of a key, or validates its lock, at its write timestamp.
    Check {
        txn: Region,
        at: Target,
    },
    /// A SERIALIZABLE transaction takes its lock in the other region again, as a replicated one.
    Replicate {
        txn: Region,
    },
    /// A transaction writes the intent on its own key, before its checks or after them as in a parallel commit.
    Write {
        txn: Region,
    },
    Commit {
        txn: Region,
    },
    /// A committed transaction releases its lock in the other region.
    Release {
        txn: Region,
    },
    /// A new leader starts its lease at a timestamp.
    Failover {
        key: Region,
        start: Timestamp,
    },
}

/// Lists the actions to try. Those that are not enabled return no state.
pub fn candidates(actions: &mut Vec<Action>) {
    for txn in 0..REGIONS {
        actions.extend([Action::Push { txn }, Action::Replicate { txn }, Action::Write { txn }]);
        actions.extend([Action::Commit { txn }, Action::Release { txn }]);
        for key in 0..REGIONS {
            let targets = [false, true].map(|is_deposed| Target { key, is_deposed });
            actions.extend(targets.into_iter().flat_map(|at| [Action::Lock { txn, at }, Action::Check { txn, at }]));
            actions.push(Action::Duplicate { txn, key });
        }
    }
    actions.extend((0..REGIONS).flat_map(|key| (1..=TIMESTAMP_MAX).map(move |start| Action::Failover { key, start })));
}

impl Action {
    pub fn perform(self, mut cluster: Cluster, rules: Rules) -> Option<Cluster> {
        match self {
            Self::Lock { txn, at } => cluster.lock(txn, at, rules),
            Self::Duplicate { txn, key } => cluster.duplicate(txn, key, rules),
            Self::Push { txn } => cluster.push(txn, cluster.txns[txn].write + 1),
            Self::Check { txn, at } => cluster.check(txn, at, rules),
            Self::Replicate { txn } => cluster.replicate(txn),
            Self::Write { txn } => cluster.write(txn, rules),
            Self::Commit { txn } => cluster.commit(txn, rules),
            Self::Release { txn } => cluster.release(txn),
            Self::Failover { key, start } => cluster.fail_over(key, start, rules),
        }?;
        cluster.forget_unused();
        cluster.txns.iter().all(|txn| txn.write <= TIMESTAMP_MAX).then_some(cluster)
    }
}

impl Cluster {
    /// Returns the leader at `target`, if there is one and its lease covers the timestamp `at`.
    fn serving(&mut self, target: Target, at: Timestamp, rules: Rules) -> Option<&mut Leader> {
        let range = &mut self.ranges[target.key];
        if !target.is_deposed {
            return Some(&mut range.leader);
        }
        range.deposed.as_mut().filter(|_| rules.allow(Rule::ServeWithinLease, at < range.leader.lease_start))
    }

    /// Evaluates a locking read that is recorded at `read`, and returns the timestamp of its lock.
    fn grant(&mut self, txn: Region, target: Target, read: Timestamp, rules: Rules) -> Option<Timestamp> {
        let state = self.txns[txn];
        let leader = self.serving(target, read, rules)?;
        require(leader.lock_of(other(txn)).is_none() && leader.intent.is_none())?;
        let since = state.read.max(leader.floor(txn));
        leader.lock.get_or_insert(Lock { txn: txn as u8, since, is_replicated: false });
        leader.record_read(txn, read);
        if state.kind == Kind::Serializable {
            return Some(state.read);
        }
        self.serving(target, since, rules)?.record_served(since);
        Some(since)
    }

    fn lock(&mut self, txn: Region, target: Target, rules: Rules) -> Option<()> {
        let state = self.txns[txn];
        require(state.granted_at[target.key].is_none())?;
        let is_in_order = state.kind != Kind::BestEffort || target.key == txn || state.granted_at[txn].is_some();
        require(rules.allow(Rule::OwnKeyFirst, is_in_order))?;
        let is_at_write = state.kind != Kind::Serializable && rules.has(Rule::AbsentUpToWrite);
        let granted_at = self.grant(txn, target, if is_at_write { state.write } else { state.read }, rules)?;
        self.txns[txn].granted_at[target.key] = Some(granted_at);
        if rules.has(Rule::LockAboveReads) {
            self.txns[txn].raise(granted_at);
        }
        Some(())
    }

    fn duplicate(&mut self, txn: Region, key: Region, rules: Rules) -> Option<()> {
        // The original request has recorded the read, so the copy reads at zero. Copies of a best-effort lock are left
        // out: nobody validates it, so taking it again could only block the other transaction.
        let state = self.txns[txn];
        require(state.granted_at[key].is_some() && (key == txn || state.kind != Kind::BestEffort))?;
        self.grant(txn, Target { key, is_deposed: false }, 0, rules).map(drop)
    }

    fn push(&mut self, txn: Region, to: Timestamp) -> Option<()> {
        self.txns[txn].raise(to);
        require(!self.txns[txn].is_committed)
    }

    fn check(&mut self, txn: Region, target: Target, rules: Rules) -> Option<()> {
        let (state, key) = (self.txns[txn], target.key);
        require(state.has_all_locks() && !state.is_committed)?;
        let leader = self.serving(target, state.write, rules)?;
        leader.record_read(txn, state.write);
        let leader = *leader;
        match state.kind {
            Kind::BestEffort => return None,
            Kind::Validated => require(key != txn && self.is_valid(txn, key, &leader, rules))?,
            Kind::Serializable => {
                // The write of the own key replaces its lock.
                let is_safe = key == txn || state.has_replicated_lock || leader.lease_start <= state.read;
                require(state.read < state.write && rules.allow(Rule::ReplaceLostLocks, is_safe))?;
                let writer = self.txns[key];
                let written_at = leader.intent.map(|intent| if writer.is_committed { writer.write } else { intent });
                if key != txn && written_at.is_some_and(|at| at <= state.write) {
                    self.push(key, state.write + 1)?;
                }
            }
        }
        let state = &mut self.txns[txn];
        state.is_checked[key] = true;
        if state.kind == Kind::Serializable && state.is_checked == [true; REGIONS] {
            (state.read, state.is_checked) = (state.write, [false; REGIONS]);
        }
        Some(())
    }

    /// Returns whether `leader` finds that `txn` has held its lock on `key` ever since it was granted.
    fn is_valid(&self, txn: Region, key: Region, leader: &Leader, rules: Rules) -> bool {
        let granted_at = self.txns[txn].granted_at[key];
        leader.lock_of(txn).is_some_and(|lock| rules.allow(Rule::UninterruptedLock, Some(lock.since) <= granted_at))
    }

    fn replicate(&mut self, txn: Region) -> Option<()> {
        let (state, leader) = (&mut self.txns[txn], &mut self.ranges[other(txn)].leader);
        require(state.kind == Kind::Serializable && state.has_all_locks() && !state.has_replicated_lock)?;
        require(!state.is_committed && leader.lock_of(other(txn)).is_none() && leader.intent.is_none())?;
        let since = state.read.max(leader.floor(txn));
        leader.lock = Some(Lock { txn: txn as u8, since, is_replicated: true });
        state.has_replicated_lock = true;
        state.raise(since);
        Some(())
    }

    fn write(&mut self, txn: Region, rules: Rules) -> Option<()> {
        let (state, leader) = (self.txns[txn], self.ranges[txn].leader);
        require(state.granted_at[txn].is_some() && leader.intent.is_none() && leader.lock_of(other(txn)).is_none())?;
        let is_safe = state.kind == Kind::Serializable || self.is_valid(txn, txn, &leader, rules);
        require(rules.allow(Rule::ValidateOwnLock, is_safe))?;
        self.txns[txn].raise(leader.floor(txn));
        self.ranges[txn].leader = Leader { lock: None, intent: Some(self.txns[txn].write), ..leader };
        Some(())
    }

    fn commit(&mut self, txn: Region, rules: Rules) -> Option<()> {
        let state = &mut self.txns[txn];
        let is_checked = match state.kind {
            Kind::BestEffort => true,
            Kind::Validated => rules.allow(Rule::ValidateAllLocks, state.is_checked[other(txn)]),
            Kind::Serializable => state.read == state.write,
        };
        state.is_committed = true;
        require(is_checked && state.has_all_locks() && self.ranges[txn].leader.intent.is_some())
    }

    fn release(&mut self, txn: Region) -> Option<()> {
        let leader = &mut self.ranges[other(txn)].leader;
        leader.lock_of(txn).filter(|_| self.txns[txn].is_committed)?;
        leader.lock = None;
        Some(())
    }

    fn fail_over(&mut self, key: Region, start: Timestamp, rules: Rules) -> Option<()> {
        spend(&mut self.failovers)?;
        let range = &mut self.ranges[key];
        let old = range.leader;
        require(start > old.lease_start && rules.allow(Rule::LeaseAboveReads, start >= old.above_served))?;
        let lock = old.lock.filter(|lock| lock.is_replicated);
        range.leader = Leader { lease_start: start, lock, intent: old.intent, ..Leader::default() };
        range.deposed = Some(old);
        Some(())
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
