//! `skerry cert`: creates and revokes certificates, and prints the lines that servers and clients need.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use skerry_net::authority::{ADMIN, Authority, CLIENT, CertDirectory, CertSubject, METRICS, NODE};
use skerry_server::config::address::{
    host_of, is_loopback, normalize_address, normalize_scheduler_address,
};

use crate::duration_flags::parse_validity_days;
use crate::error::{Error, Result};
use crate::process::print_stdout;
use crate::ready_file::shell_quote;

/// How long a certificate is valid by default.
pub(crate) const DEFAULT_VALIDITY_DAYS: u64 = 365;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The folder of certificates. The authority's key is kept beside it, in DIR-authority
    #[arg(long, global = true, default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// How long new certificates are valid, in days, such as 90d
    #[arg(long = "validity", alias = "days", global = true, default_value_t = DEFAULT_VALIDITY_DAYS)]
    #[arg(value_name = "TIME", value_parser = parse_validity_days)]
    days: u64,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create an authority and a certificate for each role and machine; if the authority exists, renew them all
    Create {
        /// The machines, as others reach them; join several names of one with +, as in db1+10.0.0.1. Earlier hosts stay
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
    /// Add a certificate to the revocation list, with the earlier ones that it has replaced
    Revoke {
        /// The certificate, such as certs/nodes/db1/node.crt
        file: PathBuf,
    },
}

pub(super) fn run(Arguments { dir, days, command }: Arguments) -> Result<()> {
    let folder = CertDirectory::new(&dir);
    let shown = shell_quote(&dir.display().to_string());
    let text = match command {
        Command::Create { hosts, remove } => {
            let machines = issue_all(&folder, &hosts, &remove, days)?;
            for machine in machines {
                print_stdout(&format!(
                    "Copy to {machine} alone: {}\n",
                    folder.machine(&machine).path().display()
                ));
            }
            let hosts = folder.hosts()?;
            print_stdout(&format!(
                "For servers that must share a key, node.crt names {}.\n",
                hosts.join(", ")
            ));
            // The oldest machine is the likeliest to run a scheduler.
            let host = hosts.iter().find(|host| !is_loopback(host) && !host.starts_with('*'));
            let host = host.map_or("127.0.0.1", String::as_str).to_string();
            let host = if host.contains(':') { format!("[{host}]") } else { host };
            created_message(&folder, &shown, &normalize_scheduler_address(&host), days)
        }
        Command::Issue { name } => {
            let is_file = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
            let is_taken =
                ["ca", NODE.file_stem, ADMIN.file_stem, CLIENT.file_stem, METRICS.file_stem]
                    .contains(&&*name);
            if name.is_empty() || is_taken || !name.chars().all(is_file) {
                return Err(Error(format!("{name:?} cannot name the files; choose another name")));
            }
            Authority::open(&folder)?.issue(&name, &CertSubject::client(&name, days))?;
            format!(
                "Wrote {name}.crt and {name}.key to {shown}. It has no role until the servers' [security] names it: \
                 in client-names, admin-names, metrics-names or limited-clients.\n"
            )
        }
        Command::Revoke { file } => {
            Authority::open(&folder)?.revoke(&file)?;
            let list = folder.crl();
            format!(
                "Revoked, with any that it has replaced. Copy {} to every server; none needs a restart.\n",
                list.display()
            )
        }
    };
    print_stdout(&text);
    Ok(())
}

/// Issues the certificates of all roles. A host may have a port.
pub(crate) fn create(path: &Path, hosts: &[&str], days: u64) -> Result<CertDirectory> {
    let folder = CertDirectory::new(path);
    let hosts = merge_hosts(&folder, hosts.iter().map(|host| bare_host(host)).collect(), &[])?;
    Authority::open_or_create(&folder)?.issue_roles(&hosts, days)?;
    Ok(folder)
}

/// Issues the certificates of all roles and of all machines: `added`, or earlier and not revoked. Returns the machines.
fn issue_all(
    folder: &CertDirectory,
    added: &[String],
    removed: &[String],
    days: u64,
) -> Result<Vec<String>> {
    let names = |machine: &String| machine.split('+').map(validate_host).collect();
    let added: Vec<Vec<String>> = added.iter().map(names).collect::<Result<_>>()?;
    let hosts = merge_hosts(folder, added.concat(), removed)?;
    let authority = Authority::open_or_create(folder)?;
    authority.issue_roles(&hosts, days)?;
    let mut earlier = Vec::new();
    for host in folder.machines() {
        // The script that copies renewed keys may still reach a stolen machine.
        if !authority.is_revoked(&folder.machine(&host).cert(NODE.file_stem))? {
            earlier.push(vec![host]);
        }
    }
    let mut machines: BTreeMap<_, _> =
        earlier.into_iter().chain(added).map(|names| (names[0].clone(), names)).collect();
    // A removed machine keeps its folder, so that it can still be revoked. A wildcard is no machine.
    machines.retain(|machine, _| hosts.contains(machine) && !machine.starts_with('*'));
    for (machine, names) in &machines {
        authority.issue_machine(
            machine,
            &merge_hosts(&folder.machine(machine), names.clone(), removed)?,
            days,
        )?;
    }
    Ok(machines.into_keys().collect())
}

