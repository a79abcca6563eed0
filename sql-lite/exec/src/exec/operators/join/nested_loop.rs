//! The nested loop join, for which every right row is a candidate.

use flotilla_sql_planner::plan::{self, Join, JoinKind};
use flotilla_sql_types::error::Result;

use super::super::rows::Spool;
use super::super::{Demand, Node, Runtime};
use super::{Method, inner_demand};

pub(super) struct NestedLoop<'p> {
    kind: JoinKind,
    left: Node<'p>,
    /// Unless it is lateral, the right side runs once, and only as far as some left row needs it.
    right: Spool<'p>,
    is_lateral: bool,
    right_demand: Demand,
    position: usize,
}

impl<'p> NestedLoop<'p> {
    pub(super) fn new(join: &'p Join, runtime: &Runtime<'p>) -> Result<Self> {
        let used = plan::Node::Plan(&join.right).free_vars();
        Ok(Self {
            kind: join.kind,
            left: Node::new(&join.left, runtime)?,
            right: Spool::new(&join.right, runtime)?,
            is_lateral: !used.is_empty() && join.left.output_vars().iter().any(|var| used.contains(var)),
            right_demand: Demand::All,
            position: 0,
        })
    }
}

impl<'p> Method<'p> for NestedLoop<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.right_demand = inner_demand(self.kind, demand);
        self.left.open(runtime, demand);
        if !self.is_lateral {
            self.right.open(runtime, self.right_demand);
        }
    }

    async fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let has_row = self.left.next(runtime).await?;
        self.position = 0;
        if has_row && self.is_lateral {
            self.right.open(runtime, self.right_demand);
        }
        Ok(has_row)
    }

    async fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        let number = self.position;
        self.position += 1;
        self.load_inner(number, runtime).await
    }

    fn try_next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<Option<usize>>> {
        let number = self.position;
        if number >= self.right.len() || !self.right.try_load(number, runtime)? {
            return Ok(None);
        }
        self.position += 1;
        Ok(Some(Some(number)))
    }

    async fn load_inner(&mut self, number: usize, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        if self.is_lateral {
            return Ok(self.right.input.next(runtime).await?.then_some(number));
        }
        if number >= self.right.len() {
            return Ok(self.right.pull(runtime).await?.then_some(number));
        }
        self.right.load(number, runtime).await.map(|()| Some(number))
    }
}
