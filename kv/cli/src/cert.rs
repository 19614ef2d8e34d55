//! `skerry cert`: creates and revokes certificates, and shows how servers and clients use them.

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
use crate::output::text::shell_quote;
use crate::process::print_stdout;

/// How long a certificate is valid by default.
pub(crate) const DEFAULT_VALIDITY_DAYS: u64 = 365;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The certificate directory. The authority's key is kept beside it, in DIR-authority
    #[arg(long, global = true, default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// How long new certificates are valid, in days, such as 90d
    #[arg(long = "validity", global = true, default_value_t = DEFAULT_VALIDITY_DAYS)]
    #[arg(value_name = "TIME", value_parser = parse_validity_days)]
    days: u64,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create an authority and a certificate for each role and machine; if the authority exists, renew them all
    Create {
        /// The machines to add, as others reach them; join several names of one machine with +, as in db1+10.0.0.1
        #[arg(value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Remove these hosts, which an earlier run added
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
    let directory = CertDirectory::new(&dir);
    let quoted_path = shell_quote(&dir.display().to_string());

    let message = match command {
        Command::Create { hosts, remove } => {
            for machine in issue_all(&directory, &hosts, &remove, days)? {
                print_stdout(&format!(
                    "Copy to {machine} alone: {}\n",
                    directory.machine(&machine).path().display()
                ));
            }

            let hosts = directory.hosts()?;
            print_stdout(&format!(
                "For servers that must share a key, node.crt names {}.\n",
                hosts.join(", ")
            ));
            created_message(&directory, &quoted_path, &example_scheduler_address(&hosts), days)
        }
        Command::Issue { name } => {
            validate_client_name(&name)?;
            Authority::open(&directory)?.issue(&name, &CertSubject::client(&name, days))?;
            format!(
                "Wrote {name}.crt and {name}.key to {quoted_path}. It has no role until the servers' [security] \
                 names it: in client-names, admin-names, metrics-names or limited-clients.\n"
            )
        }
        Command::Revoke { file } => {
            Authority::open(&directory)?.revoke(&file)?;
            format!(
                "Revoked, with any that it has replaced. Copy {} to every server; none needs a restart.\n",
                directory.crl().display()
            )
        }
    };
    print_stdout(&message);
    Ok(())
}

/// Guesses a scheduler's address for the example commands. The oldest machine is the most likely to run one.
fn example_scheduler_address(hosts: &[String]) -> String {
    let host = hosts
        .iter()
        .find(|host| !is_loopback(host) && !host.starts_with('*'))
        .map_or("127.0.0.1", String::as_str);
    let is_ipv6 = host.contains(':');
    let host = if is_ipv6 { format!("[{host}]") } else { host.to_string() };
    normalize_scheduler_address(&host)
}

/// Checks that `name` is a plain file name, and would not overwrite the files of the authority or a role.
fn validate_client_name(name: &str) -> Result<()> {
    let reserved_names =
        ["ca", NODE.file_stem, ADMIN.file_stem, CLIENT.file_stem, METRICS.file_stem];
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
    if name.is_empty() || reserved_names.contains(&name) || !name.chars().all(is_allowed) {
        return Err(Error(format!(
            "{name:?} is reserved or is not a valid file name; choose another name"
        )));
    }
    Ok(())
}

/// Issues the certificates of all roles in the directory `path`. Ports in `hosts` are ignored.
pub(crate) fn create(path: &Path, hosts: &[&str], days: u64) -> Result<CertDirectory> {
    let directory = CertDirectory::new(path);
    let hosts = merge_hosts(&directory, hosts.iter().map(|host| bare_host(host)).collect(), &[])?;
    Authority::open_or_create(&directory)?.issue_roles(&hosts, days)?;
    Ok(directory)
}

/// Issues the certificates of all roles, of the `added` machines, and of the existing machines that are neither revoked
/// nor `removed`. Returns the names of the machines.
fn issue_all(
    directory: &CertDirectory,
    added: &[String],
    removed: &[String],
    days: u64,
) -> Result<Vec<String>> {
    let parse_names = |machine: &String| machine.split('+').map(validate_host).collect();
    let added: Vec<Vec<String>> = added.iter().map(parse_names).collect::<Result<_>>()?;
    let hosts = merge_hosts(directory, added.concat(), removed)?;

    let authority = Authority::open_or_create(directory)?;
    authority.issue_roles(&hosts, days)?;

    let mut existing = Vec::new();
    for host in directory.machines() {
        // A revoked machine gets no new key, because the script that distributes keys may still reach it.
        if !authority.is_revoked(&directory.machine(&host).cert(NODE.file_stem))? {
            existing.push(vec![host]);
        }
    }

    let mut machines: BTreeMap<_, _> =
        existing.into_iter().chain(added).map(|names| (names[0].clone(), names)).collect();
    // A removed machine keeps its directory, so that it can still be revoked. A wildcard is not a machine.
    machines.retain(|machine, _| hosts.contains(machine) && !machine.starts_with('*'));

    for (machine, names) in &machines {
        let machine_hosts = merge_hosts(&directory.machine(machine), names.clone(), removed)?;
        authority.issue_machine(machine, &machine_hosts, days)?;
    }
    Ok(machines.into_keys().collect())
}

