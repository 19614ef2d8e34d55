//! Tests certificates issued with OpenSSL, as a company's own certificate authority would issue them.

use std::path::PathBuf;
use std::process::Command;

use skerry_tests::process::ctl;
use skerry_tests::snippets::checked_output;
use skerry_tests::wait::until;

use super::*;

const P256: &str = "EC -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:named_curve";
const P521: &str = "EC -pkeyopt ec_paramgen_curve:P-521 -pkeyopt ec_param_enc:named_curve";
const RSA: &str = "RSA -pkeyopt rsa_keygen_bits:2048";
const AUTHORITY: &str = "basicConstraints=critical,CA:true";
const NODE: &str =
    "extendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=IP:127.0.0.1,DNS:a.db.example";
const ROLES: &str = "node-names = ['*.db.example']\nadmin-names = ['spiffe://example/ops/*']";

fn shell(env: &TestEnv, script: &str) -> String {
    checked_output(Command::new("sh").args(["-ec", script]).current_dir(env.path("")))
}

/// Writes `NAME.key`, and `NAME.crt` for one day. A root is its own issuer.
fn issue(env: &TestEnv, name: &str, issuer: &str, key: &str, extensions: &str) {
    env.write_file("extensions", extensions);
    let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };
    let signer = if name == issuer {
        format!("-signkey {name}.key")
    } else {
        format!("-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial")
    };

    let script = format!(
        "openssl genpkey -algorithm {key} -out {name}.key
         openssl req -new -key {name}.key -subj /CN={name} |
           openssl x509 -req -sha256 {signer} -days 1 {extensions} -out {name}.crt"
    );
    shell(env, &script);
}

/// Makes the authorities `root`, `issuing` below it, and `p521`. The bundle `ca.crt` has both roots.
fn authorities() -> TestEnv {
    let env = TestEnv::new();
    issue(&env, "root", "root", RSA, AUTHORITY);
    issue(&env, "issuing", "root", P256, AUTHORITY);
    issue(&env, "p521", "p521", P521, AUTHORITY);
    shell(&env, "cat p521.crt root.crt > ca.crt");
    env
}

fn files(env: &TestEnv, name: &str) -> [PathBuf; 3] {
    ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")].map(|file| env.path(file))
}

fn flags(env: &TestEnv, name: &str) -> String {
    let [ca, cert, key] = files(env, name);
    format!("--cacert {} --cert {} --key {}", ca.display(), cert.display(), key.display())
}

#[test]
fn short_lived_certificates_are_healthy_and_roles_change_without_a_restart() {
    let env = authorities();
    issue(&env, "tls", "issuing", P256, NODE);
    shell(&env, "cat issuing.crt >> tls.crt");
    issue(&env, "alice", "root", RSA, "subjectAltName=URI:spiffe://example/ops/alice");
    issue(&env, "shop", "root", P256, "extendedKeyUsage=clientAuth");
    let configure = |more: &str| {
        let text = format!("[scheduler]\nreplicas-max = 1\n[security]\n{ROLES}\n{more}");
        std::fs::rename(env.write_file("new.toml", &text), env.path("skerry.toml")).unwrap();
    };
    configure("");
    let launch = env.playground().flag("--certs", env.path(""));
    let cluster = launch.flag("--config", env.path("skerry.toml")).start();
    let scheduler = cluster.addresses().scheduler;
    let ctl_as = |name, words: &str| ctl(scheduler, &format!("{words} {}", flags(&env, name)));

    let health = until("it is healthy without a warning", || {
        Some(ctl_as("alice", "health").stdout).filter(|text| text.starts_with("healthy\n"))
    });
    assert!(health.contains("hours left"), "{health}");
    ctl(scheduler, &format!("--certs {} tso", env.path("").display())).assert_success();
    ctl_as("shop", "tso").assert_failed(&["no role"]);

    // The HTTP API calls the store on the client's behalf, over a stream that outlives the client's connection.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let [ca, cert, key] = files(&env, "shop");
    let shop = Dialer::with_files(ca, cert, key).unwrap();
    let until_status = |key: &str, wanted: u16| {
        until("the roles are in use", || {
            let response = runtime.block_on(ask(&shop, scheduler, &format!("GET /kv/txn/{key}")));
            response.ok().filter(|(status, _)| *status == wanted)
        })
    };
    configure("client-names = ['shop']");
    until_status("x", 404);
    configure("limited-clients = [{ name = 'shop', start = 'a', end = 'b' }]");
    until_status("x", 403);
    until_status("a", 404);

    configure("client-names = ['*']");
    until("health reports the file", || {
        ctl_as("alice", "health").stdout.contains("is not a valid pattern").then_some(())
    });
    ctl_as("shop", "txn put a 1").assert_success();
}