/// Returns the hosts for the next `node.crt` of `folder`. Earlier hosts stay unless they are `removed`: running nodes
/// would be unreachable without them.
fn merge_hosts(
    folder: &CertDirectory,
    added: Vec<String>,
    removed: &[String],
) -> Result<Vec<String>> {
    let mut seen: BTreeSet<_> = removed.iter().map(|host| bare_host(host)).collect();
    Ok(folder.hosts()?.into_iter().chain(added).filter(|host| seen.insert(host.clone())).collect())
}

/// A host also names a folder, so it must not be a path.
fn validate_host(address: &str) -> Result<String> {
    let host = bare_host(address);
    if let Ok(ip) = host.parse::<std::net::IpAddr>() {
        return Ok(ip.to_string());
    }
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(&host).split_terminator('.').all(is_label);
    (is_name && !host.is_empty())
        .then_some(host)
        .ok_or_else(|| Error(format!("{address:?} is not a host name or an IP address")))
}

/// Returns the host as a certificate has it: without scheme, port and brackets.
pub(crate) fn bare_host(address: &str) -> String {
    let address = normalize_address(address);
    let is_bare = address.parse::<std::net::IpAddr>().is_ok() || address.ends_with(']');
    let host = if is_bare { &address } else { host_of(&address) };
    host.trim_matches(['[', ']']).to_string()
}

fn created_message(folder: &CertDirectory, shown: &str, scheduler: &str, days: u64) -> String {
    format!(
        "Wrote the certificates of node, admin, client and metrics to {shown}, valid for {days} days.\n\
         The authority's key is in {authority}: keep it off the servers.\n\
         A server takes its folder with --certs.\n\
         Clients:\n  skerry ctl --scheduler-addr {scheduler} --certs {shown} health\n{}",
        client_examples(folder, scheduler),
        authority = folder.authority().path().display(),
    )
}

/// Returns one line for each kind of client.
pub(crate) fn client_examples(folder: &CertDirectory, scheduler: &str) -> String {
    let files = |holder| {
        [folder.ca(), folder.cert(holder), folder.key(holder)].map(|it| it.display().to_string())
    };
    let [admin_ca, admin_cert, admin_key] = files(ADMIN.file_stem).map(|path| shell_quote(&path));
    let as_admin = format!("--cacert {admin_ca} --cert {admin_cert} --key {admin_key}");
    let [ca, cert, key] = files(CLIENT.file_stem);
    let query = format!(
        "ca={}&cert={}&key={}",
        escape_query_value(&ca),
        escape_query_value(&cert),
        escape_query_value(&key)
    );
    let juicefs = shell_quote(&format!("tikv://{scheduler}/jfs?{query}"));
    format!(
        "  curl {as_admin} https://{scheduler}/pd/api/v1/stores\n  \
         pd-ctl -u https://{scheduler} {as_admin} store\n  \
         juicefs format {juicefs} jfs\n  \
         Rust:   tikv_client::Config::default().with_security({ca:?}, {cert:?}, {key:?})\n  \
         Go:     config.NewSecurity({ca:?}, {cert:?}, {key:?}, nil)\n  \
         Python: tikv.TLSConfig(ca={ca:?}, cert={cert:?}, key={key:?})  # package tikv-python\n"
    )
}

/// Escapes what has a meaning in the query of a URL, and leaves the rest of a path readable.
fn escape_query_value(path: &str) -> String {
    const RESERVED: &AsciiSet = &CONTROLS.add(b'%').add(b'+').add(b'&').add(b'#').add(b';');
    utf8_percent_encode(path, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_be_written_as_an_address() {
        let hosts = ["pd", "pd:2379", "https://pd:1/", "::1", "[::1]", "[::1]:1", "10.0.0.1:1"];
        assert_eq!(hosts.map(bare_host), ["pd", "pd", "pd", "::1", "::1", "::1", "10.0.0.1"]);
    }

    #[test]
    fn a_path_in_the_url_for_juicefs_is_escaped() {
        let lines = client_examples(&CertDirectory::new("/c++/r&d/100%".as_ref()), "pd:2379");
        assert!(lines.contains("/jfs?ca=/c%2B%2B/r%26d/100%25/ca.crt&cert=/c%2B"), "{lines}");
    }
}
