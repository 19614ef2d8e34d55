//! `skerry cert`: creates and revokes certificates, and prints the lines that servers and clients need.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use skerry_kv::config::address::{host_of, of_scheduler, plain};
use skerry_security::authority::{ADMIN, Authority, CLIENT, Folder, METRICS, NODE, Subject};

use crate::error::{Error, Result};
use crate::process::say;
use crate::ready_file::quoted;

/// How long a certificate is valid by default.
pub(crate) const DAYS: u64 = 365;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The folder of certificates. The authority's key is kept beside it, in DIR-authority
    #[arg(long, global = true, default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// How long new certificates are valid
    #[arg(long, global = true, default_value_t = DAYS, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=3_650))]
    days: u64,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create an authority and a certificate for each role; if the authority exists, renew the certificates
    Create {
        /// Every name and address by which a store or scheduler is reached; loopback and earlier hosts are included
        #[arg(value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Leave out these earlier hosts
        #[arg(long, value_name = "HOST", value_delimiter = ',')]
        remove: Vec<String>,
    },
    /// Issue the certificate of one more client or admin; the servers' configuration gives it a role
    Issue {
        /// The name in the certificate, and of its files
        name: String,
    },
    /// Add a certificate to the revocation list
    Revoke {
        /// The certificate
        file: PathBuf,
    },
}

pub(super) fn run(Arguments { dir, days, command }: Arguments) -> Result<()> {
    let (folder, shown) = (Folder::at(&dir), quoted(&dir.display().to_string()));
    let text = match command {
        Command::Create { hosts, remove } => {
            let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
            issue_roles(&folder, &hosts, &remove, days)?;
            let hosts = folder.hosts()?;
            say(&format!("The node's certificate names {}.\n", hosts.join(", ")));
            let host = hosts
                .first()
                .filter(|host| *host != "localhost")
                .map_or("127.0.0.1".to_string(), |host| bare_host(host));
            let host = if host.contains(':') { format!("[{host}]") } else { host };
            created(&folder, &shown, &of_scheduler(&host), days)
        }
        Command::Issue { name } => {
            let is_file = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
            let is_taken =
                ["ca", NODE.file, ADMIN.file, CLIENT.file, METRICS.file].contains(&&*name);
            if name.is_empty() || is_taken || !name.chars().all(is_file) {
                return Err(Error(format!("{name:?} cannot name the files; choose another name")));
            }
            Authority::open(&folder)?.issue(&name, &Subject::client(&name, days))?;
            format!(
                "Wrote {name}.crt and {name}.key to {shown}. It has no role until the servers' [security] names it: \
                 in client-names, admin-names, metrics-names or limited-clients.\n"
            )
        }
        Command::Revoke { file } => {
            Authority::open(&folder)?.revoke(&file)?;
            let list = folder.crl();
            format!("Revoked. Copy {} to every server; none needs a restart.\n", list.display())
        }
    };
    say(&text);
    Ok(())
}

/// Issues the certificates of all roles. A host may have a port.
pub(crate) fn create(path: &Path, hosts: &[&str], days: u64) -> Result<Folder> {
    let folder = Folder::at(path);
    issue_roles(&folder, hosts, &[], days).map(|()| folder)
}

/// Earlier hosts stay unless they are `removed`: running nodes share the certificate, and would be unreachable.
fn issue_roles(folder: &Folder, added: &[&str], removed: &[String], days: u64) -> Result<()> {
    let mut seen = BTreeSet::from_iter(removed.iter().map(|host| bare_host(host)));
    let all = added.iter().map(|host| bare_host(host)).chain(folder.hosts()?);
    let hosts = Vec::from_iter(all.filter(|host| seen.insert(host.clone())));
    Ok(Authority::open_or_create(folder)?.issue_roles(&hosts, days)?)
}

/// Returns the host as a certificate has it: without scheme, port and brackets.
pub(crate) fn bare_host(address: &str) -> String {
    let address = plain(address);
    let is_bare = address.parse::<std::net::IpAddr>().is_ok() || address.ends_with(']');
    let host = if is_bare { &address } else { host_of(&address) };
    host.trim_matches(['[', ']']).to_string()
}

fn created(folder: &Folder, shown: &str, scheduler: &str, days: u64) -> String {
    let (ca, crl) = (folder.ca(), folder.crl());
    let (cert, key) = (folder.cert(NODE.file), folder.key(NODE.file));
    format!(
        "Wrote the certificates of node, admin, client and metrics to {shown}, valid for {days} days.\n\
         The authority's key is in {authority}: keep it off the servers.\n\
         Servers take --certs {shown}, or in their file:\n  [security]\n  ca-path = {ca:?}\n  cert-path = {cert:?}\n  \
         key-path = {key:?}\n  crl-path = {crl:?}\n\
         Clients:\n  skerry ctl --scheduler-addr {scheduler} --certs {shown} health\n{}",
        client_lines(folder, scheduler),
        authority = folder.authority().path().display(),
    )
}

/// Returns one line for each kind of client.
pub(crate) fn client_lines(folder: &Folder, scheduler: &str) -> String {
    let files = |holder| {
        [folder.ca(), folder.cert(holder), folder.key(holder)].map(|it| it.display().to_string())
    };
    let [admin_ca, admin_cert, admin_key] = files(ADMIN.file).map(|path| quoted(&path));
    let as_admin = format!("--cacert {admin_ca} --cert {admin_cert} --key {admin_key}");
    let [ca, cert, key] = files(CLIENT.file);
    let juicefs = quoted(&format!("tikv://{scheduler}/jfs?ca={ca}&cert={cert}&key={key}"));
    format!(
        "  curl {as_admin} https://{scheduler}/pd/api/v1/stores\n  \
         pd-ctl -u https://{scheduler} {as_admin} store\n  \
         juicefs format {juicefs} jfs\n  \
         Rust:   tikv_client::Config::default().with_security({ca:?}, {cert:?}, {key:?})\n  \
         Go:     config.NewSecurity({ca:?}, {cert:?}, {key:?}, nil)\n  \
         Python: tikv-client 0.0.4 has no TLS; it needs servers in the mode accept or prefer\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_be_written_as_an_address() {
        let hosts = ["pd", "pd:2379", "https://pd:1/", "::1", "[::1]", "[::1]:1", "10.0.0.1:1"];
        assert_eq!(hosts.map(bare_host), ["pd", "pd", "pd", "::1", "::1", "::1", "10.0.0.1"]);
    }
}
