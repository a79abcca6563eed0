//! The steps of the model.

use std::fmt;

use super::cluster::{
    CLOCK_MAX, Cluster, KEYS, Key, MAX_OFFSET, READER, Record, Request, Statement, Timestamp, WRITER, Write,
};
use super::rules::{Rule, Rules};
use crate::rules::{require, spend};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Tick {
        node: usize,
    },
    /// A write without intents is applied and acknowledged.
    Put {
        key: Key,
    },
    /// The transaction chooses its anchor.
    Anchor,
    WriteIntent {
        key: Key,
        at: Timestamp,
    },
    Stage {
        at: Timestamp,
    },
    /// The coordinator or a recovery commits the record.
    Commit {
        at: Timestamp,
    },
    Acknowledge,
    Resolve {
        key: Key,
    },
    /// The range is split, or the two ranges are merged.
    Reshape,
    BeginStatement,
    /// A request for the local limit of a key arrives.
    Ask {
        key: Key,
    },
    /// That request queries the record of the transaction, and may pass its intent.
    Query {
        key: Key,
    },
    Respond {
        key: Key,
    },
    /// The reader combines the responses to its requests.
    LowerLimit,
}

/// Lists the actions to try. Those that are not enabled return no state.
pub fn candidates(actions: &mut Vec<Action>) {
    actions.extend((0..=READER).map(|node| Action::Tick { node }));
    actions.extend([Action::Anchor, Action::Acknowledge, Action::Reshape, Action::BeginStatement, Action::LowerLimit]);
    actions.extend((0..=CLOCK_MAX).flat_map(|at| [Action::Stage { at }, Action::Commit { at }]));
    for key in 0..KEYS {
        actions.extend((0..=CLOCK_MAX).map(|at| Action::WriteIntent { key, at }));
        actions.extend([Action::Put { key }, Action::Resolve { key }]);
        actions.extend([Action::Ask { key }, Action::Query { key }, Action::Respond { key }]);
    }
}

impl Action {
    pub fn perform(self, mut cluster: Cluster, rules: Rules) -> Option<Cluster> {
        match self {
            Self::Tick { node } => cluster.tick(node),
            Self::Put { key } => cluster.put(key),
            Self::Anchor => require(cluster.txn.anchored_at.replace(cluster.clocks[WRITER]).is_none()),
            Self::WriteIntent { key, at } => cluster.write_intent(key, at, rules),
            Self::Stage { at } => cluster.stage(at),
            Self::Commit { at } => cluster.commit(at),
            Self::Acknowledge => cluster.acknowledge(),
            Self::Resolve { key } => cluster.resolve(key),
            Self::Reshape => cluster.reshape(rules),
            Self::BeginStatement => cluster.begin_statement(rules),
            Self::Ask { key } => cluster.ask(key, rules),
            Self::Query { key } => cluster.query(key, rules),
            Self::Respond { key } => cluster.respond(key, rules),
            Self::LowerLimit => cluster.lower_limit(rules),
        }?;
        cluster.forget_unused();
        Some(cluster)
    }
}

/// The clocks, the writers and the ranges.
impl Cluster {
    fn tick(&mut self, node: usize) -> Option<()> {
        let slowest = (0..=READER).filter(|node| self.exists(*node)).map(|node| self.clocks[node]).min()?;
        self.clocks[node] += 1;
        require(self.exists(node) && self.clocks[node] <= CLOCK_MAX.min(slowest + MAX_OFFSET))
    }

    fn put(&mut self, key: Key) -> Option<()> {
        spend(&mut self.budget.puts)?;
        let range = self.range_of(key);
        self.newest[range] = self.newest[range].max(self.clocks[range]);
        self.acknowledged[key] = self.acknowledged[key].max(self.clocks[range]);
        require(!matches!(self.txn.writes[key], Write::Intent(_)))
    }

    fn write_intent(&mut self, key: Key, at: Timestamp, rules: Rules) -> Option<()> {
        let (anchored_at, range) = (self.txn.anchored_at?, self.range_of(key));
        require(self.txn.writes[key] == Write::Unsent && at >= anchored_at)?;
        self.txn.writes[key] = Write::Intent(at);
        // The request may have been sent at any time since the anchor was chosen.
        if rules.has(Rule::ClockWithIntent) {
            self.clocks[range] = self.clocks[range].max(anchored_at);
        }
        Some(())
    }

    fn stage(&mut self, at: Timestamp) -> Option<()> {
        require(self.txn.record == Record::Pending && at >= self.txn.anchored_at?)?;
        self.txn.record = Record::Staging(at);
        Some(())
    }

    fn commit(&mut self, at: Timestamp) -> Option<()> {
        let is_allowed = match self.txn.record {
            Record::Pending => true,
            // If an intent has landed above the staged timestamp, the coordinator commits explicitly.
            Record::Staging(staged) => at == staged || !self.txn.is_written_up_to(staged),
            Record::Committed(_) => false,
        };
        self.txn.record = Record::Committed(at);
        require(is_allowed && self.txn.is_written_up_to(at))
    }

