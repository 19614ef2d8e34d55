//! `skerry ctl scheduler members`: lists and removes the schedulers of a cluster, and controls which of them is the
//! leader.

use clap::Subcommand;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::PriorityRequest;
use skerry_scheduler::api::responses::MemberHealth;

use super::output::{CommandOutput, output_from_json, text_row};
use crate::error::Result;
use crate::http::{HttpClient, WithJson, member_address};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Transfer leadership to another member
    Transfer {
        /// The member's name or address; default: any healthy voter
        member: Option<String>,
    },
    /// Remove a member permanently
    Remove {
        /// The member's name or address
        member: String,
    },
    /// Set a member's priority; the healthy voter with the highest one leads
    Priority {
        /// The member's name or address
        member: String,
        /// The new priority; initially 0
        #[arg(allow_negative_numbers = true)]
        priority: i32,
    },
}

pub(super) async fn run(command: Option<Command>, http: &HttpClient) -> Result<CommandOutput> {
    let Some(command) = command else { return list(http).await };

    let response = match command {
        Command::Transfer { member: None } => http.post(paths::LEADER_RESIGN, &()).await,
        Command::Transfer { member: Some(name) } => {
            http.post(&paths::with_parameter(paths::LEADER_TRANSFER, name), &()).await
        }
        Command::Remove { member } => {
            http.delete(&paths::with_parameter(paths::MEMBER, member)).await
        }
        Command::Priority { member, priority } => {
            let body = PriorityRequest { leader_priority: priority };
            http.post(&paths::with_parameter(paths::MEMBER, member), &body).await
        }
    };
    Ok(output_from_json(response?))
}

async fn list(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<Vec<MemberHealth>> { decoded: members, json } = http.get(paths::HEALTH).await?;

    let mut rows = vec![text_row(&["id", "name", "address", "role", "priority", "state"])];
    for member in members {
        let state = if member.health { "healthy" } else { "not responding or lagging" };
        rows.push(vec![
            member.member_id.to_string(),
            member.name,
            member_address(&member.client_urls),
            member.role,
            member.leader_priority.to_string(),
            state.to_string(),
        ]);
    }
    Ok(CommandOutput { text: table(&rows), json })
}
