//! A process never bootstraps an empty cluster next to existing data. `kv/server/src/node/data_dir.rs` tests all
//! combinations of commands and directories.

use std::net::SocketAddr;
use std::path::PathBuf;

use skerry_tests::process::{Launcher, TestEnv, ctl, free_ports};

fn config_with(env: &TestEnv, data_dir: &str) -> PathBuf {
    let text =
        format!("[storage]\ndata-dir = {:?}\ndisk-reserve-size = \"0B\"\n", env.path(data_dir));
    env.write_file(&format!("{}.toml", data_dir.replace('/', "-")), &text)
}

fn addresses<const COUNT: usize>() -> [SocketAddr; COUNT] {
    std::array::from_fn(|_| SocketAddr::from(([127, 0, 0, 1], free_ports(1))))
}

/// Returns a node that has `data_dir` in its configuration file.
fn node(env: &TestEnv, address: SocketAddr, join: &[SocketAddr], data_dir: &str) -> Launcher {
    Launcher::new("node")
        .flag("--addr", address.to_string())
        .flag("--join", join.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(","))
        .flag("--store-addr", "127.0.0.1:0")
        .flag("--config", config_with(env, data_dir))
}

#[test]
fn the_data_directory_can_be_given_by_flag_or_by_configuration_file() {
    for begins_with_flag in [true, false] {
        let env = TestEnv::new();
        let [address, moved] = addresses();
        let by_file = node(&env, address, &[address], "disk");
        let by_flag =
            node(&env, address, &[address], "unused").flag("--data-dir", env.path("disk"));
        let [first, second] =
            if begins_with_flag { [by_flag, by_file] } else { [by_file, by_flag] };

        let process = first.start();
        ctl(address, "ready --wait 60").assert_success();
        ctl(address, "txn put hello world").assert_success();
        process.stop().assert_success();

        let old = env.path("disk").display().to_string();
        for wrong in [
            node(&env, moved, &[moved], "."),
            node(&env, address, &[address], "disk/child"),
            env.playground().flag("--data-dir", env.path("disk")),
            env.scheduler().flag("--data-dir", env.path("")),
        ] {
            let output = wrong.run_to_end();
            output.assert_refused(&["existing cluster"]);
            assert!(output.stderr.replace("/./", "/").contains(&old), "{output:?}");
        }

        let _process = second.start();
        ctl(address, "ready --wait 60").assert_success();
        assert_eq!(ctl(address, "txn get hello").stdout, "world");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_new_store_beside_an_old_one_joins_only_its_cluster() {
        let env = TestEnv::new();
        let own = env.scheduler().start();
        let foreign = env.scheduler().flag("--data-dir", env.path("foreign")).start();
        env.named_server(own.addresses().scheduler, "disk/old").start().stop().assert_success();

        let refused = env.named_server(foreign.addresses().scheduler, "disk").run_to_end();
        refused.assert_refused(&["disk/old", "join another cluster"]);
        env.named_server(own.addresses().scheduler, "disk").start();
    }

    #[test]
    fn nodes_without_their_schedulers_rejoin_but_create_no_new_cluster() {
        let env = TestEnv::new();
        let join: [SocketAddr; 3] = addresses();
        let disk = |number: usize| env.path(&format!("disk{number}"));
        let launches = [0, 1, 2].map(|number| {
            node(&env, join[number], &join, "unused").flag("--data-dir", disk(number))
        });
        let lose_scheduler =
            |number| std::fs::remove_dir_all(disk(number).join("scheduler")).unwrap();
        let until_three_vote = || {
            skerry_tests::wait::until("three schedulers vote", || {
                (ctl(join[0], "scheduler members").stdout.matches("voter").count() == 2)
                    .then_some(())
            });
        };
        let mut nodes: Vec<_> = launches.iter().map(Launcher::spawn).collect();
        for node in &mut nodes {
            node.wait_until_ready();
        }
        until_three_vote();

        nodes.pop();
        lose_scheduler(2);
        nodes.push(launches[2].start_until_logged("this scheduler has joined a group"));

        // The node with the lowest address, which would found the cluster, has no data at all.
        nodes.clear();
        for number in 0..3 {
            lose_scheduler(number);
        }
        let founder = (0..3).min_by_key(|number| join[*number].to_string()).unwrap();
        std::fs::remove_dir_all(disk(founder)).unwrap();
        nodes.extend(launches.iter().map(Launcher::spawn));
        let output = skerry_tests::wait::until("a node refuses", || {
            nodes.iter_mut().position(|node| !node.is_running())
        });
        nodes
            .remove(output)
            .wait_for_exit()
            .assert_failed(&["found an empty cluster", "--recover"]);
        assert_eq!(
            skerry_raftstore::engine::directory::inspect(&disk(founder).join("scheduler")),
            None
        );
    }
}
