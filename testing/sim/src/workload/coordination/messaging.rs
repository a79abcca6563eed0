//! One queue with competing workers, and one topic with two subscriptions and competing consumers.
//!
//! Each request of the producer enqueues a task and publishes a message, whose payload is the request's id. Every
//! transaction also writes a user key, so the history shows which ones committed, even if their responses were lost:
//!
//! | key | written together with |
//! |---|---|
//! | `produced/ID` | the task and the message |
//! | `result/ID` | the completion of the task |
//! | `consumed/SUBSCRIPTION` | an acknowledgement; the value is the payloads of its messages |

use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Action, ClaimedTask, CoordinationError, NewTask, Retry};
use flotilla_types::{Key, KeySpan, RequestId, Timestamp, keys};

use super::{Client, name, own_key};
use crate::checks::versions::Versions;

const QUEUE: &str = "tasks";
const TOPIC: &str = "messages";
const SUBSCRIPTIONS: [&str; 2] = ["first", "second"];
/// How long a worker or a consumer waits if there is nothing to do.
const WAIT: Duration = Duration::from_millis(1500);

/// The state that the producer keeps when it changes its gateway.
#[derive(Default)]
pub(super) struct Producer {
    has_subscribed: bool,
    /// The last request, if it is to be sent again.
    repeated: Option<(RequestId, Vec<Action>)>,
}

/// Sends a new request, or the last one again.
pub(super) async fn produce(client: &Client) -> Result<(), CoordinationError> {
    if !client.shared().producer.has_subscribed {
        for subscription in SUBSCRIPTIONS {
            let id = client.router.request_id()?;
            client.coordinator.subscribe(id, &name(TOPIC), &name(subscription), client.deadline()).await?;
        }
        client.shared().producer.has_subscribed = true;
    }
    let repeated = client.shared().producer.repeated.take();
    let (id, actions) = match repeated {
        Some(request) => request,
        None => {
            client.pause(0..3000).await;
            draw_request(client, client.router.request_id()?)
        }
    };
    client.shared().producer.repeated = client.chance(0.8).then(|| (id, actions.clone()));
    execute(client, id, &actions).await?;
    client.shared().producer.repeated.take_if(|_| client.chance(0.8));
    Ok(())
}

fn draw_request(client: &Client, id: RequestId) -> (RequestId, Vec<Action>) {
    let payload = Bytes::copy_from_slice(&id.0);
    let delay = if client.chance(0.2) { client.draw_duration(0..3000) } else { Duration::ZERO };
    let task = NewTask { payload: payload.clone(), delay, attempts_max: client.draw(1..5).into() };
    let actions = vec![
        Action::Enqueue(name(QUEUE), vec![task]),
        Action::Publish(name(TOPIC), vec![payload.clone()]),
        Action::Write(own_key("produced", &id.0), Some(payload)),
    ];
    (id, actions)
}

/// Executes actions, and records their writes of user keys as acknowledged.
async fn execute(client: &Client, id: RequestId, actions: &[Action]) -> Result<(), CoordinationError> {
    let result = client.coordinator.execute(id, actions, &[], client.deadline()).await;
    client.count("stale claims and cursors rejected", usize::from(matches!(result, Err(CoordinationError::Fenced(_)))));
    let at = result?.at;
    for action in actions {
        if let Action::Write(key, Some(value)) = action {
            client.shared().acknowledged.push((key.clone(), at, value.clone()));
        }
    }
    Ok(())
}

