//! `skerry ctl keyspace`: creates, lists, renames and enables keyspaces.

use clap::Subcommand;
use serde_json::json;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{KeyspaceStateRequest, NewKeyspace, RenameKeyspaceRequest};
use skerry_scheduler::api::responses::KeyspaceList;
use skerry_scheduler::state::keyspace::check_name;

use super::output::{CommandOutput, output_from_json, text_row};
use crate::error::Result;
use crate::http::HttpClient;
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a keyspace, in a cluster of API version 2
    Create {
        /// Up to 20 letters, digits, hyphens and underscores
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Show the id, name and state of each keyspace
    List,
    /// Rename a keyspace; it keeps its keys and its quota, but limited-clients goes by its name
    Rename {
        /// The current name
        #[arg(value_parser = parse_name)]
        name: String,
        /// The new name: up to 20 letters, digits, hyphens and underscores
        #[arg(value_parser = parse_name)]
        new_name: String,
    },
    /// Enable a disabled keyspace, so that clients can use it
    Enable {
        /// Keyspace name, as `list` shows it
        #[arg(value_parser = parse_name)]
        name: String,
    },
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    match command {
        Command::Create { name } => {
            let body = NewKeyspace { name: name.clone(), config: None };
            http.change_keyspace("POST", paths::KEYSPACES, &body).await?;
            Ok(output_from_json(format!("created keyspace {name}").into()))
        }
        Command::List => Ok(format_keyspaces(http.query_keyspaces(paths::KEYSPACES).await?)),
        Command::Rename { name, new_name } => {
            let path = paths::with_parameter(paths::KEYSPACE_NAME, &name);
            let body = RenameKeyspaceRequest { name: new_name.clone() };
            http.change_keyspace("PUT", &path, &body).await?;
            Ok(output_from_json(format!("keyspace {name} is now called {new_name}").into()))
        }
        Command::Enable { name } => {
            let path = paths::with_parameter(paths::KEYSPACE_STATE, &name);
            let body = KeyspaceStateRequest { state: "ENABLED".to_string() };
            http.change_keyspace("PUT", &path, &body).await?;
            Ok(output_from_json(format!("keyspace {name} is enabled").into()))
        }
    }
}

fn parse_name(name: &str) -> skerry_scheduler::error::Result<String> {
    check_name(name)?;
    Ok(name.to_string())
}

fn format_keyspaces(response: KeyspaceList) -> CommandOutput {
    let json = json!(response.keyspaces);
    let mut rows = vec![text_row(&["id", "name", "state"])];
    for keyspace in response.keyspaces {
        let id = keyspace.id.unwrap_or_default();
        rows.push(vec![id.to_string(), keyspace.name, keyspace.state.to_lowercase()]);
    }
    CommandOutput { text: table(&rows), json }
}
