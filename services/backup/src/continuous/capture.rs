//! Lets each node write the changes that it has in memory, for one interval after another.
//!
//! A node collects the changes of the spans of its last task. The assignment of spans to nodes is therefore kept for a
//! while. It affects only speed: a node that lacks the changes of a span reports that.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::auth::SpanSet;
use flotilla_system::jobs::{JobContext, counted};
use flotilla_types::{KeySpan, NodeId, PASSIVE_LAG};
use futures::future::join_all;

use crate::collection::{Collection, DataFile, DataWriter, Demoted, Folder, SegmentId};
use crate::environment::Environment;
use crate::protection::backup_spans;
use crate::tasks::{self, Capture, Dispatcher, Spans, Work};
use crate::{BackupId, Result, access, standby};

/// For how long an assignment is used. Until then, a span whose lease has moved is read over the network.
const ASSIGNMENT_LIFETIME: Duration = Duration::from_secs(60);
const TASK_TIMEOUT: Duration = Duration::from_secs(20);
/// For how much longer than an interval the nodes keep collecting changes.
const LINGER: Duration = Duration::from_secs(30);
/// A node that has failed this often in a row gets no spans until the next assignment. Moving them takes an export.
const FAILURES_MAX: u32 = 2;

/// The files of an interval that is not a segment yet.
pub(super) struct Part {
    pub(super) id: SegmentId,
    pub(super) changes: Vec<DataFile>,
    pub(super) etcd_logs: Vec<DataFile>,
    /// The keys that are resolved, but whose changes must still be exported.
    pub(super) missed: SpanSet,
    pub(super) demoted: Option<Demoted>,
}

impl Part {
    pub(super) fn join(mut self, next: Self) -> Self {
        assert_eq!(self.id.end, next.id.start, "the parts of a segment have a gap");
        self.changes.extend(next.changes);
        let missed = SpanSet::from([self.missed.spans(), next.missed.spans()].concat());
        Self { id: SegmentId { start: self.id.start, ..next.id }, changes: self.changes, missed, ..next }
    }
}

pub(super) struct Capturer<'a> {
    env: &'a Environment,
    context: &'a JobContext,
    collection: &'a Collection,
    assignment: BTreeMap<NodeId, Spans>,
    /// When the assignment expires, on the monotonic clock.
    assigned_until: Duration,
    /// The number of consecutive failures of each node.
    failures: BTreeMap<NodeId, u32>,
    /// The task of the current part, and the spans that are left for it.
    work: Work,
    remaining: BTreeMap<NodeId, Spans>,
    /// Whether a node has failed in the last attempt.
    has_failed: bool,
}

impl<'a> Capturer<'a> {
    pub(super) fn new(env: &'a Environment, context: &'a JobContext, collection: &'a Collection) -> Self {
        let (assignment, failures, remaining) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self {
            env,
            context,
            collection,
            assignment,
            assigned_until: Duration::ZERO,
            failures,
            work: Work::Verify,
            remaining,
            has_failed: false,
        }
    }

    /// Waits for the interval after `start` to pass, chooses its end, and writes the tails of the etcd logs. These keep
    /// their old versions for only minutes, and the rest may take longer.
    pub(super) async fn begin(&mut self, start: BackupId) -> Result<Part> {
        let (env, collection) = (self.env, self.collection);
        let interval = env.reload_settings().await?.backup_segment_interval;
        env.router.clock().sleep(start.timestamp().plus(interval + PASSIVE_LAG).since(env.now())).await;
        // This also fails while the storage is unreachable, before any node has given away its changes.
        collection.check_mounted().await?;
        access::check_log_lineage(env, collection).await?;
        if env.mono() >= self.assigned_until {
            let mut spans = Vec::new();
            for span in backup_spans(env).await?.spans() {
                spans.extend(env.router.divide_by_range(span, env.deadline()).await?);
            }
            self.assignment = self.assign(spans).await;
            self.assigned_until = env.mono() + ASSIGNMENT_LIFETIME;
            self.failures.clear();
        }
        let id = SegmentId { start, end: BackupId::at_or_below(env.now().minus(PASSIVE_LAG)), level: 0 };
        if id.end <= start {
            return Err(KvError::FutureTimestamp { timestamp: start.timestamp() }.into());
        }
        let mut tails = DataWriter::new(collection, &env.router, Folder::Segment(id), env.config.file_bytes);
        tasks::read_etcd_logs(env, id.end.timestamp(), &mut tails).await?;
        let (etcd_logs, probe) =
            (tails.finish().await?, collection.write_log_probe(id, env.router.request_id()?).await?);
        let demoted = standby::demoted(env, self.context.jobs()).await?.filter(|demoted| demoted.at <= id.end);
        self.work = Work::Capture(Capture { segment: id, probe, linger: interval + LINGER });
        self.remaining = self.assignment.clone();
        Ok(Part { id, changes: Vec::new(), etcd_logs, missed: SpanSet::default(), demoted })
    }

    async fn assign(&self, spans: Vec<KeySpan>) -> BTreeMap<NodeId, Spans> {
        let mut nodes = self.env.peers.reachable();
        nodes.retain(|node| self.failures.get(node).is_none_or(|failures| *failures < FAILURES_MAX));
        let spans = spans.into_iter().enumerate().collect();
        tasks::assign(self.env, spans, &nodes, &|span| Some(span.start.clone())).await
    }

    /// Lets the nodes write the remaining spans of `part`. After an error, the next call continues with those left.
    pub(super) async fn complete(&mut self, part: &mut Part) -> Result<()> {
        let (env, job, collection) = (self.env, self.context.job().id, self.collection);
        // The probe itself may be what a node did not find.
        if let (true, Work::Capture(work)) = (self.has_failed, &mut self.work) {
            collection.check_mounted().await?;
            work.probe = collection.write_log_probe(part.id, env.router.request_id()?).await?;
        }
        let dispatcher = Dispatcher { env, job, collection, work: &self.work, files: &[] };
        let capture = |(node, spans): (NodeId, Spans)| async move {
            let result = env.router.before(env.mono() + TASK_TIMEOUT, dispatcher.capture(node, spans.clone())).await;
            (
                node,
                spans,
                result.unwrap_or_else(|| Err(SystemError::Rejected(format!("no report within {TASK_TIMEOUT:?}")))),
            )
        };
        let results = join_all(std::mem::take(&mut self.remaining).into_iter().map(capture)).await;
        let (mut left, mut missed, mut failure) = (Vec::new(), part.missed.spans().to_vec(), None);
        for (node, spans, result) in results {
            match result {
                Ok(captured) => {
                    self.failures.remove(&node);
                    part.changes.extend(captured.files);
                    missed.extend(captured.missed);
                    left.extend(captured.unresolved);
                }
                Err(error) => {
                    metrics::counter!("flotilla_backup_node_failures_total").increment(1);
                    *self.failures.entry(node).or_default() += 1;
                    self.assigned_until = Duration::ZERO;
                    left.extend(spans.into_iter().map(|(_, span)| span));
                    failure = Some(format!("on node {}: {error}", node.0));
                }
            }
        }
        (part.missed, self.has_failed) = (missed.into(), failure.is_some());
        if left.is_empty() {
            return Ok(());
        }
        // The keys may be values of rows, which not everyone who sees the status of a job may read.
        let problem = failure.unwrap_or_else(|| {
            let ranges = counted(left.len() as u64, "range");
            format!("{ranges} cannot be resolved: see `flotilla txn ls` for open transactions, and `flotilla status`")
        });
        self.remaining = self.assign(left).await;
        Err(SystemError::Rejected(problem))
    }
}
