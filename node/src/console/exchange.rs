//! Gives every process the load history of the whole cluster, with one RPC per process and interval.
//!
//! Each process sends its sample to the *collector*: the node with the lowest id that it reaches. The response has the
//! totals of the preceding intervals. This needs no election and no quorum, includes gateways, which cannot be dialled,
//! and preserves the past load of a node that dies. During a partition, each side has its own totals.
//!
//! HAZARD: intervals are aligned on wall clocks. A clock that is wrong by seconds shifts its samples in the charts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_proto::internal::console_client::ConsoleClient;
use flotilla_proto::internal::{ExchangeSamplesRequest, LoadSample};
use flotilla_types::{Locality, NodeId};
use metrics_exporter_prometheus::PrometheusHandle;
use tonic::transport::Channel;

use super::history::{INTERVAL_SECONDS, wall_time};
use super::peer::{Nodes, TIMEOUT, with_timeout};
use super::sampler::Sampler;
use crate::rpc::NodeView;

/// How far back each exchange requests totals, which makes up for late samples and for a failed exchange.
const OVERLAP_SECONDS: u64 = 3 * INTERVAL_SECONDS;

pub(super) struct Exchange {
    nodes: Nodes,
    metrics: Option<PrometheusHandle>,
    sampler: Sampler,
    /// The connection of the last exchange, if that succeeded.
    connection: Option<(NodeId, ConsoleClient<Channel>)>,
    /// The datacenters from which this process has copied the history.
    copied: BTreeSet<Locality>,
}

impl Exchange {
    pub(super) fn new(nodes: Nodes, metrics: Option<PrometheusHandle>) -> Self {
        Self { nodes, metrics, sampler: Sampler::new(Instant::now()), connection: None, copied: BTreeSet::new() }
    }

    /// Takes and sends a sample at the end of each interval. Never returns.
    pub(super) async fn run(mut self) {
        loop {
            let now = wall_time();
            // A timer that fires slightly early must not cause two samples for one interval.
            let time = (now.as_secs() + 2).next_multiple_of(INTERVAL_SECONDS);
            tokio::time::sleep(Duration::from_secs(time) - now).await;
            let sample = self.sample(time).await;
            if let Err(error) = self.publish(sample).await.and(self.copy_history(time).await) {
                tracing::debug!(error, "cannot exchange samples for the console's charts");
            }
        }
    }

    async fn sample(&mut self, time: u64) -> LoadSample {
        let metrics = self.metrics.as_ref().map(PrometheusHandle::render).unwrap_or_default();
        let mut sample = LoadSample { time, processes: 1, ..self.sampler.sample(&metrics, Instant::now()) };
        let local = self.nodes.members().into_iter().find(|member| self.nodes.is_local(member.node));
        if let Some(local) = local
            && let Ok((_, leaders)) = tokio::time::timeout(TIMEOUT, self.nodes.local().context.counts()).await
        {
            sample.leaders.insert(local.locality.datacenter().to_string(), leaders as f64);
        }
        sample
    }

    /// Returns the other nodes that can be called now, ordered by id.
    fn peers(&self) -> Vec<NodeView> {
        self.nodes.members().into_iter().filter(|member| member.live && !self.nodes.is_local(member.node)).collect()
    }

    async fn publish(&mut self, sample: LoadSample) -> Result<(), String> {
        let local = self.nodes.local();
        let Some((_, own_id)) = local.context.identity() else { return Ok(()) };
        let is_gateway = local.context.gateway_address().is_some();
        let collector = self.peers().first().map(|peer| peer.node).filter(|peer| is_gateway || *peer < own_id);
        let Some(collector) = collector else {
            local.history.add(&sample);
            self.connection = None;
            return Ok(());
        };
        let (since, until) = (sample.time.saturating_sub(OVERLAP_SECONDS), sample.time);
        self.exchange(collector, ExchangeSamplesRequest { sample: Some(sample), since, until }).await
    }

    /// Copies the history from before this process started, from one more datacenter. A single source would not be
    /// enough, because it may have restarted at the same time.
    async fn copy_history(&mut self, until: u64) -> Result<(), String> {
        let source = self.peers().into_iter().find(|peer| self.copied.insert(peer.locality.datacenter()));
        let Some(source) = source else { return Ok(()) };
        self.exchange(source.node, ExchangeSamplesRequest { until, ..ExchangeSamplesRequest::default() }).await
    }

    async fn exchange(&mut self, node: NodeId, request: ExchangeSamplesRequest) -> Result<(), String> {
        let open = self.connection.take().filter(|(connected, _)| *connected == node);
        let rpc = async {
            let mut client = match open {
                Some((_, client)) => client,
                None => self.nodes.connect(node).await?,
            };
            let response = client.exchange_samples(request).await?;
            self.connection = Some((node, client));
            Ok(response)
        };
        let response = with_timeout(rpc).await?;
        self.nodes.local().history.adopt(response.totals);
        Ok(())
    }
}
