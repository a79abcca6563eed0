//! Distributes the spans of a backup or restore job over the nodes, and tracks which keys remain. This runs on the
//! job's *owner*, the node that runs the job and writes its checkpoints.
//!
//! The work proceeds in *rounds*. A round gives each remaining span to the leaseholder of its first key, or to the
//! owner if that node is unknown or unreachable. Work that touches no range is assigned round-robin. The choice affects
//! only speed: a node reaches all ranges through its router, so splits, merges and elections cost at most network
//! traffic. A round ends when every node has finished or failed, so a job without failures has only one.
//!
//! When a task fails, the other tasks of its node are cancelled, and the next round distributes the keys that remain.
//! After a node has failed [`FAILED_ROUNDS_MAX`] rounds without progress, the owner does its work. A job therefore
//! fails only if a task fails on the owner, or if a node reports keys that it was not given.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::{Key, KeySpan, NodeId};
use futures::stream::{self, BoxStream, SelectAll};
use futures::{StreamExt, TryStreamExt};

use super::message::{Captured, Progress, Report, Request, Spans, Task, Work, decode, encode};
use super::{reports_of, run};
use crate::Result;
use crate::collection::{Collection, DataFile};
use crate::environment::Environment;

const FAILED_ROUNDS_MAX: u32 = 3;
/// The pause after a round in which a node has failed. A node that has just restarted needs a moment before it serves.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A task fails if its node reports nothing for this long. One object store request may take two minutes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of leaseholders that are looked up at a time.
const CONCURRENT_LOOKUPS: usize = 64;
/// A task opens its own connections, so one task covers several spans. A node runs one task per *worker* at a time.
/// Tasks stay small enough for each worker to get this many, so that all workers finish at about the same time.
const TASKS_PER_WORKER: usize = 16;
const SPANS_PER_TASK_MAX: usize = 64;

/// The work that the owner of a job distributes.
#[derive(Clone, Copy)]
pub(crate) struct Dispatcher<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) job: JobId,
    pub(crate) collection: &'a Collection,
    pub(crate) work: &'a Work,
    /// All data files that `work` reads, ordered by first key.
    pub(crate) files: &'a [DataFile],
}

/// The state of [`Dispatcher::run`].
struct Rounds<'a> {
    dispatcher: Dispatcher<'a>,
    /// The keys that remain of each unfinished span, by the span's index in the argument of `run`.
    remaining: BTreeMap<usize, KeySpan>,
    /// The node that has each unfinished span in the current round.
    assigned: BTreeMap<usize, NodeId>,
    /// The number of rounds that each node has failed since it last made progress.
    failed_rounds: BTreeMap<NodeId, u32>,
    reports: SelectAll<BoxStream<'a, (NodeId, Result<Report>)>>,
}

impl<'a> Dispatcher<'a> {
    /// Does the work on `spans`, none of which may be empty, and returns the progress reports. Together they cover each
    /// key exactly once, unless the stream ends with an error. Dropping it cancels all tasks.
    pub(crate) fn run(self, spans: Vec<KeySpan>) -> BoxStream<'a, Result<Progress>> {
        let rounds = Rounds {
            dispatcher: self,
            remaining: spans.into_iter().enumerate().collect(),
            assigned: BTreeMap::new(),
            failed_rounds: BTreeMap::new(),
            reports: SelectAll::new(),
        };
        let next = |mut rounds: Rounds<'a>| async move { Ok(rounds.next().await?.map(|progress| (progress, rounds))) };
        stream::try_unfold(rounds, next).boxed()
    }

    /// Runs a [`Work::Capture`] on `node`.
    pub(crate) async fn capture(self, node: NodeId, spans: Spans) -> Result<Captured> {
        match self.run_task(node, spans).try_next().await? {
            Some(Report::Captured(captured)) => Ok(captured),
            _ => Err(SystemError::Rejected(format!("node {} has not reported its changes", node.0))),
        }
    }

    /// Runs `concurrency` tasks at a time on `node`, until they have done `spans` or one of them fails.
    fn run_on(self, node: NodeId, spans: &Spans, concurrency: usize) -> BoxStream<'a, (NodeId, Result<Report>)> {
        let spans_per_task = (spans.len() / (concurrency * TASKS_PER_WORKER)).clamp(1, SPANS_PER_TASK_MAX);
        let tasks: Vec<Spans> = spans.chunks(spans_per_task).map(<[_]>::to_vec).collect();
        let reports = stream::iter(tasks).flat_map_unordered(concurrency, move |spans| self.run_task(node, spans));
        let next = move |reports: Option<BoxStream<'a, Result<Report>>>| async move {
            let mut reports = reports?;
            let report = reports.next().await?;
            // Dropping the stream after the first error cancels the node's other tasks.
            let rest = report.is_ok().then_some(reports);
            Some(((node, report), rest))
        };
        stream::unfold(Some(reports.boxed()), next).boxed()
    }

    fn run_task(self, node: NodeId, spans: Spans) -> BoxStream<'a, Result<Report>> {
        let Self { env, job, collection, .. } = self;
        let (work, files) = self.work.restricted_to(&spans, self.files);
        let task = Task { job, location: collection.location().clone(), work, spans, files };
        if node == env.node {
            return reports_of(|reporter| Box::pin(run(env, collection, task, reporter)));
        }
        let responses = env.peers.call(node, encode(&Request::Run(Box::new(task))));
        let reports = stream::try_unfold(responses, move |mut responses| async move {
            let response = env.router.before(env.mono() + REPORT_TIMEOUT, responses.try_next()).await;
            let response = response.unwrap_or_else(|| Err(format!("no report within {REPORT_TIMEOUT:?}")));
            match response.map_err(SystemError::Rejected)? {
                Some(response) => Ok(Some((decode(&response)?, responses))),
                None => Ok(None),
            }
        });
        reports.boxed()
    }
}

