//! Materialised and recursive CTEs. Both compute a row only when it is pulled, so `LIMIT` ends an infinite recursion.

use std::collections::BTreeMap;

use flotilla_sql_planner::plan::{Branch, Cte, CteId, Plan, Recursive, Var};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::Datum;
use smallvec::SmallVec;

use super::encoder::Encoder;
use super::{Demand, Node, Operator, Runtime, modifies};
use crate::spill::{KeySet, RowReader, RowStore};

/// The current contents of the statement's CTEs and working tables.
#[derive(Default)]
pub(super) struct Ctes<'p> {
    tables: BTreeMap<CteId, Materialized<'p>>,
    definitions: u64,
}

struct Materialized<'p> {
    rows: RowStore,
    /// The plan that yields further rows. `None` if there are none.
    body: Option<&'p Branch>,
    /// The operators of `body`, once it has been started.
    source: Option<Node<'p>>,
    version: u64,
}

impl<'p> Ctes<'p> {
    fn define(&mut self, id: CteId, rows: RowStore, body: Option<&'p Branch>) {
        self.definitions += 1;
        self.tables.insert(id, Materialized { rows, body, source: None, version: self.definitions });
    }

    /// Returns a number that grows whenever one of the CTEs gets new contents.
    pub(super) fn version(&self, ids: &[CteId]) -> u64 {
        ids.iter().filter_map(|id| self.tables.get(id)).map(|table| table.version).max().unwrap_or(0)
    }

    fn get(&mut self, id: CteId) -> Result<&mut Materialized<'p>> {
        self.tables.get_mut(&id).ok_or_else(|| SqlError::internal(format!("CTE {} is not defined", id.0)))
    }
}

fn define<'p>(cte: &'p Cte, runtime: &mut Runtime<'p>) {
    let rows = RowStore::new(cte.body.columns.len(), runtime.env());
    runtime.ctes.define(cte.id, rows, Some(&cte.body));
}

/// Computes one more row of a CTE. Returns false if it is complete.
async fn extend(id: CteId, demand: Demand, runtime: &mut Runtime<'_>) -> Result<bool> {
    let table = runtime.ctes.get(id)?;
    let Some(body) = table.body else { return Ok(false) };
    let mut source = match table.source.take() {
        Some(source) => source,
        None => {
            let mut source = Node::new(&body.plan, runtime)?;
            source.open(runtime, demand);
            source
        }
    };
    if !source.next(runtime).await? {
        runtime.ctes.get(id)?.body = None;
        return Ok(false);
    }
    let row: SmallVec<Datum, 8> = runtime.values(&body.columns).collect();
    let table = runtime.ctes.get(id)?;
    table.source = Some(source);
    table.rows.push(row)?;
    table.rows.flush().await.map(|()| true)
}

/// Runs the CTEs of `plan` that modify data to their end, whether or not anything has read them.
pub(super) async fn complete_modifications<'p>(plan: &'p Plan, runtime: &mut Runtime<'p>) -> Result<()> {
    let mut pending = vec![plan];
    while let Some(plan) = pending.pop() {
        pending.extend(plan.inputs());
        let Plan::With { ctes, .. } = plan else { continue };
        for cte in ctes {
            if !runtime.ctes.tables.contains_key(&cte.id) {
                define(cte, runtime);
            }
            if modifies(&cte.body.plan) {
                while extend(cte.id, Demand::All, runtime).await? {}
            }
        }
    }
    Ok(())
}

pub(super) struct With<'p> {
    pub(super) ctes: &'p [Cte],
    pub(super) input: Node<'p>,
}

impl<'p> Operator<'p> for With<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        for cte in self.ctes {
            define(cte, runtime);
        }
        self.input.open(runtime, demand);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.input.next(runtime).await
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        self.input.try_next(runtime)
    }
}

pub(super) struct CteScan<'p> {
    id: CteId,
    vars: &'p [Var],
    demand: Demand,
    position: usize,
    reader: RowReader,
    /// Scratch space for one row.
    row: Vec<Datum>,
}

impl<'p> CteScan<'p> {
    pub(super) fn new(id: CteId, vars: &'p [Var]) -> Self {
        Self { id, vars, demand: Demand::All, position: 0, reader: RowReader::default(), row: Vec::new() }
    }
}

impl<'p> Operator<'p> for CteScan<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, demand: Demand) {
        // Another scan of the same CTE may want more rows.
        (self.demand, self.position, self.reader) = (demand.loosened(), 0, RowReader::default());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.position >= runtime.ctes.get(self.id)?.rows.len() && !extend(self.id, self.demand, runtime).await? {
            return Ok(false);
        }
        let rows = &runtime.ctes.get(self.id)?.rows;
        rows.get(self.position, &mut self.reader).await?;
        Ok(self.try_next(runtime)? == Some(true))
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let rows = &runtime.ctes.get(self.id)?.rows;
        if self.position >= rows.len() || !rows.is_cached(self.position, &self.reader) {
            return Ok(None);
        }
        self.row.extend_from_slice(rows.cached(self.position, &mut self.reader)?);
        runtime.load(self.vars, &self.row);
        self.row.clear();
        self.position += 1;
        Ok(Some(true))
    }
}

pub(super) struct RecursiveUnion<'p> {
    union: &'p Recursive,
    initial: Node<'p>,
    step: Node<'p>,
    is_initial: bool,
    /// The rows of this round, which are the working table of the next one.
    produced: RowStore,
    seen: KeySet,
    encoder: Encoder,
}

impl<'p> RecursiveUnion<'p> {
    pub(super) fn new(union: &'p Recursive, runtime: &Runtime<'p>) -> Result<Self> {
        Ok(Self {
            union,
            initial: Node::new(&union.initial.plan, runtime)?,
            step: Node::new(&union.step.plan, runtime)?,
            is_initial: true,
            produced: RowStore::new(union.vars.len(), runtime.env()),
            seen: KeySet::new(runtime.env()),
            encoder: Encoder::new(runtime),
        })
    }
}

impl<'p> Operator<'p> for RecursiveUnion<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        self.is_initial = true;
        self.produced.clear();
        self.seen.clear();
        self.initial.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let Recursive { working_table, initial, step, all, vars } = self.union;
        loop {
            let (input, branch) = if self.is_initial { (&mut self.initial, initial) } else { (&mut self.step, step) };
            while input.next(runtime).await? {
                if !all {
                    self.encoder.start(&branch.columns, runtime)?;
                    if !self.seen.insert(&self.encoder.key).await? {
                        continue;
                    }
                }
                runtime.copy(&branch.columns, vars);
                self.produced.push(runtime.values(vars))?;
                return self.produced.flush().await.map(|()| true);
            }
            if self.produced.is_empty() {
                self.seen.clear();
                return Ok(false);
            }
            let rows = std::mem::replace(&mut self.produced, RowStore::new(vars.len(), runtime.env()));
            runtime.ctes.define(*working_table, rows, None);
            self.is_initial = false;
            self.step.open(runtime, Demand::All);
        }
    }
}
