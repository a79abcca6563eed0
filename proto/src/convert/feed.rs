//! Conversions for the watch protocol between gateways and stores.

use bytes::Bytes;
use flotilla_types::{
    Change, ChangesPage, ChangesRequest, FeedMessage, FeedReply, FeedRequest, FeedUpdate, Key, KeySpan, RangeId,
    RequestId, SegmentId, SubscriptionId,
};

use super::{WireError, key_out, required};
use crate::internal::feed_message::{Content, Started};
use crate::internal::feed_update::{Add, Remove, Update};
use crate::internal::{self as wire, feed_reply::Reply, feed_request::Request};

impl From<&FeedRequest> for wire::FeedRequest {
    fn from(request: &FeedRequest) -> Self {
        let request = match request {
            FeedRequest::Changes(changes) => Request::Changes(wire::ChangesRequest {
                start: key_out(&changes.span.start),
                end: key_out(&changes.span.end),
                after: Some(changes.after.into()),
                up_to: Some(changes.up_to.into()),
                start_up_to: Some(changes.start_up_to.into()),
                bytes_max: changes.bytes_max,
            }),
            FeedRequest::Update { feed, sequence, updates } => Request::Update(wire::FeedUpdates {
                feed_id: id_out(*feed),
                sequence: *sequence,
                updates: updates.iter().map(update_out).collect(),
            }),
            FeedRequest::Poll { feed, sequence } => {
                Request::Poll(wire::FeedPoll { feed_id: id_out(*feed), sequence: *sequence })
            }
        };
        Self { request: Some(request) }
    }
}

impl TryFrom<wire::FeedRequest> for FeedRequest {
    type Error = WireError;

    fn try_from(request: wire::FeedRequest) -> Result<Self, WireError> {
        Ok(match required(request.request, "a feed request's content")? {
            Request::Changes(changes) => Self::Changes(ChangesRequest {
                span: span_in(changes.start, changes.end)?,
                after: required(changes.after, "the lower bound of the changes")?.into(),
                up_to: required(changes.up_to, "the upper bound of the changes")?.into(),
                start_up_to: required(changes.start_up_to, "the upper bound of the start key")?.into(),
                bytes_max: changes.bytes_max,
            }),
            Request::Update(wire::FeedUpdates { feed_id, sequence, updates }) => Self::Update {
                feed: id_in(&feed_id)?,
                sequence,
                updates: updates.into_iter().map(update_in).collect::<Result<_, _>>()?,
            },
            Request::Poll(wire::FeedPoll { feed_id, sequence }) => Self::Poll { feed: id_in(&feed_id)?, sequence },
        })
    }
}

fn update_out((subscription, update): &(SubscriptionId, FeedUpdate)) -> wire::FeedUpdate {
    let update = match update {
        FeedUpdate::Add { segment, range, span, is_passive } => Update::Add(Add {
            is_passive: *is_passive,
            segment_id: segment.0,
            range_id: range.0,
            start: key_out(&span.start),
            end: key_out(&span.end),
        }),
        FeedUpdate::Resolve(timestamp) => Update::Resolve((*timestamp).into()),
        FeedUpdate::Remove => Update::Remove(Remove {}),
    };
    wire::FeedUpdate { subscription_id: subscription.0, update: Some(update) }
}

fn update_in(message: wire::FeedUpdate) -> Result<(SubscriptionId, FeedUpdate), WireError> {
    let update = match required(message.update, "a feed update's content")? {
        Update::Add(Add { segment_id, range_id, start, end, is_passive }) => FeedUpdate::Add {
            segment: SegmentId(segment_id),
            range: RangeId(range_id),
            span: span_in(start, end)?,
            is_passive,
        },
        Update::Resolve(timestamp) => FeedUpdate::Resolve(timestamp.into()),
        Update::Remove(Remove {}) => FeedUpdate::Remove,
    };
    Ok((SubscriptionId(message.subscription_id), update))
}

