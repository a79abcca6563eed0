//! The set operations. Without `ALL`, a [`Distinct`] on top of them removes the duplicates.
//!
//! `INTERSECT` and `EXCEPT` count the rows of their second input in a hash table. When that is full, the rows of both
//! inputs that it does not have go to one sorter, in which those of the second input precede their equals of the first.

use flotilla_sql_planner::plan::{Branch, SetOperator, Var};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::ByteSink;

use super::distinct::Distinct;
use super::encoder::{Encoder, decode_into};
use super::{BoxedOperator, Demand, Node, Operator, Runtime};
use crate::spill::{Allowance, KeyTable, Sorted, Sorter};

pub(super) fn build<'p>(
    op: SetOperator,
    all: bool,
    branches: &'p [Branch],
    vars: &'p [Var],
    runtime: &Runtime<'p>,
) -> Result<BoxedOperator<'p>> {
    if op != SetOperator::Union && branches.len() != 2 {
        return Err(SqlError::internal(format!("{op:?} has {} inputs", branches.len())));
    }
    let input = |branch: &'p Branch| Ok((Node::new(&branch.plan, runtime)?, &branch.columns[..]));
    let inputs = branches.iter().map(input).collect::<Result<_>>()?;
    let operation = SetOperation { op, all, inputs, vars, current: 0, second: None };
    if all {
        return Ok(Box::new(operation));
    }
    Ok(Box::new(Distinct::new(operation, vars, vars.to_vec(), runtime)?))
}

struct SetOperation<'p> {
    op: SetOperator,
    all: bool,
    inputs: Vec<(Node<'p>, &'p [Var])>,
    vars: &'p [Var],
    /// The input that a union is reading.
    current: usize,
    /// Set while an `INTERSECT` or an `EXCEPT` reads its first input.
    second: Option<Box<SecondInput>>,
}

struct SecondInput {
    rows: KeyTable,
    /// How many copies of each of `rows` are still unmatched.
    counts: Vec<usize>,
    allowance: Allowance,
    encoder: Encoder,
    /// Set once `rows` is full. A record of the first input has a value, which is a marker byte and the row.
    overflow: Option<Sorter>,
    /// The records of `overflow`, once both inputs have ended.
    sorted: Option<Sorted>,
    /// The key of the last record of `sorted`, and how many copies of it are still unmatched.
    key: Vec<u8>,
    count: usize,
}

impl<'p> SetOperation<'p> {
    async fn read_second(&mut self, runtime: &mut Runtime<'p>) -> Result<Box<SecondInput>> {
        let (mut rows, mut counts) = (KeyTable::new(runtime.env().spill.hash_seed()), Vec::<usize>::new());
        let (mut allowance, mut encoder) = (Allowance::new(runtime.env()), Encoder::new(runtime));
        let (mut overflow, (input, columns)) = (None::<Sorter>, &mut self.inputs[1]);
        while input.next(runtime).await? {
            encoder.start(columns, runtime)?;
            if let Some(number) = rows.get(&encoder.key) {
                counts[number] += 1;
            } else if let Some(overflow) = &mut overflow {
                overflow.push(&encoder.key, &[])?;
                overflow.flush().await?;
            } else {
                rows.insert(&encoder.key, &mut allowance.memory)?;
                counts.push(1);
                let bytes = rows.size_bytes() + counts.capacity() * size_of::<usize>();
                allowance.memory.resize(bytes)?;
                overflow = allowance.is_full(bytes).then(|| Sorter::new(runtime.env()));
            }
        }
        let (sorted, key, count) = (None, Vec::new(), 0);
        Ok(Box::new(SecondInput { rows, counts, allowance, encoder, overflow, sorted, key, count }))
    }

    /// Returns the next row of the first input that has a match in the second for `INTERSECT`, or none for `EXCEPT`.
    async fn next_filtered(&mut self, second: &mut SecondInput, runtime: &mut Runtime<'p>) -> Result<bool> {
        let (all, wants_match) = (self.all, self.op == SetOperator::Intersect);
        let is_kept = |unmatched: &mut usize| {
            let has_match = *unmatched > 0;
            *unmatched -= usize::from(has_match && all);
            has_match == wants_match
        };
        let (input, columns) = &mut self.inputs[0];
        while input.next(runtime).await? {
            second.encoder.start(columns, runtime)?;
            let number = second.rows.get(&second.encoder.key);
            if let (None, Some(overflow)) = (number, &mut second.overflow) {
                second.encoder.value.put(&[0])?;
                second.encoder.add_values(columns, runtime)?;
                overflow.push(&second.encoder.key, &second.encoder.value)?;
                overflow.flush().await?;
            } else if number.map_or(!wants_match, |number| is_kept(&mut second.counts[number])) {
                runtime.copy(columns, self.vars);
                return Ok(true);
            }
        }
        if let Some(overflow) = second.overflow.take() {
            second.rows.clear();
            second.counts = Vec::new();
            second.allowance.reset();
            second.sorted = Some(overflow.finish().await?);
        }
        while let Some(sorted) = &mut second.sorted
            && let Some((key, value)) = sorted.peek()
        {
            if key != second.key {
                second.allowance.memory.resize(key.len())?;
                key.clone_into(&mut second.key);
                second.count = 0;
            }
            second.count += usize::from(value.is_empty());
            let is_yielded = !value.is_empty() && is_kept(&mut second.count);
            if is_yielded {
                decode_into(&value[1..], self.vars, runtime)?;
            }
            sorted.advance().await?;
            if is_yielded {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl<'p> Operator<'p> for SetOperation<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.current, self.second) = (0, None);
        let demand = if self.op == SetOperator::Union { demand } else { Demand::All };
        for (input, _) in &mut self.inputs {
            input.open(runtime, demand);
        }
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.op != SetOperator::Union {
            let mut second = match self.second.take() {
                Some(second) => second,
                None => Box::pin(self.read_second(runtime)).await?,
            };
            let has_row = Box::pin(self.next_filtered(&mut second, runtime)).await?;
            self.second = has_row.then_some(second);
            return Ok(has_row);
        }
        while let Some((input, columns)) = self.inputs.get_mut(self.current) {
            if input.next(runtime).await? {
                runtime.copy(columns, self.vars);
                return Ok(true);
            }
            self.current += 1;
        }
        Ok(false)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.op == SetOperator::Union
            && let Some((input, columns)) = self.inputs.get_mut(self.current)
            && input.try_next(runtime)? == Some(true)
        {
            runtime.copy(columns, self.vars);
            return Ok(Some(true));
        }
        Ok(None)
    }
}
