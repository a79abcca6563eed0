//! `flotilla group`: joins and lists groups.

use flotilla_client::Client;
use flotilla_proto::v1::GroupMember;
use serde_json::{Value, json};

use super::session::CommandSession;
use crate::args::{Encoding, GroupCommand};
use crate::failure::{Failure, Outcome};
use crate::output::Output;

pub(crate) async fn run(client: &Client, command: GroupCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        GroupCommand::Join { group, member, value, session } => {
            let mut held = CommandSession::open(client, session).await?;
            let outcome = async {
                let join = held.session.join_group(&group, &member, value.unwrap_or_default());
                let joined_at = held.signals.interruptible(join).await??;
                if !held.has_command() {
                    output.committed("joined", joined_at)?;
                }
                // A membership excludes no one, so the command may run until the session has certainly ended.
                let lost = format!("'{member}' is no longer a member of '{group}': its session has ended");
                held.hold(&[], held.session.ended(), lost).await
            }
            .await;
            held.finish(outcome).await
        }
        GroupCommand::Ls { group } => {
            output.list_with(&["member", "value"], &client.group_members(&group).await?, object, row)?;
            Ok(Outcome::Done)
        }
        GroupCommand::Observe { group } => {
            let mut observer = client.observe_group(&group);
            loop {
                let members = observer.next().await?;
                let text = || members.iter().map(|member| row(member).join("=")).collect::<Vec<_>>().join("\t");
                output.record(&members.iter().map(object).collect::<Value>(), text)?;
            }
        }
    }
}

fn object(member: &GroupMember) -> Value {
    Encoding::default().with_field(json!({ "member": member.name }), "value", &member.value)
}

fn row(member: &GroupMember) -> Vec<String> {
    vec![member.name.clone(), Encoding::default().show(&member.value)]
}
