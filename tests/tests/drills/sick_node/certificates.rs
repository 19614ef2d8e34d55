//! Replaces the certificate of a node with one that `skerry cert` would not issue, signed by the cluster's authority.

use std::process::Command;
use std::time::Duration;

use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::snippets::checked_output;

/// Only `openssl ca` can end a certificate's validity within seconds.
const AUTHORITY_CONFIGURATION: &str = "
[ca]
default_ca = authority
[authority]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
copy_extensions = copy
policy = policy
[policy]
commonName = supplied
";

/// Issues a certificate for the node's key, with `more_names` host names that only make it larger. A running node
/// loads it within seconds.
pub(super) fn reissue(cluster: &Cluster, node: &Instance, validity: Duration, more_names: usize) {
    cluster.env().write_file("authority.cnf", AUTHORITY_CONFIGURATION);
    let host = node.host();
    let names: String =
        (0..more_names).map(|number| format!(",DNS:service-{number}.db.example")).collect();
    let seconds = validity.as_secs();

    let script = format!(
        ": > index && openssl rand -hex 8 > serial
         openssl req -new -key certs/nodes/{host}/node.key -subj /CN=skerry-node -out request \
           -addext subjectAltName=IP:{host}{names} -addext extendedKeyUsage=serverAuth,clientAuth
         openssl ca -batch -notext -config authority.cnf -cert certs/ca.crt -keyfile certs-authority/*.key \
           -startdate $(date -u -d '-1 hour' +%y%m%d%H%M%SZ) \
           -enddate $(date -u -d '+{seconds} seconds' +%y%m%d%H%M%SZ) -in request -out issued.crt
         mv issued.crt certs/nodes/{host}/node.crt"
    );
    checked_output(Command::new("sh").args(["-ec", &script]).current_dir(cluster.env().path("")));
}
