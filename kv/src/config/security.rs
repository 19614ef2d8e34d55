//! Describes the keys of `[security]`, whose struct is in `security/src/config.rs`.

use skerry_base::config::Knob;
use skerry_security::SecurityConfig;

pub(super) const ABOUT: &str = "TLS, roles and limits on connections, for all ports of a process. See \
    `docs/operate/security.md`.";

pub(super) fn reference() -> Vec<Knob> {
    let defaults = toml::Table::try_from(SecurityConfig::default()).expect("it is plain data");
    let knob = |(name, description): (&'static str, _)| Knob {
        section: "security",
        name,
        default: defaults[name].to_string(),
        description,
    };
    KEYS.map(knob).into()
}

#[rustfmt::skip]
const KEYS: [(&str, &str); 18] = [
    ("ca-path", "The trusted authorities, in PEM. With `cert-path` and `key-path` it turns TLS on. `--certs` sets all \
        three, and `crl-path`."),
    ("cert-path", "This node's certificate, then any intermediate ones. It must name the hosts by which the node is \
        reached, and allow the usages serverAuth and clientAuth."),
    ("key-path", "The key of that certificate, without a password."),
    ("crl-path", "Revocation lists, in PEM. Empty means none."),
    ("mode", "With certificates: `accept` takes plain connections and TLS, and dials plain; `prefer` takes both, and \
        dials TLS; `require` takes only TLS. A plain connection may do everything. Flag: `--tls-mode`."),
    ("node-names", "Certificates of stores and schedulers, which may do everything. Here and below, a name is compared \
        whole with the common name and with each alternative name (host, URI or mail address)."),
    ("admin-names", "Certificates that may change the cluster, and do all that the next two roles may."),
    ("client-names", "Certificates that may read and write all keys."),
    ("metrics-names", "Certificates that may read the HTTP pages."),
    ("limited-clients", "Clients of some keys only. Each entry has a `name`, and one or more of `keyspace` (an id), \
        `start` and `end`. With `split = true` it may split regions there. A name may have several entries."),
    ("cert-allowed-cn", "If this list or the next is not empty, a certificate needs a common name from this one or an \
        alternative name from the next, besides a role."),
    ("cert-allowed-san", "See `cert-allowed-cn`."),
    ("reload-interval-ms", "How often the four files are read. Changed ones are used without a restart."),
    ("insecure", "Lets a new data directory be served beyond loopback without requiring TLS. Flag: `--insecure`."),
    ("connections-max", "Connections that the process accepts on all its ports, but at most half of its limit of open \
        files. Nodes with a certificate are always accepted."),
    ("connections-per-address-max", "The same for the connections from one IP address."),
    ("handshake-timeout-ms", "How long a new connection may take for its handshake, and again to begin speaking HTTP."),
    ("write-timeout-ms", "How long a peer may leave its answers unread before its connection is closed."),
];
