//! Publish-subscribe with durable cursors.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1::topics_client::TopicsClient;
use flotilla_proto::v1::{self, txn_request::Step};
use flotilla_types::Timestamp;

use super::call::{WaitLimit, rpc};
use crate::client::Client;
use crate::error::Error;
use crate::kv::Batch;
use crate::transport::retry::RetrySafety;
use crate::txn::Txn;

/// A topic, created by [`Client::topic`]. It stores each message until all its subscriptions have acknowledged it.
#[derive(Clone)]
pub struct Topic {
    client: Client,
    name: String,
}

/// A durable cursor in a topic, created by [`Topic::subscription`].
#[derive(Clone)]
pub struct Subscription {
    client: Client,
    names: v1::SubscriptionRequest,
}

impl Client {
    /// Returns a handle to a topic, without sending a request. A topic needs no creation.
    #[must_use]
    pub fn topic(&self, name: &str) -> Topic {
        Topic { client: self.clone(), name: name.to_owned() }
    }
}

impl Topic {
    /// Appends 1 to 1,024 messages atomically, and returns the commit timestamp. The requests of one topic commit one
    /// at a time, so batch the messages.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn publish(&self, payloads: impl IntoIterator<Item: Into<Bytes>>) -> Result<Timestamp, Error> {
        let (payloads, fences) = (payloads.into_iter().map(Into::into).collect(), self.client.conditions().fences);
        let request = v1::PublishRequest { topic: self.name.clone(), payloads, request_id: None, fences };
        let request = |request_id| v1::PublishRequest { request_id, ..request.clone() };
        self.client.commit_once(request, rpc!(TopicsClient::publish)).await
    }

    /// Returns a handle to a subscription, without sending a request. See [`Subscription::create`].
    #[must_use]
    pub fn subscription(&self, name: &str) -> Subscription {
        let names =
            v1::SubscriptionRequest { topic: self.name.clone(), subscription: name.to_owned(), request_id: None };
        Subscription { client: self.client.clone(), names }
    }

    /// Returns the offsets of the topic and of its subscriptions.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn state(&self) -> Result<v1::TopicState, Error> {
        let request = v1::GetTopicRequest { topic: self.name.clone() };
        self.client.call(RetrySafety::Idempotent, request, rpc!(TopicsClient::get)).await
    }
}

impl Subscription {
    /// Creates the subscription at the end of its topic, unless it exists. Returns the offset of its next message.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn create(&self) -> Result<u64, Error> {
        self.client.reject_fences()?;
        let request = |request_id| v1::SubscriptionRequest { request_id, ..self.names.clone() };
        Ok(self.client.call_once(request, rpc!(TopicsClient::subscribe)).await?.cursor)
    }

    /// Removes the subscription, if it exists.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn remove(&self) -> Result<(), Error> {
        self.client.reject_fences()?;
        let request = |request_id| v1::SubscriptionRequest { request_id, ..self.names.clone() };
        self.client.call_once(request, rpc!(TopicsClient::unsubscribe)).await.map(drop)
    }

    /// Returns up to `messages_max` (1 to 1,024) messages from the cursor on, without moving it. Returns none if there
    /// is no message within `wait`, which may be [`Duration::MAX`]. Cancel-safe.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND` if the subscription does not exist. See also [`Error`].
    pub async fn pull(&self, messages_max: u32, wait: Duration) -> Result<Vec<v1::TopicMessage>, Error> {
        let request = |wait_ms| {
            let v1::SubscriptionRequest { topic, subscription, .. } = self.names.clone();
            v1::PullRequest { topic, subscription, messages_max, wait_ms }
        };
        let (wait, is_done) = (WaitLimit::new(wait), |found: &v1::PullResponse| !found.messages.is_empty());
        let pulled = self.client.call_until(RetrySafety::Idempotent, wait, request, rpc!(TopicsClient::pull), is_done);
        Ok(pulled.await?.messages)
    }

    /// Moves the cursor past the messages at `offsets` and applies `writes`, in one transaction. Returns the commit
    /// timestamp.
    ///
    /// # Errors
    /// `FENCED` unless the cursor is at the first of `offsets`, as when another consumer was faster. See also
    /// [`Error`].
    pub async fn acknowledge(&self, offsets: RangeInclusive<u64>, writes: Batch) -> Result<Timestamp, Error> {
        let (acknowledgement, fences) = (Some(self.acknowledgement(offsets)), self.client.fences_without_session()?);
        let request = v1::AcknowledgeRequest { acknowledgement, writes: writes.ops, request_id: None, fences };
        let request = |request_id| v1::AcknowledgeRequest { request_id, ..request.clone() };
        self.client.commit_once(request, rpc!(TopicsClient::acknowledge)).await
    }

    fn acknowledgement(&self, offsets: RangeInclusive<u64>) -> v1::Acknowledgement {
        let v1::SubscriptionRequest { topic, subscription, .. } = self.names.clone();
        let (first_offset, last_offset) = offsets.into_inner();
        v1::Acknowledgement { topic, subscription, first_offset, last_offset }
    }
}

impl Txn {
    /// Appends messages to a topic when the transaction commits. Other publishers wait until the transaction ends.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn publish(&self, topic: &str, payloads: impl IntoIterator<Item: Into<Bytes>>) -> Result<(), Error> {
        let payloads = payloads.into_iter().map(Into::into).collect();
        self.execute_unit(Step::Publish(v1::TxnPublish { topic: topic.to_owned(), payloads })).await
    }

    /// Moves a subscription's cursor past the messages at `offsets` when the transaction commits.
    ///
    /// # Errors
    /// `FENCED` unless the cursor is at the first of `offsets`. The transaction then cannot commit. See also [`Txn`]
    /// and [`Error`].
    pub async fn acknowledge(&self, subscription: &Subscription, offsets: RangeInclusive<u64>) -> Result<(), Error> {
        self.execute_unit(Step::Acknowledge(subscription.acknowledgement(offsets))).await
    }
}