/// Claims tasks, and completes or fails them, sometimes after their lease has run out.
pub(super) async fn work(client: &Client) -> Result<(), CoordinationError> {
    client.pause(0..4000).await;
    let (queue, count, lease) = (name(QUEUE), client.draw(1..5).into(), client.draw_duration(200..2000));
    let id = client.router.request_id()?;
    let tasks = client.coordinator.claim(id, &queue, count, lease, client.now() + WAIT, client.deadline()).await?;
    if !tasks.is_empty() && client.chance(0.2) {
        let again = client.coordinator.claim(id, &queue, count, lease, client.now(), client.deadline()).await?;
        client.count("claims repeated", 1);
        if again.iter().any(|task| !tasks.contains(task)) {
            client.fail(&format!("R2: a claim returned {tasks:?}, but its duplicate returned {again:?}"));
        }
    }
    for ClaimedTask { claim, payload, .. } in tasks {
        match client.draw(0..10) {
            0 => {
                let fail = Action::Fail(queue.clone(), claim, "failed on purpose".to_owned(), Retry::Backoff);
                execute(client, client.router.request_id()?, &[fail]).await?;
                continue;
            }
            1 => execute(client, client.router.request_id()?, &[Action::Extend(queue.clone(), claim, lease)]).await?,
            2..4 => client.pause(0..5000).await,
            _ => {}
        }
        let result = Action::Write(own_key("result", &payload), Some(claim.number.to_string().into()));
        execute(client, client.router.request_id()?, &[Action::Complete(queue.clone(), vec![claim]), result]).await?;
        client.count("tasks completed", 1);
    }
    Ok(())
}

/// Pulls messages from a random subscription, and acknowledges them.
pub(super) async fn consume(client: &Client) -> Result<(), CoordinationError> {
    client.pause(0..5000).await;
    if !client.shared().producer.has_subscribed {
        return Ok(());
    }
    let (topic, subscription) = (name(TOPIC), name(SUBSCRIPTIONS[usize::from(client.chance(0.5))]));
    let (count, until) = (client.draw(1..10).into(), client.now() + WAIT);
    let messages = client.coordinator.pull(&topic, &subscription, count, until, client.deadline()).await?;
    let Some((first, last)) = messages.first().zip(messages.last()) else { return Ok(()) };
    client.pause(0..1000).await;
    let payloads = messages.iter().flat_map(|message| message.payload.clone()).collect();
    let consumed = Action::Write(own_key("consumed", subscription.as_str().as_bytes()), Some(payloads));
    let acknowledge = Action::Acknowledge(topic, subscription, first.offset..last.offset + 1);
    execute(client, client.router.request_id()?, &[acknowledge, consumed]).await?;
    client.count("messages consumed", messages.len());
    Ok(())
}

fn rows_under(versions: &Versions, prefix: Key) -> Vec<(Key, Timestamp)> {
    versions.rows_at(&KeySpan::prefix(prefix), Timestamp::MAX)
}

fn dead_letter_prefix(request: &[u8]) -> Key {
    keys::coordination(&[b"queue/", QUEUE.as_bytes(), b"\0dead/", request])
}

pub(super) fn dead_letters(versions: &Versions) -> usize {
    rows_under(versions, dead_letter_prefix(&[])).len()
}

/// Checks that each request committed at most once, that its task has one result or is a dead letter, and that each
/// subscription has consumed the messages once, in commit order.
pub(super) fn check(versions: &Versions) -> Result<(), String> {
    let mut produced = rows_under(versions, own_key("produced", &[]));
    produced.sort_by_key(|(_, at)| *at);
    let mut published: Vec<&[u8]> = Vec::new();
    for (key, _) in &produced {
        let [(_, Some(id))] = versions.of_key(key)[..] else {
            return Err(format!("queue: the request that writes {key} committed more than once"));
        };
        let (results, dead) = (versions.of_key(&own_key("result", id)), rows_under(versions, dead_letter_prefix(id)));
        if results.len() + dead.len() != 1 {
            return Err(format!("queue: the task of {key} has the results {results:?} and the dead letters {dead:?}"));
        }
        published.push(id);
    }
    for subscription in SUBSCRIPTIONS {
        let batches = versions.of_key(&own_key("consumed", subscription.as_bytes()));
        let payloads =
            batches.iter().filter_map(|(_, value)| *value).flat_map(|ids| ids.chunks(size_of::<RequestId>()));
        let offsets: Vec<_> = payloads.map(|payload| published.iter().position(|id| *id == payload)).collect();
        if !offsets.iter().copied().eq((0..published.len()).map(Some)) {
            return Err(format!("topic: of {} messages, '{subscription}' consumed {offsets:?}", published.len()));
        }
    }
    Ok(())
}
