//! `flotilla protection`: manages protected timestamps.

use flotilla_client::{Client, Error, Protect};
use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, RequestId};
use serde_json::{Value, json};

use super::cluster::cell;
use crate::args::{Encoding, ProtectionCommand};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, timestamp};

const COLUMNS: [&str; 5] = ["protection", "timestamp", "expires", "spans", "owner"];

pub(crate) async fn run(
    client: &Client,
    encoding: Encoding,
    command: ProtectionCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let protections = match command {
        ProtectionCommand::Ls => client.protections().await?,
        ProtectionCommand::Add { lifetime, span, at, owner } => {
            // Without a span, all application keys and tables are protected.
            let spans = encoding.logical_span(&span)?.into_iter().collect();
            vec![client.protect(Protect { spans, timestamp: at, lifetime, owner }).await?]
        }
        ProtectionCommand::Renew { id, lifetime } => vec![client.renew_protection(id, lifetime).await?],
        ProtectionCommand::Release { id } => {
            let released = client.unprotect(id).await?;
            let text = if released { "released" } else { "protection not found; it may have expired or been released" };
            output.result(&json!({ "protection": id.to_string(), "released": released }), || text.to_owned())?;
            return Ok(if released { Outcome::Done } else { Outcome::Negative });
        }
    };
    let protections = protections.iter().map(object).collect::<Result<Vec<_>, _>>()?;
    output.list(&COLUMNS, &protections, |one| COLUMNS.iter().map(|column| cell(&one[*column])).collect())?;
    Ok(Outcome::Done)
}

fn object(protection: &v1::Protection) -> Result<Value, Error> {
    let id = RequestId::try_from(&protection.protection_id[..]);
    let id = id.map_err(|_| Error::BadResponse { message: "the protection id is malformed" })?;
    let expires = protection.expires.as_ref().map_or(0, |expires| expires.wall);
    let expires = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(expires);
    let spans = protection.spans.iter().map(|span| {
        let end = span.end.clone().map_or(Key::MAX, Key::new);
        KeySpan { start: Key::new(span.start.clone()), end }.to_string()
    });
    Ok(json!({
        "protection": id.to_string(),
        "timestamp": timestamp(protection.timestamp.as_ref()).to_string(),
        "expires": humantime::format_rfc3339_seconds(expires).to_string(),
        "spans": spans.collect::<Vec<_>>(),
        "owner": protection.owner,
    }))
}
