//! `skerry ctl scheduler members`: the schedulers of a cluster, and which of them leads.

use clap::Subcommand;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::Priority;
use skerry_scheduler::api::shapes::MemberHealth;

use super::answer::{Answer, passed_through, titled};
use crate::error::Result;
use crate::http::{Http, WithJson, address};
use crate::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Hand leadership to another member
    Transfer {
        /// Its name or address; default: any healthy voter
        member: Option<String>,
    },
    /// Remove a member for good
    Remove {
        /// Its name or address
        member: String,
    },
    /// Set a member's priority; the healthy voter with the highest one leads
    Priority {
        /// Its name or address
        member: String,
        /// Members start at 0
        #[arg(allow_negative_numbers = true)]
        priority: i32,
    },
}

pub(super) async fn run(command: Option<Command>, http: &Http) -> Result<Answer> {
    let Some(command) = command else { return list(http).await };
    let answer = match command {
        Command::Transfer { member: None } => http.post(paths::LEADER_RESIGN, &()).await,
        Command::Transfer { member: Some(name) } => {
            http.post(&paths::with(paths::LEADER_TRANSFER, name), &()).await
        }
        Command::Remove { member } => http.delete(&paths::with(paths::MEMBER, member)).await,
        Command::Priority { member, priority } => {
            http.post(&paths::with(paths::MEMBER, member), &Priority { leader_priority: priority })
                .await
        }
    };
    Ok(passed_through(answer?))
}

async fn list(http: &Http) -> Result<Answer> {
    let WithJson::<Vec<MemberHealth>> { shape: members, json } = http.get(paths::HEALTH).await?;
    let mut rows = vec![titled(&["id", "name", "address", "role", "priority", "state"])];
    for member in members {
        let state = if member.health { "healthy" } else { "not responding or lagging" };
        rows.push(vec![
            member.member_id.to_string(),
            member.name,
            address(&member.client_urls),
            member.role,
            member.leader_priority.to_string(),
            state.to_string(),
        ]);
    }
    Ok(Answer { text: table(&rows), json })
}
