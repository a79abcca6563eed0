//! `DISTINCT` and the set operations. They use hash tables, and keep the order of their (first) input.

use super::rows::KeyTable;
use super::{Demand, Node, Operator, Runtime};
use crate::error::{Result, SqlError};
use crate::plan::{Branch, SetOperator, Var};
use crate::value::Datum;

pub(super) struct Distinct<'p> {
    input: Node<'p>,
    on: &'p [Var],
    seen: KeyTable,
}

impl<'p> Distinct<'p> {
    pub(super) fn new(input: Node<'p>, on: &'p [Var], runtime: &Runtime<'p>) -> Self {
        Self { input, on, seen: KeyTable::new(runtime.memory()) }
    }
}

impl<'p> Operator<'p> for Distinct<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.seen.clear();
        self.input.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while self.input.next(runtime).await? {
            if self.seen.insert_current(self.on, runtime)? {
                return Ok(true);
            }
        }
        self.seen.clear();
        Ok(false)
    }
}

pub(super) struct SetOperation<'p> {
    op: SetOperator,
    all: bool,
    inputs: Vec<(Node<'p>, &'p [Var])>,
    vars: &'p [Var],
    /// For `INTERSECT` and `EXCEPT`: the rows of the second input, and how many copies of each are still unmatched.
    second: KeyTable,
    counts: Vec<usize>,
    /// Without `ALL`, the rows that have been yielded.
    seen: KeyTable,
    /// The input that a union is reading.
    current: usize,
}

impl<'p> SetOperation<'p> {
    pub(super) fn new(
        op: SetOperator,
        all: bool,
        branches: &'p [Branch],
        vars: &'p [Var],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        if op != SetOperator::Union && branches.len() != 2 {
            return Err(SqlError::internal(format!("{op:?} has {} inputs", branches.len())));
        }
        let input = |branch: &'p Branch| Ok((Node::new(&branch.plan, runtime)?, &branch.columns[..]));
        let inputs = branches.iter().map(input).collect::<Result<_>>()?;
        let (second, seen) = (KeyTable::new(runtime.memory()), KeyTable::new(runtime.memory()));
        Ok(Self { op, all, inputs, vars, second, counts: Vec::new(), seen, current: 0 })
    }

    async fn next_of_union(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while let Some((input, columns)) = self.inputs.get_mut(self.current) {
            if input.next(runtime).await? {
                runtime.copy(columns, self.vars);
                return Ok(true);
            }
            self.current += 1;
        }
        Ok(false)
    }

    /// Returns the next row of the first input that has a match in the second for `INTERSECT`, or none for `EXCEPT`.
    async fn next_filtered(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let (input, columns) = &mut self.inputs[1];
        while input.next(runtime).await? {
            match self.second.insert(&runtime.values(columns).collect::<Vec<Datum>>())? {
                (_, true) => self.counts.push(1),
                (number, false) => self.counts[number] += 1,
            }
        }
        let (input, columns) = &mut self.inputs[0];
        while input.next(runtime).await? {
            let row: Vec<Datum> = runtime.values(columns).collect();
            let matched = self.second.get(&row).filter(|number| self.counts[*number] > 0);
            if let Some(number) = matched.filter(|_| self.all) {
                self.counts[number] -= 1;
            }
            if matched.is_some() == (self.op == SetOperator::Intersect) {
                runtime.load(self.vars, &row);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl<'p> Operator<'p> for SetOperation<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.second.clear();
        self.seen.clear();
        (self.counts, self.current) = (Vec::new(), 0);
        let demand = match self.op {
            SetOperator::Union if self.all => demand,
            SetOperator::Union => demand.loosened(),
            SetOperator::Intersect | SetOperator::Except => Demand::All,
        };
        for (input, _) in &mut self.inputs {
            input.open(runtime, demand);
        }
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        loop {
            let has_row = match self.op {
                SetOperator::Union => self.next_of_union(runtime).await?,
                SetOperator::Intersect | SetOperator::Except => self.next_filtered(runtime).await?,
            };
            if !has_row || self.all || self.seen.insert_current(self.vars, runtime)? {
                return Ok(has_row);
            }
        }
    }
}
