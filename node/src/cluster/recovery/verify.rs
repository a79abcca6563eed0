//! Checks whether a recovery is complete: first the nodes, then the system range, then every other range, and
//! finally the jobs that repair the data.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_range::recovery::PlanError;
use flotilla_system::repair::Report;
use flotilla_types::{Key, KeySpan, RangeDescriptor, StoreId};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{Recovery, from_wire};

const READ_CONCURRENCY: usize = 64;

impl Recovery {
    /// Returns the number of ranges and the state of the repairs if all ranges are available, and otherwise the first
    /// obstacle.
    pub(crate) async fn verify(&self, deadline: Duration) -> Result<(usize, Report), String> {
        if let Some(plan) = self.applied_plan(deadline).await?
            && !self.nodes.is_recovery_recorded(&plan, deadline).await.map_err(|error| error.to_string())?
        {
            return Err("the lost nodes are not marked as removed yet".to_owned());
        }
        let ranges = self.router.ranges(&KeySpan::ALL, deadline).await.map_err(|error| error.to_string())?;
        if let Some(key) = first_gap(&ranges) {
            return Err(format!("no addressing record covers the key {key} yet"));
        }
        let count = ranges.len();
        let read = |RangeDescriptor { range, span, .. }| async move {
            // The start key of meta1 is empty, which is not a valid key in a request.
            let served = self.router.get(span.start.max(Key::MIN.next()), deadline).await;
            match served {
                // A restore that has survived the recovery is still loading the range.
                Ok(_) | Err(KvError::Offline { .. }) => Ok(()),
                Err(error) => Err(format!("{range} does not serve reads: {error}")),
            }
        };
        stream::iter(ranges).map(read).buffer_unordered(READ_CONCURRENCY).try_collect::<()>().await?;
        Ok((count, self.nodes.repairs(deadline).await.map_err(|error| error.to_string())?))
    }

    /// Returns the id of the latest plan, if there is one. Fails unless all of its survivors have applied it.
    async fn applied_plan(&self, deadline: Duration) -> Result<Option<String>, String> {
        let staged = |store| async move {
            let state = self.on_node(store, deadline, self.state_of(store, Vec::new())).await;
            state.map(|state| (store, state.staged)).map_err(|_| unreachable(store))
        };
        let plans = BTreeMap::from_iter(try_join_all(self.responding().into_iter().map(staged)).await?);
        let Some(latest) = plans.values().flatten().max_by_key(|plan| plan.base) else { return Ok(None) };
        for store in from_wire(latest.survivors.clone()).difference(&self.peers.directory.removed()) {
            match plans.get(store).ok_or_else(|| unreachable(*store))? {
                Some(plan) if plan.id == latest.id && plan.applied => {}
                _ => return Err(PlanError::Unfinished(*store).to_string()),
            }
        }
        Ok(Some(latest.id.clone()))
    }
}

fn unreachable(store: StoreId) -> String {
    format!("node {} does not respond; check that it has restarted", store.0)
}

/// Returns the first key that none of `ranges` contains. They are sorted by key.
fn first_gap(ranges: &[RangeDescriptor]) -> Option<Key> {
    let ends = [Key::MIN].into_iter().chain(ranges.iter().map(|range| range.span.end.clone()));
    let starts = ranges.iter().map(|range| range.span.start.clone()).chain([Key::MAX]);
    ends.zip(starts).find(|(end, start)| end != start).map(|(end, _)| end)
}
