//! Debian machines made of namespaces, on which a test types what an operator would.
//!
//! 1. [`Machines::boot`] builds the `.deb` of the program under test, and puts it into each machine's home.
//! 2. The script `boot` gives a machine its own name, `/etc`, `/var` and `/run`, and a layer over `/usr`. It has units
//!    for Prometheus and an S3 server, and stand-ins for `systemctl` and `scp`. `s3.example.com` is the first machine.
//! 3. [`Machines::run`] runs lines in a machine's shell, which keeps its exported variables.
//!
//! A machine's processes and mounts end with the test, even if that is killed. No systemd runs.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use crate::network::Network;
use crate::process::{TestEnv, binary};

const TOOLS: &str = "dpkg-shlibdeps strip adduser nsenter setpriv curl prometheus weed";

/// Fills a directory as `packaging/dist` does, but with empty documents. Unlike a release, the program may need
/// RocksDB as a library. `public` is an authority that all machines trust.
const PREPARE_SCRIPT: &str = r#"
    chmod 755 .
    mkdir -p lib dist/completions dist/man
    ldd "$PROGRAM" | awk '/librocksdb/ { print $3 }' | xargs -r ln -s -t lib
    strip -o dist/skerry "$PROGRAM"
    touch dist/{completions/skerry.{bash,zsh,fish},man/skerry.1,skerry.{toml,cdx.json},LICENSES-OF-DEPENDENCIES}
    echo 'version: 1' > dist/BUILD
    LD_LIBRARY_PATH=$PWD/lib DEB_COMPRESSION=none SOURCE_DATE_EPOCH=1 "$TESTS/../packaging/deb/build" dist .
    "$PROGRAM" cert create --dir public s3.example.com"#;

pub struct Machines {
    /// The parent of each machine's first process.
    running: BTreeMap<&'static str, Child>,
    network: Network,
    env: TestEnv,
}

impl Machines {
    /// Boots one machine per name, which needs root. Prints the reason and returns `None` if another requirement is
    /// missing.
    pub fn boot(names: &[&'static str]) -> Option<Machines> {
        let env = TestEnv::new();
        let shell = |script: &str| {
            let mut bash = Command::new("bash");
            bash.env("PROGRAM", binary()).env("TESTS", env!("CARGO_MANIFEST_DIR"));
            output(bash.current_dir(env.path("")).args(["-ec", script]))
        };
        let network =
            shell(&format!("PATH=$PATH:/usr/sbin; hash {TOOLS}")).and_then(|_| Network::new());
        let network =
            network.inspect_err(|why| crate::report_skipped("the installed package", why)).ok()?;
        shell(PREPARE_SCRIPT).unwrap_or_else(|error| panic!("{error}"));

        let mut machines = Machines { running: BTreeMap::new(), network, env };
        let places: Vec<_> =
            names.iter().map(|_| machines.network.add_member().expect("a namespace")).collect();
        let hosts: String =
            names.iter().zip(&places).map(|(name, (_, ip))| format!("{ip} {name}\n")).collect();
        machines.env.write_file(
            "hosts",
            &format!("127.0.0.1 localhost\n{} s3.example.com\n{hosts}", places[0].1),
        );
        for (name, (namespace, _)) in names.iter().zip(&places) {
            machines.boot_one(name, namespace);
        }
        Some(machines)
    }

    fn boot_one(&mut self, name: &'static str, namespace: &str) {
        let mut child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{namespace}"))
            .args(["unshare", "--mount-proc", "--uts", "--pid", "--kill-child"])
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/src/machine/boot"))
            .arg(self.env.path(""))
            .arg(name)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("nsenter is installed");

        let first_line = BufReader::new(child.stdout.take().expect("it is piped")).lines().next();
        self.running.insert(name, child);
        assert_eq!(first_line.and_then(Result::ok).as_deref(), Some("up"), "{name} does not boot");
    }

    /// Runs `lines` as root, up to the first that fails. Returns their stdout, or after a failure all their output.
    pub fn try_run(&self, name: &str, lines: &str) -> Result<String, String> {
        let id = self.running[name].id();
        let script = format!(
            "trap 'jobs -p | xargs -r kill' EXIT; umask 022; cd; touch .env; . ./.env\n{lines}\nexport -p > ~/.env"
        );

        output(
            Command::new("nsenter")
                .args([format!("--target={id}"), format!("--pid=/proc/{id}/ns/pid_for_children")])
                .args([
                    "--mount",
                    "--uts",
                    "--net",
                    "env",
                    "-i",
                    "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
                ])
                .args([
                    &format!("HOME=/mnt/{name}/root"),
                    "timeout",
                    "300",
                    "bash",
                    "-ec",
                    &script,
                ]),
        )
    }

    #[track_caller]
    pub fn run(&self, name: &str, lines: &str) -> String {
        self.try_run(name, lines).unwrap_or_else(|error| panic!("on {name}:\n{lines}\n{error}"))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for name in self.running.keys().filter(|_| std::thread::panicking()) {
            let logs = self.try_run(name, "tail -v /var/log/[ps]*.log");
            eprintln!("{name}: {}", logs.unwrap_or_default());
        }
        // Waiting closes stdin, which ends the machine.
        for child in self.running.values_mut() {
            let _ = child.wait();
        }
    }
}

fn output(command: &mut Command) -> Result<String, String> {
    let result = command.output().map_err(|error| error.to_string())?;
    let [out, err] =
        [result.stdout, result.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if result.status.success() { Ok(out) } else { Err(format!("{out}{err}{}", result.status)) }
}