    fn acknowledge(&mut self) -> Option<()> {
        let at = self.txn.committed_at().filter(|at| *at <= self.clocks[WRITER])?;
        for key in (0..KEYS).filter(|key| self.txn.writes[*key] != Write::Never) {
            self.acknowledged[key] = self.acknowledged[key].max(at);
        }
        Some(())
    }

    fn resolve(&mut self, key: Key) -> Option<()> {
        let (Record::Committed(at), Write::Intent(_)) = (self.txn.record, self.txn.writes[key]) else { return None };
        let range = self.range_of(key);
        (self.txn.writes[key], self.newest[range]) = (Write::Resolved, self.newest[range].max(at));
        Some(())
    }

    fn reshape(&mut self, rules: Rules) -> Option<()> {
        spend(&mut self.budget.reshapes)?;
        if self.is_split {
            self.send(1, 0);
            if rules.has(Rule::MergeKeepsNewest) {
                self.newest[0] = self.newest[0].max(self.newest[1]);
            }
            (self.clocks[1], self.newest[1]) = (0, 0);
        } else {
            self.send(0, 1);
            if rules.has(Rule::SplitKeepsNewest) {
                self.newest[1] = self.newest[0];
            }
        }
        self.is_split = !self.is_split;
        // A request that is waiting for the second key is rejected, and has to be sent again.
        if let Some(statement) = self.statement.as_mut().filter(|it| matches!(it.requests[1], Request::Arrived { .. }))
        {
            (statement.requests[1], statement.has_passed[1]) = (Request::None, false);
        }
        Some(())
    }
}

/// The reader.
impl Cluster {
    fn begin_statement(&mut self, rules: Rules) -> Option<()> {
        spend(&mut self.budget.statements)?;
        let previous_without = |rule| self.statement.filter(|_| !rules.has(rule));
        self.statement = Some(Statement {
            read: self.clocks[READER],
            must_see: self.acknowledged,
            requests: [Request::None; KEYS],
            has_passed: previous_without(Rule::QueryPerRequest).map_or([false; KEYS], |it| it.has_passed),
            local: previous_without(Rule::LimitPerStatement).and_then(|it| it.local),
        });
        Some(())
    }

    fn ask(&mut self, key: Key, rules: Rules) -> Option<()> {
        let (range, statement) = (self.range_of(key), self.statement?);
        require(statement.requests[key] == Request::None && statement.local.is_none_or(|(_, holds)| !holds[key]))?;
        // The request may have been sent at any time since the statement began.
        self.clocks[range] = self.clocks[range].max(statement.read);
        let newest = (!rules.has(Rule::NewestAfterWait)).then_some(self.newest[range]);
        self.statement.as_mut()?.requests[key] = Request::Arrived { at: self.clocks[range], newest };
        Some(())
    }

    /// Returns the uncertainty limit of the request for `key`, if the transaction's intent blocks that request.
    fn blocked_up_to(&self, key: Key, rules: Rules) -> Option<Timestamp> {
        let (statement, anchored_at) = (self.statement?, self.txn.anchored_at?);
        let (Request::Arrived { at, .. }, Write::Intent(intent)) = (statement.requests[key], self.txn.writes[key])
        else {
            return None;
        };
        let limit = if rules.has(Rule::UncertainIntents) { at + MAX_OFFSET } else { at };
        (intent <= limit && anchored_at <= at && !statement.has_passed[key]).then_some(limit)
    }

    fn query(&mut self, key: Key, rules: Rules) -> Option<()> {
        let limit = self.blocked_up_to(key, rules)?;
        self.statement.as_mut()?.has_passed[key] = true;
        require(match self.txn.record {
            Record::Pending => true,
            Record::Staging(at) => rules.allow(Rule::AwaitStaged, at > limit),
            Record::Committed(_) => false,
        })
    }

    fn respond(&mut self, key: Key, rules: Rules) -> Option<()> {
        require(rules.allow(Rule::AwaitIntents, self.blocked_up_to(key, rules).is_none()))?;
        let (current, statement) = (self.newest[self.range_of(key)], self.statement.as_mut()?);
        let Request::Arrived { newest, .. } = statement.requests[key] else { return None };
        statement.requests[key] = Request::Responded(newest.unwrap_or(current));
        statement.has_passed[key] &= !rules.has(Rule::QueryPerRequest);
        Some(())
    }

    /// Adds the keys that were asked for to the local limit, which may hold for the other key already.
    fn lower_limit(&mut self, rules: Rules) -> Option<()> {
        let statement = self.statement.as_mut()?;
        let (mut at, mut holds) = statement.local.unwrap_or_default();
        require(statement.requests.iter().any(|request| matches!(request, Request::Responded(_))))?;
        for (request, holds) in statement.requests.iter_mut().zip(&mut holds) {
            match std::mem::replace(request, Request::None) {
                Request::None => continue,
                Request::Arrived { .. } => return None,
                Request::Responded(limit) if rules.has(Rule::HighestResponse) => at = at.max(limit),
                Request::Responded(limit) => at = limit,
            }
            *holds = true;
        }
        statement.local = Some((at, holds));
        Some(())
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
