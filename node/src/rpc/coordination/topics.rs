//! The `flotilla.v1.Topics` service.

use flotilla_coordination::{Message, TopicState};
use flotilla_proto::v1::{self, topics_server::Topics};
use futures::FutureExt as _;
use tonic::{Request, Response};

use super::convert::{self, nonzero_or, parse_name};
use super::{CoordinationService, RpcResult, commit_response};
use crate::rpc::status::required;

const MESSAGES_DEFAULT: usize = 100;

#[tonic::async_trait]
impl Topics for CoordinationService {
    async fn publish(&self, request: Request<v1::PublishRequest>) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("topic.publish", request).await?;
        let action = convert::publish(&request.topic, request.payloads)?;
        call.execute(request.request_id, action, Vec::new(), &request.fences).await.map(commit_response)
    }

    async fn subscribe(&self, request: Request<v1::SubscriptionRequest>) -> RpcResult<v1::SubscribeResponse> {
        let (call, request) = self.admit("topic.subscribe", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (topic, subscription) = (parse_name(&request.topic)?, parse_name(&request.subscription)?);
        let cursor = call.run(call.coordinator.subscribe(id, &topic, &subscription, call.deadline).boxed()).await?;
        Ok(Response::new(v1::SubscribeResponse { cursor }))
    }

    async fn unsubscribe(&self, request: Request<v1::SubscriptionRequest>) -> RpcResult<v1::UnsubscribeResponse> {
        let (call, request) = self.admit("topic.unsubscribe", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (topic, subscription) = (parse_name(&request.topic)?, parse_name(&request.subscription)?);
        call.run(call.coordinator.unsubscribe(id, &topic, &subscription, call.deadline).boxed()).await?;
        Ok(Response::new(v1::UnsubscribeResponse {}))
    }

    async fn pull(&self, request: Request<v1::PullRequest>) -> RpcResult<v1::PullResponse> {
        let (call, request) = self.admit_waiting("topic.pull", request.get_ref().wait_ms, request).await?;
        let (topic, subscription) = (parse_name(&request.topic)?, parse_name(&request.subscription)?);
        let count = nonzero_or(request.messages_max as usize, MESSAGES_DEFAULT);
        let pull = call.coordinator.pull(&topic, &subscription, count, call.wait_end(), call.deadline).boxed();
        let messages = call.wait(&request, pull).await?.into_iter().map(|Message { offset, payload, published_at }| {
            v1::TopicMessage { offset, payload, published_at: Some(published_at.into()) }
        });
        Ok(Response::new(v1::PullResponse { messages: messages.collect() }))
    }

    async fn acknowledge(&self, request: Request<v1::AcknowledgeRequest>) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("topic.acknowledge", request).await?;
        let action = convert::acknowledge(&required(request.acknowledgement, "acknowledgement")?)?;
        call.execute(request.request_id, action, request.writes, &request.fences).await.map(commit_response)
    }

    async fn get(&self, request: Request<v1::GetTopicRequest>) -> RpcResult<v1::TopicState> {
        let (call, request) = self.admit("topic.get", request).await?;
        let TopicState { next_offset, cursors } =
            call.run(call.coordinator.topic_state(&parse_name(&request.topic)?, call.deadline).boxed()).await?;
        Ok(Response::new(v1::TopicState { next_offset, cursors: cursors.into_iter().collect() }))
    }
}
