//! The steps of the model.

use std::fmt;

use super::cluster::{Cluster, Range};
use super::holder::{Message, Replica};
use super::leader::{FIRST_GRANT_END, Grant, HOLDERS, Kind, LATER_LEASE_END, Leader, Operation, Phase, Slot};
use super::range::{CLOCK_MAX, KEYS, Key, Keys, LEFT, MAX_OFFSET, RIGHT, RangeId, RangeState};
use super::rules::{Rule, Rules};
use crate::rules::{require, spend};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The leaders' clock advances.
    Tick,
    /// The leaders' clock overtakes those of the holders, and reaches the end of the first grants.
    Jump,
    /// The leader latches and blocks the keys of an operation.
    Begin {
        range: RangeId,
        kind: Kind,
    },
    /// The leader starts to grant a lease to a holder that has none. The probe that precedes this is left out.
    Activate {
        range: RangeId,
        holder: usize,
    },
    /// The leader sends a grant to each holder that may have a lease.
    SendGrant {
        range: RangeId,
    },
    SendRenewal {
        range: RangeId,
    },
    /// The leader ends the round of the operation that latches `key`, and proposes it.
    Propose {
        range: RangeId,
        key: Key,
    },
    Commit {
        range: RangeId,
        key: Key,
    },
    /// A new leader starts a lease after the previous one was ended. For a frozen range, that aborts the merge.
    Elect {
        range: RangeId,
    },
    /// A new leader starts a lease after the previous one has expired. The old leader's proposals are lost.
    Failover {
        range: RangeId,
    },
    /// The transaction is decided. It can commit as soon as all its intents exist.
    Decide {
        commits: bool,
    },
    Resolve {
        key: Key,
    },
    /// The logs start or stop naming a holder.
    Rename {
        holder: usize,
    },
    /// The leader notices that a holder's lease has expired.
    Expire {
        range: RangeId,
        holder: usize,
    },
    /// The leader learns that a holder has restarted.
    LearnBoot {
        range: RangeId,
        holder: usize,
    },
    HolderTick {
        holder: usize,
    },
    Receive {
        holder: usize,
        range: RangeId,
        message: Message,
    },
    Apply {
        holder: usize,
        range: RangeId,
    },
    DropGrants {
        holder: usize,
        range: RangeId,
    },
    Restart {
        holder: usize,
    },
}

/// Lists the actions to try. Those that are not enabled return no state.
pub fn candidates(cluster: &Cluster, has_free_clocks: bool, actions: &mut Vec<Action>) {
    if has_free_clocks {
        actions.push(Action::Tick);
        actions.extend((0..cluster.holders.len()).map(|holder| Action::HolderTick { holder }));
    } else if cluster.clock == 0 {
        actions.push(Action::Jump);
    }
    actions.extend([Action::Decide { commits: true }, Action::Decide { commits: false }]);
    actions.extend(Keys::ALL.iter().map(|key| Action::Resolve { key }));
    for holder in 0..cluster.holders.len() {
        actions.extend([Action::Rename { holder }, Action::Restart { holder }]);
    }
    for (range, state) in cluster.ranges.iter().enumerate().filter(|(_, range)| !range.log.is_empty()) {
        let writes = state.state().span.iter().flat_map(|key| [Kind::Write(key), Kind::Intent(key)]);
        let kinds = writes.chain([Kind::Transfer, Kind::Split, Kind::Freeze, Kind::Merge]);
        actions.extend(kinds.map(|kind| Action::Begin { range, kind }));
        actions.extend([Action::SendGrant { range }, Action::SendRenewal { range }]);
        actions.extend([Action::Elect { range }, Action::Failover { range }]);
        for key in (0..KEYS).filter(|key| state.leader.operations[*key].is_some()) {
            actions.extend([Action::Propose { range, key }, Action::Commit { range, key }]);
        }
        for (holder, store) in cluster.holders.iter().enumerate() {
            actions.extend(store.network[range].iter().map(|&message| Action::Receive { holder, range, message }));
            actions.extend([Action::Activate { range, holder }, Action::Expire { range, holder }]);
            actions.extend([Action::LearnBoot { range, holder }, Action::Apply { holder, range }]);
            actions.push(Action::DropGrants { holder, range });
        }
    }
}

