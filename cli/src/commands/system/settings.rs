//! `flotilla settings`: reads and changes cluster settings.

use flotilla_client::json::field::time;
use flotilla_client::{Client, json};
use flotilla_proto::v1;
use serde_json::{Value, json};

use super::{list, show};
use crate::args::SettingsCommand;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

pub(crate) async fn run(
    client: &Client,
    command: SettingsCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        SettingsCommand::Ls => {
            let settings: Vec<_> = client.settings().await?.iter().map(json::setting).collect();
            list(output, &["name", "value", "default", "allowed"], &settings)?;
        }
        SettingsCommand::Get { name, describe } => {
            let setting = client.setting(&name).await?;
            let object = json::setting(&setting);
            if describe {
                show(output, &["name", "value", "default", "type", "allowed", "description"], &object)?;
            } else {
                output.result(&object, || setting.value)?;
            }
        }
        SettingsCommand::Set { name, value } => {
            let setting = client.set_setting(&name, &value).await?;
            output.result(&json::setting(&setting), || format!("set {name} to {}", setting.value))?;
        }
        SettingsCommand::Reset { name } => {
            let setting = client.reset_setting(&name).await?;
            output.result(&json::setting(&setting), || format!("reset {name} to its default, {}", setting.value))?;
        }
        SettingsCommand::History { name } => {
            let changes: Vec<_> = client.settings_history(name.as_deref()).await?.iter().map(change_object).collect();
            list(output, &["time", "name", "old", "new", "reset", "node"], &changes)?;
        }
    }
    Ok(Outcome::Done)
}

fn change_object(change: &v1::SettingChange) -> Value {
    json!({
        "time": time(change.time),
        "name": change.name,
        "old": change.old_value,
        "new": change.new_value,
        "reset": change.reset,
        "node": change.node_id,
    })
}