/// Returns the hosts for the next `node.crt` in `directory`, without duplicates. Existing hosts stay unless they are
/// `removed`, because running nodes would be unreachable without them.
fn merge_hosts(
    directory: &CertDirectory,
    added: Vec<String>,
    removed: &[String],
) -> Result<Vec<String>> {
    let mut seen: BTreeSet<_> = removed.iter().map(|host| bare_host(host)).collect();
    Ok(directory
        .hosts()?
        .into_iter()
        .chain(added)
        .filter(|host| seen.insert(host.clone()))
        .collect())
}

/// Returns the host of `address` if it is an IP address or a DNS name. It names a directory, so it must not be a path.
fn validate_host(address: &str) -> Result<String> {
    let host = bare_host(address);
    if let Ok(ip) = host.parse::<std::net::IpAddr>() {
        return Ok(ip.to_string());
    }

    let is_label = |label: &str| {
        !label.is_empty()
            && label.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(&host).split_terminator('.').all(is_label);
    if !is_name || host.is_empty() {
        return Err(Error(format!("{address:?} is not a host name or an IP address")));
    }
    Ok(host)
}

/// Returns the host as it appears in a certificate: without scheme, port and brackets.
pub(crate) fn bare_host(address: &str) -> String {
    let address = normalize_address(address);
    let is_bare = address.parse::<std::net::IpAddr>().is_ok() || address.ends_with(']');
    let host = if is_bare { &address } else { host_of(&address) };
    host.trim_matches(['[', ']']).to_string()
}

/// Returns the summary that `skerry cert create` prints.
fn created_message(
    directory: &CertDirectory,
    quoted_path: &str,
    scheduler: &str,
    days: u64,
) -> String {
    format!(
        "Wrote the certificates of node, admin, client and metrics to {quoted_path}, valid for {days} days.\n\
         The authority's key is in {authority}: keep it off the servers.\n\
         Pass each server its own directory with --certs.\n\
         Clients:\n  skerry ctl --scheduler-addr {scheduler} --certs {quoted_path} health\n{}",
        client_examples(directory, scheduler),
        authority = directory.authority().path().display(),
    )
}

/// Returns an example of connecting with these certificates for each kind of client, one per line.
pub(crate) fn client_examples(directory: &CertDirectory, scheduler: &str) -> String {
    let admin_flags = tls_flags(directory, ADMIN.file_stem);

    let [ca, cert, key] = files_of(directory, CLIENT.file_stem);
    let query = format!(
        "ca={}&cert={}&key={}",
        escape_query_value(&ca),
        escape_query_value(&cert),
        escape_query_value(&key)
    );
    let juicefs = shell_quote(&format!("tikv://{scheduler}/jfs?{query}"));

    format!(
        "  curl {admin_flags} https://{scheduler}/pd/api/v1/stores\n  \
         pd-ctl -u https://{scheduler} {admin_flags} store\n  \
         juicefs format {juicefs} jfs\n  \
         Rust:   tikv_client::Config::default().with_security({ca:?}, {cert:?}, {key:?})\n  \
         Go:     config.NewSecurity({ca:?}, {cert:?}, {key:?}, nil)\n  \
         Python: tikv.TLSConfig(ca={ca:?}, cert={cert:?}, key={key:?})  # package tikv-python\n"
    )
}

/// Returns the paths of the authority's certificate, and of the certificate and the key of `holder`.
fn files_of(directory: &CertDirectory, holder: &str) -> [String; 3] {
    [directory.ca(), directory.cert(holder), directory.key(holder)]
        .map(|path| path.display().to_string())
}

/// Returns the flags with which curl, etcdctl and pd-ctl use the certificate of `holder`.
pub(crate) fn tls_flags(directory: &CertDirectory, holder: &str) -> String {
    let [ca, cert, key] = files_of(directory, holder).map(|path| shell_quote(&path));
    format!("--cacert {ca} --cert {cert} --key {key}")
}

/// Escapes the characters that are special in a URL's query, and leaves the rest of `path` readable.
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