impl Action {
    /// Returns the next state, or `None` if the action is not enabled.
    pub fn perform(self, before: &Cluster, rules: Rules) -> Option<Cluster> {
        let mut cluster = before.clone();
        match self {
            Self::Tick => cluster.clock += 1,
            Self::Jump => cluster.clock = FIRST_GRANT_END,
            Self::Begin { range, kind } => cluster.begin(range, kind, rules)?,
            Self::Activate { range, holder } => cluster.activate(range, holder, rules)?,
            Self::SendGrant { range } => cluster.send_grant(range, rules)?,
            Self::SendRenewal { range } => cluster.send_renewal(range, rules)?,
            Self::Propose { range, key } => cluster.propose(range, key, rules)?,
            Self::Commit { range, key } => cluster.commit(range, key)?,
            Self::Elect { range } => cluster.elect(range)?,
            Self::Failover { range } => cluster.fail_over(range)?,
            Self::Decide { commits } => cluster.decide(commits)?,
            Self::Resolve { key } => cluster.resolve(key)?,
            Self::Rename { holder } => cluster.rename(holder, rules)?,
            Self::Expire { range, holder } => {
                let leader = &mut cluster.ranges[range].leader;
                require((1..=cluster.clock).contains(&leader.slots[holder].until))?;
                leader.expire(holder, rules);
            }
            Self::LearnBoot { range, holder } => cluster.learn_boot(range, holder, rules)?,
            Self::HolderTick { holder } => cluster.holders[holder].clock += 1,
            Self::Receive { holder, range, message } => cluster.receive(holder, range, message, rules)?,
            Self::Apply { holder, range } => cluster.apply(holder, range, rules)?,
            Self::DropGrants { holder, range } => {
                spend(&mut cluster.budget.drops)?;
                cluster.holders[holder].replicas[range].as_mut()?.drop_grants(rules);
            }
            Self::Restart { holder } => cluster.restart(holder, rules)?,
        }
        let (slowest, fastest) = (cluster.clocks().min()?, cluster.clocks().max()?);
        require(fastest <= CLOCK_MAX && fastest - slowest <= MAX_OFFSET)?;
        cluster.discard_messages(rules);
        cluster.serve_reads(rules);
        Some(cluster)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The steps of leaders and of the transaction.
impl Cluster {
    fn begin(&mut self, range: RangeId, kind: Kind, rules: Rules) -> Option<()> {
        let (state, latches) = (self.ranges[range].state(), kind.latches());
        let blocks = match kind {
            Kind::Write(key) => {
                require(!state.intents.contains(key))?;
                spend(&mut self.budget.writes[key]).map(|()| true)?
            }
            Kind::Intent(key) => {
                require(self.txn.missing.contains(key) && self.txn.outcome.is_none())?;
                rules.has(Rule::BlockIntents)
            }
            Kind::Split => {
                require(state.span == Keys::ALL && self.ranges[RIGHT].log.is_empty())?;
                spend(&mut self.budget.splits).map(|()| rules.has(Rule::RevokeSplit))?
            }
            Kind::Transfer => spend(&mut self.budget.transfers).map(|()| false)?,
            Kind::Freeze => require(range == RIGHT).and(spend(&mut self.budget.freezes)).map(|()| false)?,
            Kind::Merge => require(state.span == Keys::only(LEFT) && self.has_passed_barrier()).map(|()| false)?,
        };
        let Range { leader, seq, .. } = &mut self.ranges[range];
        require(leader.has_lease() && leader.in_flight().all(|other| !other.kind.latches().overlaps(latches)))?;
        if kind.revocation().is_some_and(|rule| rules.has(rule)) {
            (0..HOLDERS).for_each(|holder| leader.deactivate(holder, *seq + 1));
        }
        let deadline = leader.slots.iter().map(|slot| slot.until).max()?;
        // A range without holders does not track blocks.
        let has_holders = deadline > 0 || self.holders.iter().any(|holder| holder.is_named);
        let blocked = if blocks && has_holders { latches } else { Keys::NONE };
        // A block takes a sequence number at once, which stops the renewals of the previous grant.
        *seq += 1;
        let phase = Phase::Blocking { first_seq: *seq, deadline };
        leader.operations[latches.iter().next()?] = Some(Operation { kind, blocked, phase });
        Some(())
    }

    /// Returns whether every store has applied the `Freeze` of the right range.
    fn has_passed_barrier(&self) -> bool {
        let right = &self.ranges[RIGHT];
        let has_applied = |replica: &Replica| replica.applied == right.index();
        right.state().is_frozen && self.holders.iter().all(|it| it.replicas[RIGHT].as_ref().is_some_and(has_applied))
    }

    fn activate(&mut self, range: RangeId, holder: usize, rules: Rules) -> Option<()> {
        let Range { leader, seq, .. } = &mut self.ranges[range];
        require(self.holders[holder].is_named && leader.slots[holder].until == 0)?;
        let is_ending = !leader.has_lease() || leader.in_flight().any(|it| it.kind.revocation().is_some());
        require(rules.allow(Rule::NoGrantAfterEnd, !is_ending))?;
        let is_untracked = |it: &Operation| it.kind.revocation().is_none() && it.blocked == Keys::NONE;
        require(rules.allow(Rule::AwaitEarlierWrites, !leader.in_flight().any(is_untracked)))?;
        let (boot, until) = (self.holders[holder].boot, leader.grant_end(rules));
        require(until > self.clock)?;
        leader.slots[holder] = Slot { revoked_from: None, boot, acked: *seq, until };
        self.send_grant(range, rules)
    }

    fn send_grant(&mut self, id: RangeId, rules: Rules) -> Option<()> {
        spend(&mut self.budget.grants)?;
        let range = &mut self.ranges[id];
        range.seq += 1;
        let (seq, index, leader) = (range.seq, range.index(), &range.leader);
        for (holder, slot) in self.holders.iter_mut().zip(leader.slots).filter(|(_, slot)| slot.until > 0) {
            let (until, blocked) = if slot.is_active() { (slot.until, leader.blocked(rules)) } else { (0, Keys::ALL) };
            holder.network[id].push(Message::Grant(Grant { seq, boot: slot.boot, index, until, blocked }));
        }
        require(leader.slots.iter().any(|slot| slot.until > 0))
    }

    fn send_renewal(&mut self, id: RangeId, rules: Rules) -> Option<()> {
        spend(&mut self.budget.renewals)?;
        let Range { leader, seq, .. } = &mut self.ranges[id];
        let until = leader.grant_end(rules);
        for (holder, slot) in self.holders.iter_mut().zip(&mut leader.slots).filter(|(_, slot)| slot.is_active()) {
            if rules.allow(Rule::RenewAcknowledged, slot.acked == *seq) {
                holder.network[id].push(Message::Renewal { seq: slot.acked, until });
                if rules.has(Rule::RenewalCounts) {
                    slot.until = until;
                }
            }
        }
        Some(())
    }

    fn propose(&mut self, range: RangeId, key: Key, rules: Rules) -> Option<()> {
        let right_floor = self.ranges[RIGHT].leader.floor();
        let leader = &mut self.ranges[range].leader;
        let Operation { kind, blocked, phase: Phase::Blocking { first_seq, deadline } } = leader.operations[key]?
        else {
            return None;
        };
        let awaited = leader.slots.iter().filter(|slot| slot.until > 0 && slot.acked < first_seq).count();
        let has_enough = awaited == 0
            || !rules.has(Rule::WaitForHolders)
            || (!rules.has(Rule::EveryHolder) && awaited < self.holders.len());
        if let Some(rule) = kind.revocation() {
            require(rules.allow(rule, leader.slots.iter().all(|slot| slot.until == 0)))?;
        } else if blocked != Keys::NONE && !has_enough {
            require(self.clock >= deadline)?;
            if rules.has(Rule::DeadlineFloor) {
                leader.record_read(blocked, deadline);
            }
        }
        let at = match kind {
            Kind::Write(key) | Kind::Intent(key) => leader.cache[key],
            Kind::Merge => leader.floor().max(right_floor),
            Kind::Transfer | Kind::Split | Kind::Freeze => leader.floor(),
        };
        leader.operations[key] = Some(Operation { kind, blocked, phase: Phase::Proposed(at) });
        Some(())
    }

    fn commit(&mut self, id: RangeId, key: Key) -> Option<()> {
        let right = self.ranges[RIGHT].state();
        let range = &mut self.ranges[id];
        let Operation { kind, phase: Phase::Proposed(at), .. } = range.leader.operations[key].take()? else {
            return None;
        };
        match kind {
            Kind::Write(key) => {
                range.append(|state| state.versions[key] += 1);
                self.observed.commit(key, at);
            }
            Kind::Intent(key) => {
                range.append(|state| state.intents = state.intents | Keys::only(key));
                (self.txn.missing, self.txn.at) = (self.txn.missing.without(key), self.txn.at.max(at));
            }
            Kind::Split => {
                let state = RangeState { span: Keys::only(RIGHT), ..range.state() };
                range.append(|state| state.span = Keys::only(LEFT));
                self.ranges[RIGHT] = Range { log: vec![state], leader: Leader::elected(at, LATER_LEASE_END), seq: 0 };
            }
            Kind::Transfer | Kind::Freeze | Kind::Merge => {
                (range.leader.lease_end, range.leader.cache) = (0, [at; KEYS]);
                range.append(|state| {
                    state.is_frozen = kind == Kind::Freeze;
                    if kind == Kind::Merge {
                        (state.span, state.versions[RIGHT]) = (Keys::ALL, right.versions[RIGHT]);
                        state.intents = state.intents.without(RIGHT) | right.intents.without(LEFT);
                    }
                });
            }
        }
        Some(())
    }

    fn elect(&mut self, id: RangeId) -> Option<()> {
        let is_merging = self.ranges[LEFT].leader.in_flight().any(|operation| operation.kind == Kind::Merge);
        if self.ranges[id].state().is_frozen {
            require(!is_merging && self.owner(RIGHT) == RIGHT)?;
            self.ranges[id].append(|state| state.is_frozen = false);
        }
        let leader = &mut self.ranges[id].leader;
        require(!leader.has_lease())?;
        *leader = Leader::elected(leader.floor(), LATER_LEASE_END);
        Some(())
    }

    /// A lease starts above the `lead_support_until` of all earlier terms (docs/design/leases.md, I7).
    fn fail_over(&mut self, range: RangeId) -> Option<()> {
        spend(&mut self.budget.failovers)?;
        let leader = &mut self.ranges[range].leader;
        require(leader.has_lease() && self.clock >= leader.lease_end)?;
        *leader = Leader::elected(self.clock, LATER_LEASE_END);
        Some(())
    }

    fn decide(&mut self, commits: bool) -> Option<()> {
        let txn = &mut self.txn;
        require(txn.outcome.is_none() && txn.missing != txn.keys && (!commits || txn.missing == Keys::NONE))?;
        txn.outcome = Some(commits);
        if commits {
            txn.keys.iter().for_each(|key| self.observed.commit(key, txn.at));
        }
        Some(())
    }

    /// Resolves an intent, without a round to the holders.
    fn resolve(&mut self, key: Key) -> Option<()> {
        let (commits, range) = (self.txn.outcome?, &mut self.ranges[self.owner(key)]);
        let is_latched = range.leader.in_flight().any(|operation| operation.kind.latches().contains(key));
        require(range.leader.has_lease() && !is_latched && range.state().intents.contains(key))?;
        range.append(|state| {
            state.intents = state.intents.without(key);
            state.versions[key] += u8::from(commits);
        });
        Some(())
    }

    fn rename(&mut self, holder: usize, rules: Rules) -> Option<()> {
        spend(&mut self.budget.renames)?;
        self.holders[holder].is_named ^= true;
        for Range { leader, seq, .. } in &mut self.ranges {
            leader.deactivate(holder, *seq + 1);
            if !rules.has(Rule::CountUntilExpiry) {
                leader.expire(holder, rules);
            }
        }
        Some(())
    }

    /// The lease has ended with the old boot, whose reads are unknown but not above the new boot's clock.
    fn learn_boot(&mut self, range: RangeId, number: usize, rules: Rules) -> Option<()> {
        let (holder, leader) = (&self.holders[number], &mut self.ranges[range].leader);
        let Slot { boot, until, .. } = std::mem::replace(&mut leader.slots[number], Slot::IDLE);
        require(until > 0 && boot != holder.boot)?;
        if rules.has(Rule::RestartFloor) {
            leader.record_read(Keys::ALL, until.min(holder.clock));
        }
        Some(())
    }
}

/// The steps of holders, and the delivery of messages.
impl Cluster {
    fn receive(&mut self, number: usize, range: RangeId, message: Message, rules: Rules) -> Option<()> {
        let (holder, leader) = (&mut self.holders[number], &mut self.ranges[range].leader);
        match message {
            Message::Grant(grant) => {
                let replica = holder.replicas[range].as_mut().filter(|it| it.accepts(&grant, holder.boot, rules))?;
                let ack = Message::Ack(replica.receive_grant(grant, holder.boot, rules));
                holder.network[range].push(ack);
            }
            Message::Renewal { seq, until } => holder.replicas[range].as_mut()?.receive_renewal(seq, until),
            Message::Ack(ack) => {
                require(ack.boot == leader.slots[number].boot)?;
                leader.receive_ack(number, ack, rules);
            }
        }
        Some(())
    }

    fn apply(&mut self, holder: usize, range: RangeId, rules: Rules) -> Option<()> {
        let (replicas, log) = (&mut self.holders[holder].replicas, &self.ranges[range].log);
        let replica = replicas[range].as_mut()?;
        let before = log[usize::from(replica.applied)].span;
        replica.applied += 1;
        let after = log.get(usize::from(replica.applied))?.span;
        replica.adopt(rules);
        if before != after {
            // A split creates the right replica without a grant, and a merge removes it.
            replicas[RIGHT] = (before == Keys::ALL).then(Replica::default);
        }
        Some(())
    }

    /// The store loses its grants and all that it has applied. The barrier of a merge flushes the engine, so a
    /// configuration with merges has no restarts.
    fn restart(&mut self, holder: usize, rules: Rules) -> Option<()> {
        spend(&mut self.budget.restarts)?;
        let starts_split = self.ranges[LEFT].log[0].span != Keys::ALL;
        let holder = &mut self.holders[holder];
        holder.boot += 1;
        holder.replicas = [Some(Replica::default()), starts_split.then(Replica::default)];
        if !rules.has(Rule::DurableClock) {
            holder.clock -= MAX_OFFSET;
        }
        Some(())
    }
}
