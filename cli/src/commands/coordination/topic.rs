//! `flotilla topic`: publishes and pulls messages.

use flotilla_client::{Batch, Client};
use flotilla_proto::v1::{TopicMessage, TopicState};
use serde_json::json;

use crate::args::{SubscriptionArgs, Topic, TopicCommand};
use crate::commands::cluster::cell;
use crate::commands::kv::read_value;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, timestamp};

pub(crate) async fn run(client: &Client, args: Topic, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let encoding = args.encoding;
    let handle = |args: SubscriptionArgs| client.topic(&args.topic).subscription(&args.subscription);
    match args.command {
        TopicCommand::Publish { topic, payloads, fences } => {
            let payloads = payloads.iter().map(|payload| read_value(encoding, "<PAYLOAD>", payload));
            let payloads = payloads.collect::<Result<Vec<_>, _>>()?;
            output.committed("published", fences.apply(client).topic(&topic).publish(payloads).await?)?;
        }
        TopicCommand::Subscribe(subscription) => {
            let cursor = handle(subscription).create().await?;
            output.result(&json!({ "cursor": cursor }), || format!("subscribed at offset {cursor}"))?;
        }
        TopicCommand::Unsubscribe(subscription) => {
            handle(subscription).remove().await?;
            output.result(&json!({ "unsubscribed": true }), || "unsubscribed".to_owned())?;
        }
        TopicCommand::Pull { subscription, limit, no_ack, wait } => {
            let subscription = handle(subscription);
            let messages = subscription.pull(limit, wait.limit()).await?;
            let Some((first, last)) = messages.first().zip(messages.last()) else { return Ok(Outcome::Negative) };
            for TopicMessage { offset, payload, published_at } in &messages {
                let object = json!({ "offset": offset, "published_at": timestamp(published_at.as_ref()).to_string() });
                let object = encoding.with_field(object, "payload", payload);
                output.record(&object, || format!("{offset}\t{}", encoding.show(payload)))?;
            }
            if !no_ack {
                subscription.acknowledge(first.offset..=last.offset, Batch::new()).await?;
            }
        }
        TopicCommand::Stats { topic } => print_stats(client.topic(&topic).state().await?, output)?,
    }
    Ok(Outcome::Done)
}

fn print_stats(state: TopicState, output: &mut Output<'_>) -> Result<(), Failure> {
    let mut cursors: Vec<_> = state.cursors.into_iter().collect();
    cursors.sort();
    let pending = |cursor| state.next_offset.saturating_sub(cursor);
    let object = |(name, cursor)| json!({ "subscription": name, "cursor": cursor, "pending": pending(cursor) });
    let (rows, columns): (Vec<_>, _) =
        (cursors.into_iter().map(object).collect(), ["subscription", "cursor", "pending"]);
    output.list(&columns, &rows, |row| columns.map(|column| cell(&row[column])).into())
}
