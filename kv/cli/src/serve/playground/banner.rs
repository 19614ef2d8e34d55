//! The playground's startup banner: the `Ready:` line that programs wait for, example commands, and the web UI's URL.

use std::path::{Path, PathBuf};

use skerry_net::authority::{CLIENT, CertDirectory};
use skerry_server::config::Config;
use skerry_server::config::address::port_of;

use crate::cert::{client_examples, tls_flags};
use crate::flags::DEFAULT_SCHEDULER;
use crate::output::text::shell_quote;
use crate::security::scheme;
use crate::serve::etcd_port::{etcdctl_example, ready_line_suffix};

/// Returns the banner. `is_ephemeral` means that `data` is removed on exit.
pub(super) fn format_banner(
    stores: &[Config],
    data: &Path,
    is_ephemeral: bool,
    certs: Option<&CertDirectory>,
) -> String {
    let binary = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("skerry"));
    // Use absolute paths: the commands may be pasted in another working directory.
    let binary = shell_quote(&binary.display().to_string());
    let scheduler = stores[0].scheduler.advertised_address();
    let mut ctl = if scheduler == DEFAULT_SCHEDULER {
        format!("{binary} ctl")
    } else {
        format!("{binary} ctl --scheduler-addr {scheduler}")
    };

    let url = format!("{}://{scheduler}", scheme(&stores[0]));
    let etcdctl = etcdctl_example(&stores[0], certs);
    let mut examples =
        format!("  curl {url}/kv/raw/hello\n{etcdctl}watch it in a browser: {url}/\n");
    if let Some(directory) = certs {
        ctl.push_str(&format!(" --certs {}", shell_quote(&directory.path().display().to_string())));
        let flags = tls_flags(directory, CLIENT.file_stem);
        examples = format!("  curl {flags} {url}/kv/raw/hello\n{etcdctl}");
        examples.push_str(&client_examples(directory, scheduler));
    }

    let data = std::path::absolute(data).unwrap_or_else(|_| data.to_path_buf());
    let data = data.display();
    let data_note = match (is_ephemeral, stores.len()) {
        (true, _) => "all data is removed at the end".to_string(),
        (false, 1) => format!("data is kept in {data}; remove that directory to start over"),
        (false, count) => {
            format!("data of {count} stores is kept in {data}; remove that directory to start over")
        }
    };

    format!(
        "Ready: scheduler {scheduler}, {stores}, status {scheme}://{status}{etcd}, data in {data}\n  \
         {ctl} raw put hello world\n  {ctl} raw get hello\n{examples}{data_note}\n",
        scheme = scheme(&stores[0]),
        status = stores[0].server.advertised_status(),
        etcd = ready_line_suffix(&stores[0]),
        stores = format_stores(stores),
    )
}

/// Lists the stores' addresses, abbreviated if their ports are consecutive.
fn format_stores(stores: &[Config]) -> String {
    let addresses: Vec<&str> = stores.iter().map(|config| config.server.advertised()).collect();
    let ports = addresses.iter().map(|address| u32::from(port_of(address)));
    let are_consecutive = ports.clone().zip(ports.skip(1)).all(|(port, next)| next == port + 1);

    match (addresses.len(), are_consecutive) {
        (1, _) => format!("store {}", addresses[0]),
        (count, true) => {
            format!("store {} and {} more on the following ports", addresses[0], count - 1)
        }
        (_, false) => format!("stores {}", addresses.join(" ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(port: u16) -> Config {
        let mut config = Config::default();
        config.server.addr = format!("127.0.0.1:{port}");
        config
    }

    #[test]
    fn the_banner_names_the_scheduler_in_commands_only_when_needed() {
        let usual = format_banner(&[Config::default()], Path::new("/data"), false, None);
        assert!(usual.starts_with("Ready: scheduler 127.0.0.1:2379, store 127.0.0.1:20160"));
        assert!(usual.contains(" ctl raw put hello world\n"), "{usual}");
        assert!(usual.ends_with("data is kept in /data; remove that directory to start over\n"));

        let mut moved = Config::default();
        moved.scheduler.addr = "127.0.0.1:2380".to_string();
        let moved = format_banner(&[moved], Path::new("data"), true, None);
        assert!(moved.contains(" ctl --scheduler-addr 127.0.0.1:2380 raw get hello\n"), "{moved}");
        assert!(moved.ends_with("all data is removed at the end\n"), "{moved}");
    }

    #[test]
    fn the_banner_lists_every_store_if_ports_are_not_consecutive() {
        let row = format_stores(&[store(7), store(8), store(9)]);
        assert_eq!(row, "store 127.0.0.1:7 and 2 more on the following ports");
        let any = format_stores(&[store(7), store(5)]);
        assert_eq!(any, "stores 127.0.0.1:7 127.0.0.1:5");
    }
}
