//! `flotilla version`: shows the cluster version, and finalizes an upgrade.

use flotilla_client::Client;
use flotilla_proto::v1;
use serde_json::json;

use crate::args::VersionCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, table_text};

pub(crate) async fn run(client: &Client, command: VersionCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        VersionCommand::Status => status(&client.version_status().await?, output)?,
        VersionCommand::Finalize => {
            let v1::FinalizeVersionResponse { version, changed } = client.finalize_version().await?;
            output.result(&json!({ "version": version, "changed": changed }), || {
                if changed {
                    format!(
                        "finalized: the cluster is at version {version}, and older binaries can no longer run in it"
                    )
                } else {
                    format!("the cluster is already at version {version}")
                }
            })?;
        }
    }
    Ok(Outcome::Done)
}

fn status(status: &v1::VersionStatusResponse, output: &mut Output<'_>) -> Result<(), Failure> {
    let node_object = |node: &v1::NodeVersion| {
        json!({
            "node": node.node_id,
            "release": node.release,
            "version_min": node.version_min,
            "version_max": node.version_max,
            "live": node.live,
        })
    };
    let object = json!({
        "version": status.version,
        "minimum": status.minimum,
        "can_finalize_to": status.can_finalize_to,
        "blocked": status.blocked,
        "nodes": status.nodes.iter().map(node_object).collect::<Vec<_>>(),
    });
    let row = |node: &v1::NodeVersion| {
        let (min, max) = (node.version_min, node.version_max);
        let supports = if min == max { max.to_string() } else { format!("{min} to {max}") };
        vec![node.node_id.to_string(), node.live.to_string(), node.release.clone(), supports]
    };
    output.result(&object, || {
        let table = table_text(&["node", "live", "release", "supports"], status.nodes.iter().map(row));
        format!("cluster version {}\n\n{table}\n\n{}", status.version, advice(status))
    })
}

fn advice(status: &v1::VersionStatusResponse) -> String {
    let next = match (&status.blocked, status.can_finalize_to) {
        (Some(reason), _) => format!("The upgrade cannot be finalized yet: {reason}."),
        (None, Some(version)) => format!("All nodes support version {version}; run `flotilla version finalize`."),
        (None, None) => return "No upgrade is in progress.".to_owned(),
    };
    if status.minimum > status.version {
        format!("{next}\nFinalizing was interrupted, and nodes can no longer be rolled back.")
    } else {
        format!("{next}\nUntil then, nodes can be rolled back.")
    }
}