/// Chooses a node for each of `spans`, among `nodes`, which include this one: the leaseholder of its `first_key`.
pub(crate) async fn assign(
    env: &Environment,
    spans: Spans,
    nodes: &[NodeId],
    first_key: &(dyn Fn(&KeySpan) -> Option<Key> + Sync),
) -> BTreeMap<NodeId, Spans> {
    let choose = |(number, span): (usize, KeySpan)| async move {
        let node = match first_key(&span) {
            Some(key) => env.router.leaseholder(&key).await.ok().map(NodeId::from),
            None => Some(nodes[number % nodes.len()]),
        };
        (node.filter(|node| nodes.contains(node)).unwrap_or(env.node), (number, span))
    };
    let mut choices = stream::iter(spans).map(choose).buffered(CONCURRENT_LOOKUPS);
    let mut by_node = BTreeMap::<NodeId, Spans>::new();
    while let Some((node, span)) = choices.next().await {
        by_node.entry(node).or_default().push(span);
    }
    by_node
}

impl Rounds<'_> {
    async fn next(&mut self) -> Result<Option<Progress>> {
        loop {
            match self.reports.next().await {
                // A keepalive from a task that has no worker yet.
                Some((_, Ok(Report::Waiting | Report::Captured(_)))) => {}
                Some((node, Ok(Report::Progress(progress)))) => {
                    self.record(node, &progress)?;
                    return Ok(Some(*progress));
                }
                Some((node, Err(error))) if node == self.dispatcher.env.node => return Err(error),
                Some((node, Err(error))) => {
                    tracing::info!(%error, node = node.0, "a task has failed on another node, and will be repeated");
                }
                None if self.remaining.is_empty() => return Ok(None),
                None => self.start_round().await?,
            }
        }
    }

    /// Removes the keys that `progress` reports. Fails if they are not the next ones of a span that `node` has.
    fn record(&mut self, node: NodeId, progress: &Progress) -> Result<()> {
        let Progress { number, rest, .. } = progress;
        let follows = self.remaining.get(number).is_some_and(|span| span.start <= rest.start && span.end == rest.end);
        if !follows || self.assigned.get(number) != Some(&node) {
            return Err(SystemError::Rejected(format!("node {} has reported keys that are not in its task", node.0)));
        }
        if self.remaining[number].start < rest.start {
            self.failed_rounds.remove(&node);
        }
        if progress.is_last() {
            self.remaining.remove(number);
            self.assigned.remove(number);
        } else {
            self.remaining.insert(*number, rest.clone());
        }
        Ok(())
    }

    /// Counts the failures of the previous round, and distributes the remaining spans.
    async fn start_round(&mut self) -> Result<()> {
        let (dispatcher, env) = (self.dispatcher, self.dispatcher.env);
        // All tasks have ended, so a node that still has a span has failed.
        if !self.assigned.is_empty() {
            env.router.clock().sleep(RETRY_DELAY).await;
        }
        for node in std::mem::take(&mut self.assigned).into_values().collect::<BTreeSet<_>>() {
            assert_ne!(node, env.node, "a task of the owner has ended early without an error");
            metrics::counter!("flotilla_backup_node_failures_total").increment(1);
            let failed_rounds = self.failed_rounds.entry(node).or_default();
            *failed_rounds += 1;
            if *failed_rounds == FAILED_ROUNDS_MAX {
                tracing::warn!(node = node.0, "the tasks of a node keep failing, so this node does its share");
            }
        }
        let concurrency = env.reload_settings().await?.backup_concurrency.max(1) as usize;
        let mut nodes = env.peers.reachable();
        nodes.retain(|node| self.failed_rounds.get(node).is_none_or(|count| *count < FAILED_ROUNDS_MAX));
        nodes.push(env.node);
        let spans = self.remaining.iter().map(|(number, span)| (*number, span.clone())).collect();
        for (node, spans) in assign(env, spans, &nodes, &|span| dispatcher.work.first_key(span)).await {
            self.assigned.extend(spans.iter().map(|(number, _)| (*number, node)));
            self.reports.push(dispatcher.run_on(node, &spans, concurrency));
        }
        Ok(())
    }
}