mod slow {
    use super::*;

    #[test]
    fn health_names_a_node_that_refuses_a_new_store() {
        let env = authorities();
        issue(&env, "old", "root", P256, NODE);
        issue(&env, "new", "root", P256, NODE);
        let both = "[security]\nnode-names = ['old', 'new']";
        let start = |launch: Launcher, name, config| {
            launch.args(&flags(&env, name)).flag("--config", config).start()
        };
        let scheduler = start(env.scheduler(), "old", env.write_file("both.toml", both));
        let address = scheduler.addresses().scheduler;
        let admin = |words: &str| ctl(address, &format!("{words} {}", flags(&env, "old")));
        let _old = start(
            env.named_server(address, "one"),
            "old",
            env.write_file("late.toml", "[security]\nnode-names = ['old']"),
        );
        let _new = start(env.named_server(address, "two"), "new", env.path("both.toml"));

        until("health says why", || {
            admin("health").stdout.contains("a certificate is refused between").then_some(())
        });
        env.write_file("late.toml", both);
        admin("ready --wait 60 --replicas 2").assert_success();
    }

    #[test]
    fn a_start_and_config_check_explain_an_unusable_certificate() {
        let env = authorities();
        let mut cases = vec![
            ("below-p521", "p521", P256, NODE, "\"CN=p521\" has a P-521 key"),
            ("own-p521", "root", P521, NODE, "\"CN=own-p521\" has a P-521 key"),
            ("short", "root", "RSA -pkeyopt rsa_keygen_bits:1024", NODE, "RSA key of 1024 bits"),
            ("encrypted", "root", P256, NODE, "encrypted with a password"),
            ("mismatch", "root", P256, NODE, "does not belong to the first certificate"),
            ("usage", "root", P256, "extendedKeyUsage=serverAuth", "serverAuth and clientAuth"),
            ("incomplete", "issuing", P256, NODE, "\"CN=issuing\": if that is an intermediate"),
            ("authority", "root", P256, AUTHORITY, "the certificate of an authority"),
            ("elsewhere", "root", P256, "subjectAltName=DNS:b.db.example", "host 127.0.0.1"),
            ("roleless", "root", P256, "subjectAltName=IP:127.0.0.1", "security.node-names"),
            ("version-1", "root", P256, "", "X.509 version 1"),
        ];

        for (name, issuer, key, extensions, _) in &cases {
            issue(&env, name, issuer, key, extensions);
        }
        shell(
            &env,
            "openssl pkey -in encrypted.key -aes128 -passout pass:secret -out new; mv new encrypted.key",
        );
        shell(&env, "cp usage.key mismatch.key");

        // Since release 3.2, OpenSSL always writes version 3.
        if !shell(&env, "openssl x509 -in version-1.crt -text").contains("Version: 1") {
            cases.pop();
        }

        let config_of = |name: &str| {
            let [ca, cert, key] = files(&env, name);
            let paths = format!("ca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}");
            env.write_file(
                "skerry.toml",
                &format!("[scheduler]\njoin = ['127.0.0.1']\n[security]\n{ROLES}\n{paths}"),
            )
        };
        let check = |name| Launcher::new("config").arg("check").arg(config_of(name)).run_to_end();

        for (name, .., words) in cases {
            env.scheduler()
                .flag("--config", config_of(name))
                .run_to_end()
                .assert_refused(&[name, words]);
            let checked = check(name);
            checked.assert_failed(&["1 problem"]);
            assert!(checked.stdout.contains(words), "{checked:?}");
        }

        issue(&env, "good", "root", P256, NODE);
        check("good").assert_success();
    }

    #[test]
    fn config_check_reports_a_new_directory_on_an_open_port() {
        let env = TestEnv::new();
        let text = format!(
            "[scheduler]\njoin = ['192.0.2.1']\n[storage]\ndata-dir = {:?}",
            env.path("data")
        );
        let check = Launcher::new("config").arg("check").arg(env.write_file("skerry.toml", &text));
        assert!(check.run_to_end().stdout.contains("without TLS"));
        check.arg("--insecure").run_to_end().assert_success();
    }
}
