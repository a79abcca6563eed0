//! The outcomes that were reported to the clients, and the results that a read may therefore return.
//!
//! No id or name is used twice, so the presence of a ledger row or a schema object depends only on the outcomes of the
//! transactions that created and dropped it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::schema_changes::Template;

/// The number of a transaction, from 1. It is the id of its ledger row, and part of the names that it creates.
pub(super) type TxnId = i64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The transaction is running, its node has crashed, or it failed with SQLSTATE 40003.
    Unknown,
    /// The commit was acknowledged at this time.
    Committed {
        by: Duration,
    },
    Rejected,
}

#[derive(Debug)]
struct Record {
    began: Duration,
    outcome: Outcome,
}

/// An index, constraint, column or table under one name.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) template: &'static Template,
    /// The default of a column.
    pub(super) value: i64,
    /// The transaction that gave the object this name.
    created: TxnId,
    /// The transactions that tried to drop or rename it.
    removals: Vec<TxnId>,
    /// Whether a statement did not find it, so that no more are sent.
    was_missing: bool,
}

#[derive(Default)]
pub(super) struct Model {
    /// Whether a read sees every commit that was acknowledged before it began.
    has_real_time_order: bool,
    transactions: BTreeMap<TxnId, Record>,
    /// The transactions that insert a ledger row.
    ledger_writers: BTreeSet<TxnId>,
    /// The transactions that truncate `children`.
    truncations: Vec<TxnId>,
    objects: BTreeMap<String, Object>,
    /// The values that `nextval` has returned to clients.
    tickets: BTreeSet<i64>,
}

impl Model {
    pub(super) fn new(has_real_time_order: bool) -> Self {
        Self { has_real_time_order, ..Self::default() }
    }

    /// Declares that the clocks have agreed since the last commit.
    pub(super) const fn restore_real_time_order(&mut self) {
        self.has_real_time_order = true;
    }

    pub(super) fn begin(&mut self, now: Duration) -> TxnId {
        let id = self.transactions.len() as TxnId + 1;
        self.transactions.insert(id, Record { began: now, outcome: Outcome::Unknown });
        id
    }

    pub(super) fn end(&mut self, id: TxnId, outcome: Outcome) {
        self.transactions.entry(id).and_modify(|record| record.outcome = outcome);
    }

    pub(super) fn writes_ledger(&mut self, id: TxnId) {
        self.ledger_writers.insert(id);
    }

    pub(super) fn truncates(&mut self, id: TxnId) {
        self.truncations.push(id);
    }

    pub(super) fn creates(&mut self, id: TxnId, name: &str, template: &'static Template, value: i64) {
        let object = Object { template, value, created: id, removals: Vec::new(), was_missing: false };
        self.objects.insert(name.to_owned(), object);
    }

    pub(super) fn removes(&mut self, id: TxnId, name: &str) {
        self.objects.entry(name.to_owned()).and_modify(|object| object.removals.push(id));
    }

    fn outcome(&self, id: TxnId) -> Outcome {
        self.transactions.get(&id).map_or(Outcome::Rejected, |record| record.outcome)
    }

    fn is_committed(&self, id: TxnId) -> bool {
        matches!(self.outcome(id), Outcome::Committed { .. })
    }

    /// Returns whether a statement that began at `began` must see the transaction.
    fn is_visible(&self, id: TxnId, began: Duration) -> bool {
        self.has_real_time_order && matches!(self.outcome(id), Outcome::Committed { by } if by <= began)
    }

    pub(super) fn object(&self, name: &str) -> Option<&Object> {
        self.objects.get(name)
    }

    /// Returns the name of an object of this kind that may exist, and whether its creation was acknowledged.
    pub(super) fn find(&self, template: &'static Template) -> Option<(String, bool)> {
        let may_exist = |object: &Object| {
            let is_removed = object.removals.iter().any(|id| self.is_committed(*id));
            self.outcome(object.created) != Outcome::Rejected && !is_removed && !object.was_missing
        };
        let mut objects = self.objects.iter().filter(|(_, object)| std::ptr::eq(object.template, template));
        let (name, object) = objects.find(|(_, object)| may_exist(object))?;
        Some((name.clone(), self.is_committed(object.created)))
    }

