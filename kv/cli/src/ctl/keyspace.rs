//! `skerry ctl keyspace`: lists, renames and enables keyspaces, as is needed after a scheduler was rebuilt.

use clap::Subcommand;
use serde_json::json;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{NewName, NewState};
use skerry_scheduler::api::shapes::KeyspacesShape;
use skerry_scheduler::state::keyspace::check_name;

use super::answer::{Answer, passed_through, titled};
use crate::error::Result;
use crate::http::Http;
use crate::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the id, name and state of each keyspace
    List,
    /// Give a keyspace another name; it keeps its keys and its quota
    Rename {
        /// Its present name
        #[arg(value_parser = parse_name)]
        name: String,
        /// Up to 20 letters, digits, hyphens and underscores
        #[arg(value_parser = parse_name)]
        new_name: String,
    },
    /// Let clients use a keyspace that is disabled
    Enable {
        /// The keyspace
        #[arg(value_parser = parse_name)]
        name: String,
    },
}

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    match command {
        Command::List => Ok(list(http.of_keyspaces(paths::KEYSPACES).await?)),
        Command::Rename { name, new_name } => {
            let path = paths::with(paths::KEYSPACE_NAME, &name);
            http.change_keyspace("PUT", &path, &NewName { name: new_name.clone() }).await?;
            Ok(passed_through(format!("keyspace {name} is now called {new_name}").into()))
        }
        Command::Enable { name } => {
            let path = paths::with(paths::KEYSPACE_STATE, &name);
            http.change_keyspace("PUT", &path, &NewState { state: "ENABLED".to_string() }).await?;
            Ok(passed_through(format!("keyspace {name} is enabled").into()))
        }
    }
}

fn parse_name(name: &str) -> std::result::Result<String, String> {
    check_name(name).map_err(|error| error.to_string())?;
    Ok(name.to_string())
}

fn list(listed: KeyspacesShape) -> Answer {
    let json = json!(listed.keyspaces);
    let mut rows = vec![titled(&["id", "name", "state"])];
    for keyspace in listed.keyspaces {
        let id = keyspace.id.unwrap_or_default();
        rows.push(vec![id.to_string(), keyspace.name, keyspace.state.to_lowercase()]);
    }
    Answer { text: table(&rows), json }
}
