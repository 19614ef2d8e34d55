//! `skerry ctl scheduler members`: the schedulers of a cluster, and which of them leads.

use clap::Subcommand;
use serde_json::{Value, json};

use super::http::Http;
use super::{Answer, passed_through, shown, table, titled};
use crate::error::Result;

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
        Command::Transfer { member: None } => http.post("/leader/resign", &Value::Null).await,
        Command::Transfer { member: Some(name) } => {
            http.post(&format!("/leader/transfer/{name}"), &Value::Null).await
        }
        Command::Remove { member } => http.delete(&format!("/members/name/{member}")).await,
        Command::Priority { member, priority } => {
            http.post(&format!("/members/name/{member}"), &json!({ "leader-priority": priority }))
                .await
        }
    };
    answer.map(passed_through)
}

async fn list(http: &Http) -> Result<Answer> {
    let members = http.get("/health").await?;
    let mut rows = vec![titled(&["id", "name", "address", "role", "priority", "state"])];
    for member in each(&members) {
        let state = if member["health"] == true { "healthy" } else { "not responding or lagging" };
        let cell = |name: &str| shown(&member[name]);
        rows.push(vec![
            cell("member_id"),
            cell("name"),
            address(member),
            cell("role"),
            cell("leader_priority"),
            state.to_string(),
        ]);
    }
    Ok(Answer { text: table(&rows), json: members })
}

/// Describes what is missing for a healthy group of `count` members, if anything.
pub(crate) async fn missing_members(http: &Http, count: usize) -> Option<String> {
    let members = http.get("/health").await.unwrap_or_default();
    let healthy = || each(&members).filter(|member| member["health"] == true);
    let (all, voters) =
        (healthy().count(), healthy().filter(|member| member["role"] != "learner").count());
    // Of an even number, one stays a learner.
    (all < count || voters + 1 < count + count % 2)
        .then(|| format!("{all} of {count} schedulers are healthy, and {voters} vote"))
}

pub(crate) fn address(member: &Value) -> String {
    skerry_kv::config::address::plain(&shown(&member["client_urls"][0]))
}

fn each(members: &Value) -> impl Iterator<Item = &Value> {
    members.as_array().into_iter().flatten()
}
