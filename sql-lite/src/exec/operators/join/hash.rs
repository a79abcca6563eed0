//! The hash join.
//!
//! The optimizer has no statistics that would identify the smaller side. So an inner join pulls from both sides
//! in turn, and builds its table on the one that ends first. It holds at most twice the rows of the smaller side. The
//! other kinds of join build on the right side.

use super::super::rows::{Buffer, KeyTable};
use super::super::{Demand, Runtime};
use super::Method;
use crate::error::Result;
use crate::plan::{Expr, Join, JoinKind};
use crate::value::Datum;

struct Side<'p> {
    buffer: Buffer<'p>,
    keys: &'p [Expr],
}

pub(super) struct HashJoin<'p> {
    kind: JoinKind,
    probe: Side<'p>,
    build: Side<'p>,
    is_built: bool,
    table: KeyTable,
    /// For each key of `table`, the first build row that has it.
    first: Vec<usize>,
    /// For each build row, the next one with the same key.
    following: Vec<Option<usize>>,
    /// The number of saved probe rows that have been joined.
    replayed: usize,
    candidate: Option<usize>,
    key: Vec<Datum>,
}

impl<'p> HashJoin<'p> {
    pub(super) fn new(
        join: &'p Join,
        left_keys: &'p [Expr],
        right_keys: &'p [Expr],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        Ok(Self {
            kind: join.kind,
            probe: Side { buffer: Buffer::new(&join.left, runtime)?, keys: left_keys },
            build: Side { buffer: Buffer::new(&join.right, runtime)?, keys: right_keys },
            is_built: false,
            table: KeyTable::new(runtime.memory()),
            first: Vec::new(),
            following: Vec::new(),
            replayed: 0,
            candidate: None,
            key: Vec::new(),
        })
    }

    /// Reads the build side to its end, and some rows of the probe side.
    async fn read_inputs(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.kind == JoinKind::Inner {
            while self.build.buffer.pull(runtime).await? {
                if !self.probe.buffer.pull(runtime).await? {
                    std::mem::swap(&mut self.probe, &mut self.build);
                    break;
                }
            }
        } else if self.probe.buffer.pull(runtime).await? || self.kind == JoinKind::Full {
            self.build.buffer.fill(usize::MAX, runtime).await?;
        }
        Ok(())
    }

    async fn build_table(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        self.read_inputs(runtime).await?;
        self.following = vec![None; self.build.buffer.len()];
        // Each row goes to the front of its chain, so inserting backwards keeps the order of the input.
        for row in (0..self.build.buffer.len()).rev() {
            runtime.tick().await;
            self.build.buffer.load(row, runtime);
            runtime.eval_into(self.build.keys, &mut self.key).await?;
            if self.key.iter().any(Datum::is_null) {
                continue;
            }
            match self.table.insert(&self.key)? {
                (_, true) => self.first.push(row),
                (number, false) => self.following[row] = Some(std::mem::replace(&mut self.first[number], row)),
            }
        }
        self.is_built = true;
        Ok(())
    }

    async fn next_probe_row(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let buffer = &mut self.probe.buffer;
        if self.replayed >= buffer.len() {
            return buffer.input.next(runtime).await;
        }
        buffer.load(self.replayed, runtime);
        self.replayed += 1;
        if self.replayed == buffer.len() {
            buffer.discard(runtime);
        }
        Ok(true)
    }
}

impl<'p> Method<'p> for HashJoin<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        (self.is_built, self.replayed, self.first, self.following) = (false, 0, Vec::new(), Vec::new());
        self.table.clear();
        self.probe.buffer.open(runtime, Demand::All);
        self.build.buffer.open(runtime, Demand::All);
    }

    async fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !self.is_built {
            Box::pin(self.build_table(runtime)).await?;
        }
        let needs_match = matches!(self.kind, JoinKind::Inner | JoinKind::Semi);
        if (needs_match && self.table.is_empty()) || !self.next_probe_row(runtime).await? {
            return Ok(false);
        }
        runtime.eval_into(self.probe.keys, &mut self.key).await?;
        self.candidate = self.table.get(&self.key).map(|number| self.first[number]);
        Ok(true)
    }

    async fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        let Some(row) = self.candidate else { return Ok(None) };
        self.candidate = self.following[row];
        self.build.buffer.load(row, runtime);
        Ok(Some(row))
    }

    async fn load_inner(&mut self, number: usize, runtime: &mut Runtime<'p>) -> Result<bool> {
        let exists = number < self.build.buffer.len();
        if exists {
            self.build.buffer.load(number, runtime);
        }
        Ok(exists)
    }
}