impl From<FeedReply> for wire::FeedReply {
    fn from(reply: FeedReply) -> Self {
        let reply = match reply {
            FeedReply::Changes(page) => {
                let (key, up_to) = page.resume.unzip();
                Reply::Changes(wire::ChangesPage {
                    changes: page.changes.into_iter().map(change_out).collect(),
                    resume_key: key.unwrap_or_default().into_bytes(),
                    resume_up_to: up_to.map(Into::into),
                    history_start: Some(page.history_start.into()),
                    recovered_at: Some(page.recovered_at.into()),
                })
            }
            FeedReply::Messages { created_at, messages } => Reply::Messages(wire::FeedMessages {
                created_at: Some(created_at.into()),
                messages: messages.into_iter().map(message_out).collect(),
            }),
        };
        Self { reply: Some(reply) }
    }
}

impl TryFrom<wire::FeedReply> for FeedReply {
    type Error = WireError;

    fn try_from(reply: wire::FeedReply) -> Result<Self, WireError> {
        Ok(match required(reply.reply, "a feed reply's content")? {
            Reply::Changes(page) => Self::Changes(ChangesPage {
                changes: page.changes.into_iter().map(change_in).collect::<Result<_, _>>()?,
                resume: page.resume_up_to.map(|up_to| (Key::new(page.resume_key), up_to.into())),
                history_start: required(page.history_start, "the start of a range's history")?.into(),
                recovered_at: required(page.recovered_at, "a range's recovery time")?.into(),
            }),
            Reply::Messages(wire::FeedMessages { created_at, messages }) => Self::Messages {
                created_at: required(created_at, "a feed's creation time")?.into(),
                messages: messages.into_iter().map(message_in).collect::<Result<_, _>>()?,
            },
        })
    }
}

fn message_out((subscription, message): (SubscriptionId, FeedMessage)) -> wire::FeedMessage {
    let content = match message {
        FeedMessage::Started { segment, complete_above, history_start } => Content::Started(Started {
            segment_id: segment.0,
            complete_above: Some(complete_above.into()),
            history_start: Some(history_start.into()),
        }),
        FeedMessage::Change(change) => Content::Change(change_out(change)),
        FeedMessage::Resolved(timestamp) => Content::Resolved(timestamp.into()),
        FeedMessage::Ended(segment) => Content::EndedSegmentId(segment.0),
    };
    wire::FeedMessage { subscription_id: subscription.0, content: Some(content) }
}

fn message_in(message: wire::FeedMessage) -> Result<(SubscriptionId, FeedMessage), WireError> {
    let content = match required(message.content, "a feed message's content")? {
        Content::Started(started) => FeedMessage::Started {
            segment: SegmentId(started.segment_id),
            complete_above: required(started.complete_above, "a segment's start timestamp")?.into(),
            history_start: required(started.history_start, "the start of a segment's history")?.into(),
        },
        Content::Change(change) => FeedMessage::Change(change_in(change)?),
        Content::Resolved(timestamp) => FeedMessage::Resolved(timestamp.into()),
        Content::EndedSegmentId(segment) => FeedMessage::Ended(SegmentId(segment)),
    };
    Ok((SubscriptionId(message.subscription_id), content))
}

fn change_out(Change { key, value, timestamp, writer }: Change) -> wire::Change {
    wire::Change { key: key.into_bytes(), value, timestamp: Some(timestamp.into()), writer: id_out(writer) }
}

fn change_in(wire::Change { key, value, timestamp, writer }: wire::Change) -> Result<Change, WireError> {
    let timestamp = required(timestamp, "a change's timestamp")?.into();
    Ok(Change { key: Key::new(key), value, timestamp, writer: id_in(&writer)? })
}

fn span_in(start: Bytes, end: Bytes) -> Result<KeySpan, WireError> {
    wire::KeySpan { start, end }.try_into()
}

fn id_out(id: RequestId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

fn id_in(bytes: &[u8]) -> Result<RequestId, WireError> {
    bytes.try_into().map(RequestId).map_err(|_| WireError::new("an id is not 16 bytes long"))
}