    fn must_exist(&self, object: &Object, began: Duration) -> bool {
        self.is_visible(object.created, began)
            && object.removals.iter().all(|id| self.outcome(*id) == Outcome::Rejected)
    }

    /// Checks that a statement that began at `began` was right not to find an object.
    pub(super) fn check_missing(&mut self, name: &str, began: Duration) -> Result<(), String> {
        self.objects.entry(name.to_owned()).and_modify(|object| object.was_missing = true);
        match self.objects.get(name) {
            Some(object) if self.must_exist(object, began) => Err(format!("a statement did not find {name}")),
            _ => Ok(()),
        }
    }

    /// Checks the names of all objects that a transaction that began at `began` has found.
    pub(super) fn check_objects(&self, found: &BTreeSet<&str>, began: Duration) -> Result<(), String> {
        for name in found {
            let object = self.objects.get(*name).filter(|object| self.outcome(object.created) != Outcome::Rejected);
            let object = object.ok_or_else(|| format!("{name} exists, but its creation failed or was rolled back"))?;
            if let Some(id) = object.removals.iter().find(|id| self.is_visible(**id, began)) {
                return Err(format!("{name} exists after transaction {id} dropped or renamed it"));
            }
        }
        let is_lost = |name: &str, object: &Object| !found.contains(name) && self.must_exist(object, began);
        let lost = self.objects.iter().find(|(name, object)| is_lost(name, object));
        lost.map_or(Ok(()), |(name, _)| Err(format!("{name} is missing after its creation was acknowledged")))
    }

    /// Checks the ids of all ledger rows that a transaction that began at `began` has found.
    pub(super) fn check_ledger(&self, found: &BTreeSet<TxnId>, began: Duration) -> Result<(), String> {
        if let Some(id) = found.iter().find(|id| self.outcome(**id) == Outcome::Rejected) {
            return Err(format!("ledger row {id} exists, but its transaction failed or rolled it back"));
        }
        let lost = self.ledger_writers.difference(found).find(|id| self.is_visible(**id, began));
        lost.map_or(Ok(()), |id| Err(format!("ledger row {id} is missing after its commit was acknowledged")))
    }

    /// Checks that a transaction that began at `began` may find a child that `writer` wrote last.
    pub(super) fn check_child(&self, writer: TxnId, began: Duration) -> Result<(), String> {
        if self.outcome(writer) == Outcome::Rejected {
            return Err(format!("a child of transaction {writer} exists, which failed or rolled it back"));
        }
        let removes =
            |id: &&TxnId| self.is_visible(**id, began) && self.is_visible(writer, self.transactions[*id].began);
        let truncation = self.truncations.iter().find(removes);
        truncation.map_or(Ok(()), |id| Err(format!("a child of transaction {writer} survived truncation {id}")))
    }

    /// Records values that `nextval` has returned to a client, and checks that they are new.
    pub(super) fn add_tickets(&mut self, mut values: impl Iterator<Item = i64>) -> Result<(), String> {
        let repeated = values.find(|value| !self.tickets.insert(*value));
        repeated.map_or(Ok(()), |value| Err(format!("nextval returned {value} twice")))
    }

    /// Returns the value that a `nextval` without a cache must exceed if it begins now, if any.
    pub(super) fn ticket_floor(&self) -> Option<i64> {
        self.tickets.last().copied().filter(|_| self.has_real_time_order)
    }

    /// Checks that the values that `nextval` gave to the ledger rows differ from each other and from all others.
    pub(super) fn check_tickets(&self, mut values: impl Iterator<Item = i64>) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        let repeated = values.find(|value| !seen.insert(*value) || self.tickets.contains(value));
        repeated.map_or(Ok(()), |value| Err(format!("nextval returned {value} twice")))
    }
}
