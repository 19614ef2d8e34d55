//! The injected faults, and what `health` must report for each. A fault affects at most one zone, and the next one
//! starts only after the cluster has recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use skerry_base::random::Rng;
use skerry_client_core::blocking::block_on;
use skerry_proto::codec::encode_bytes;
use skerry_tests::cluster::Instance;
use skerry_tests::link_shape::LinkShape;
use skerry_tests::wait::{poll, until};
use skerry_tests::{report_measurement, text_from_environment};

use crate::SETTINGS;
use crate::deployment::{
    Deployment, MET_CORRUPTION, NODES, REPAIR_SECONDS, stop_or_kill, try_finish,
};
use crate::monitor::files;
use crate::record::{Episode, attempt, now, progress, record, sleep, within};
use crate::verdicts::PAUSE_SECONDS_MAX;

/// This machine's process lives through all faults, since a restart would hide a leak.
pub(crate) const LONG_LIVED: usize = 0;
/// The timeout for a change to show in `health`.
const HEALTH_TIMEOUT_SECONDS: f64 = 60.0;
const CALM_SECONDS: f64 = 8.0;
/// A scheduler whose network was recently bad gives leadership away again, ten seconds after it has received it.
const CALM_AFTER_TRANSFER_SECONDS: f64 = 14.0;
/// The timeout for one background check. The first node has all data, reads as little as 4 MiB/s while it is busy, and
/// needs several round trips to another zone for each region.
const SCRUB_SECONDS: f64 = 600.0;
/// The longest backoff of gRPC, which JuiceFS keeps for a scheduler that was away for minutes.
const REDIAL_SECONDS: f64 = 144.0;

/// A name, whether it ends its victim's process, and its steps.
type Fault = (&'static str, bool, fn(&mut Scene));

pub(crate) const FAULTS: [Fault; 15] = [
    ("kill", true, kill),
    ("pause", false, pause),
    ("partition", false, partition),
    ("cut-link", false, cut_link),
    ("zone-outage", false, isolate_zone),
    ("slow-network", false, slow_network),
    ("thin-links", false, thin_links),
    ("slow-disk", false, slow_disk),
    ("full-disk", false, full_disk),
    ("flipped-bits", true, flip_bits),
    ("wrong-clock", false, wrong_clock),
    ("wipe", true, wipe),
    ("add-and-drain", true, add_and_drain),
    ("certificates", false, replace_certificates),
    ("rolling-restart", true, restart_in_turn),
];

pub(crate) struct Scene {
    cluster: &'static Deployment,
    rng: Rng,
    victim: usize,
    machine: &'static Instance,
    store_id: u64,
    /// The machine of the leading scheduler.
    leader: usize,
    began: f64,
    /// Titles that do not count as naming this fault.
    outdated: Vec<String>,
    episode: Episode,
}

/// Goes through all faults again and again, each time in another order.
pub(crate) fn inflict_until(cluster: &'static Deployment, end: f64) {
    let mut rng = Rng::for_purpose(SETTINGS.seed, "faults");
    let mut due = Vec::new();
    let chosen = text_from_environment("DRILL_FAULTS");

    while now() < end {
        if due.is_empty() {
            due.extend(
                FAULTS
                    .iter()
                    .filter(|(name, ..)| chosen.as_ref().is_none_or(|all| all.contains(*name))),
            );
            rng.shuffle(&mut due);
        }

        let &(name, ends_process, inflict) = due.pop().expect("DRILL_FAULTS names a fault");
        let mut scene = Scene::new(cluster, name, ends_process, Rng::new(rng.next_u64()));
        progress(&scene.episode.title);
        // The repair shows whether the drill can go on after a step that has failed.
        attempt(name, || inflict(&mut scene));

        let ended = now();
        cluster.until_repaired();
        progress(format!("  repaired {:.0} s after the fault has ended", now() - ended));
        until_served();
    }

    record().judge(
        "repair",
        true,
        "after each fault the cluster became healthy, with all replicas",
    );
}

/// Waits until each load has had a success, or has paused for so long that the verdict on pauses is bad. So a load that
/// has ended does not hold up all later faults.
pub(crate) fn until_served() {
    let since = now() + 1.0;
    within(PAUSE_SECONDS_MAX + 1.0, || {
        record().loads.values().all(|load| {
            let last_success = load.done.last().map_or(load.began, |&(time, _)| time);
            last_success > since || now() - last_success > PAUSE_SECONDS_MAX
        })
    });
}

impl Scene {
    fn new(cluster: &'static Deployment, name: &str, ends_process: bool, mut rng: Rng) -> Scene {
        let mut nodes = cluster.running();
        rng.shuffle(&mut nodes);
        let victim =
            *nodes.iter().find(|node| !ends_process || **node != LONG_LIVED).expect("five run");

        // The leading scheduler also makes the backups. Left alone, it would end up on the node that is never killed.
        if rng.percent(35) {
            try_finish(
                &cluster.ctl("scheduler members transfer").arg(cluster.nodes.store(victim).name()),
            );
            sleep(CALM_AFTER_TRANSFER_SECONDS);
        } else {
            sleep(CALM_SECONDS);
        }

        let leader = until("a scheduler leads", || {
            let url = cluster.get("/leader")["client_urls"][0].to_string();
            cluster
                .nodes
                .stores()
                .position(|node| url.contains(&node.scheduler_address().to_string()))
        });

        let contact = if ends_process {
            Some(LONG_LIVED)
        } else {
            nodes.into_iter().find(|node| cluster.zone(*node) != cluster.zone(victim))
        };
        cluster.contact.store(contact.expect("five run"), Relaxed);

        let machine = cluster.nodes.store(victim);
        let store_id = until("the store is listed", || {
            let mut stores = cluster.ask("store list").into_iter();
            stores.find(|store| {
                store["address"] == machine.store_address().to_string() && store["state"] == "Up"
            })?["id"]
                .as_u64()
        });

        let role = if victim == leader { ", the leading scheduler" } else { "" };
        let title = format!("{name}: {}{role}", machine.name());
        let began = now();
        let episode = Episode { title, span: began..began, named: Vec::new() };

        Scene {
            cluster,
            rng,
            victim,
            machine,
            store_id,
            leader,
            began,
            outdated: Vec::new(),
            episode,
        }
    }

    /// Waits for a finding with all these words, which the documents promise after `seconds`.
    fn must_be_named(&mut self, seconds: f64, words: &[&str]) {
        let first = || {
            let record = record();
            let fitting = record.findings.iter().filter(|(finding, _)| {
                !self.outdated.contains(*finding) && words.iter().all(|word| finding.contains(word))
            });
            let times = fitting.filter_map(|(title, at)| {
                Some((at.iter().find(|at| **at > self.began)? - self.began, title.clone()))
            });
            times.min_by(|one, other| one.0.total_cmp(&other.0))
        };

        within(HEALTH_TIMEOUT_SECONDS, || first().is_some());
        let (took, title) = first().unwrap_or((f64::INFINITY, words.join("…")));

        let text = format!("“{title}” after {took:.1} s (documented: {seconds} s)");
        report_measurement(
            &format!("seconds until health says “{title}”"),
            &took,
            &format!("documented: {seconds}"),
        );
        if took.is_infinite() {
            record().judge("health", false, format!("{}: {text}", self.episode.title));
        }

        self.episode.named.push(text);
    }

    fn store_must_be_named(&mut self, seconds: f64, state: &str) {
        self.must_be_named(seconds, &[&format!("Store {} ", self.store_id), state]);
    }

    fn must_be_missed(&mut self, store_seconds: f64) {
        self.must_be_named(
            2.0,
            &[&format!("{} is not responding", self.machine.scheduler_address())],
        );
        // A new leader has not seen the store's connection close.
        let seconds = if self.victim == self.leader { 10.0 } else { store_seconds };
        self.store_must_be_named(seconds, "is not responding");
    }

    /// Lets the fault last for a while, and at least until all loads are served in spite of it.
    fn hold(&mut self) {
        sleep(self.began + self.rng.between(5, 25) as f64 - now());
        until_served();
    }
}

impl Drop for Scene {
    /// So the report also has a fault that was never repaired.
    fn drop(&mut self) {
        self.episode.span.end = now();
        record().episodes.push(self.episode.clone());
    }
}

fn kill(scene: &mut Scene) {
    scene.cluster.kill(scene.machine.name());
    scene.must_be_missed(0.0);
    scene.hold();
    scene.machine.spawn();
}

fn wipe(scene: &mut Scene) {
    scene.cluster.kill(scene.machine.name());
    scene.machine.wipe();
    scene.must_be_missed(0.0);
    scene.machine.spawn();
}

fn pause(scene: &mut Scene) {
    scene.machine.freeze();
    scene.must_be_missed(10.0);
    scene.hold();
    scene.machine.thaw();
}

/// Drops what the victim sends to other nodes, or what they send to it. Clients still reach it.
fn partition(scene: &mut Scene) {
    let victim = scene.victim;
    let is_mute = scene.rng.percent(50);
    for other in (0..=NODES).filter(|node| *node != victim) {
        let (from, to) = if is_mute { (victim, other) } else { (other, victim) };
        scene.cluster.nodes.block_link(from, to);
    }
    scene.must_be_missed(10.0);
    scene.hold();
    scene.cluster.nodes.heal_partitions();
}

/// Drops only what one node sends to that of the leading scheduler.
fn cut_link(scene: &mut Scene) {
    let Scene { cluster, victim, leader, .. } = *scene;
    let contact = cluster.contact.swap(leader, Relaxed);
    let follower = if victim == leader { contact } else { victim };
    scene.episode.title = format!(
        "cut-link: {} to {}",
        cluster.nodes.store(follower).name(),
        cluster.nodes.store(leader).name()
    );

    cluster.nodes.block_link(follower, leader);
    scene.must_be_named(
        2.0,
        &[&format!("{} is not responding", cluster.nodes.store(follower).scheduler_address())],
    );

    scene.hold();
    cluster.nodes.heal_partitions();
}

/// Drops all packets between the victim's zone and the others. Clients still reach it.
fn isolate_zone(scene: &mut Scene) {
    let Scene { cluster, victim, .. } = *scene;
    let (inside, outside): (Vec<_>, Vec<_>) =
        (0..=NODES).partition(|node| cluster.zone(*node) == cluster.zone(victim));
    for one in inside {
        for &other in &outside {
            cluster.nodes.block_link(one, other);
            cluster.nodes.block_link(other, one);
        }
    }
    scene.must_be_missed(10.0);
    scene.hold();
    cluster.nodes.heal_partitions();
}

fn slow_network(scene: &mut Scene) {
    let shape = LinkShape::default().round_trip_ms(scene.rng.between(100, 200));
    scene.cluster.nodes.shape_links_of(scene.victim, shape);
    scene.must_be_named(13.0, &[&format!("The network of store {} ", scene.store_id)]);
    scene.hold();
    scene.cluster.restore_links();
}

/// Makes all links between zones long, thin and lossy. They are equally bad, so `health` need not name any.
fn thin_links(scene: &mut Scene) {
    let rate = scene.rng.between(10, 30);
    scene.episode.title = format!("thin-links: {rate} Mbit/s");
    let shape = LinkShape::default().round_trip_ms(30).megabits_per_second(rate).loss_percent(1);
    scene.cluster.shape_links_between_zones(shape);
    scene.hold();
    scene.cluster.restore_links();
}

fn slow_disk(scene: &mut Scene) {
    scene.machine.slow_disk().set_sync_delay(Duration::from_millis(scene.rng.between(600, 1_500)));
    scene.store_must_be_named(10.0, "is slow");
    scene.hold();
    scene.machine.slow_disk().set_sync_delay(Duration::ZERO);
}

/// Another file takes nearly all free space of one store for some seconds.
fn full_disk(scene: &mut Scene) {
    const LEFT: u64 = 256 << 20;
    let path = scene.machine.small_disk().path().join("filler");
    let filler = File::create(&path).expect("the disk has space");
    let space = statvfs(&path).expect("it is mounted");
    fallocate(filler, FallocateFlags::empty(), 0, space.f_bavail * space.f_frsize - LEFT)
        .expect("that much is free");
    scene.store_must_be_named(4.0, "has a full disk");
    sleep(scene.rng.between(3, 12) as f64);
    fs::remove_file(path).expect("it was created");
}

/// Flips bits until the store meets one: a block may be cached, or hold only deleted data.
fn flip_bits(scene: &mut Scene) {
    let Scene { cluster, machine, .. } = *scene;

    // The warnings of earlier corruptions stay for a day.
    let is_shown = |times: &Vec<f64>| times.last() > Some(&(scene.began - CALM_SECONDS));
    scene.outdated = record()
        .findings
        .iter()
        .filter(|(_, seen_at)| is_shown(seen_at))
        .map(|(finding, _)| finding.clone())
        .collect();

    let before = cluster.count_in_log(machine, MET_CORRUPTION);
    let mut flipped = Vec::new();
    scrub(cluster, &[scene.victim], || {
        let is_met = (0..30).any(|_| {
            flipped.extend(flip_a_bit(machine, &mut scene.rng));
            poll(Duration::from_secs(8), || {
                sleep(0.2);
                (cluster.count_in_log(machine, MET_CORRUPTION) > before).then_some(())
            })
            .is_some()
        });

        if !is_met {
            record().judge("replicas", false, format!("{} finds no flipped bit", machine.name()));
            return;
        }

        // The documents count from the first read.
        scene.began = now();
        scene.must_be_named(0.0, &[&format!("{} ", machine.store_address()), "[corruption="]);
    });

    // No read meets a bit in deleted data, but a compaction would, amid a later fault.
    for (file, offset, byte) in flipped.into_iter().rev() {
        file.write_all_at(&[byte], offset).expect("it is open");
    }
}

/// Returns the table, the place and its former byte.
fn flip_a_bit(machine: &Instance, rng: &mut Rng) -> Option<(File, u64, u8)> {
    let mut tables = files(&machine.directory().join("store/data"));
    tables.retain(|(path, size)| {
        *size > 1 << 20 && path.extension().is_some_and(|extension| extension == "sst")
    });
    let (path, size) = rng.choose(&tables)?;
    let file = File::options().read(true).write(true).open(&path).ok()?;
    let offset = rng.below(size);
    let mut byte = [0];
    record().flipped.push((machine.name().to_string(), path.file_name()?.display().to_string()));
    file.read_exact_at(&mut byte, offset).ok()?;
    file.write_all_at(&[byte[0] ^ (1 << rng.below(8))], offset).ok()?;
    Some((file, offset, byte[0]))
}

/// Runs the background check of these nodes, until each has ended one without a finding after `meanwhile`.
fn scrub(cluster: &Deployment, nodes: &[usize], meanwhile: impl FnOnce()) {
    let machines = || nodes.iter().map(|node| cluster.nodes.store(*node));
    let configure = |machine: &Instance, words| {
        cluster.ctl(words).flag("--store", machine.store_address().to_string()).run_to_end()
    };
    let begin = |machine| configure(machine, "config set scrub-interval 2s");
    for machine in machines() {
        begin(machine);
    }
    meanwhile();

    let passes = |machine| cluster.count_in_log(machine, "has found no corruption");
    for (machine, before) in
        machines().map(|machine| (machine, passes(machine))).collect::<Vec<_>>()
    {
        let mut met = 0;
        let mut began = now();
        while !within(10.0, || passes(machine) > before) {
            // A store that has given up everything comes back under a new id, without the setting.
            begin(machine);

            // The check starts over after each flipped bit that it meets.
            let count = cluster.count_in_log(machine, MET_CORRUPTION);
            began = if std::mem::replace(&mut met, count) < count { now() } else { began };

            if now() - began > SCRUB_SECONDS {
                let reason =
                    format!("{} ends no background check without a finding", machine.name());
                record().judge("replicas", false, reason);
                break;
            }
        }
        configure(machine, "config unset scrub-interval");
    }
}

pub(crate) fn compare_replicas(cluster: &Deployment) {
    scrub(cluster, &cluster.running(), || ());
    record().judge(
        "replicas",
        true,
        "each store has compared its data with other replicas; only flipped bits were ever found",
    );
}

/// Checks that all repairs and moves have left every region with a replica in each zone.
pub(crate) fn check_zones(cluster: &Deployment) {
    let zones: BTreeMap<u64, char> = cluster
        .running()
        .into_iter()
        .map(|node| (cluster.nodes.store_id(node), cluster.zone(node)))
        .collect();

    let routes = cluster.nodes.regions().expect("the cluster serves");
    for region in routes.iter().filter_map(|route| route.region.as_ref()) {
        let used: BTreeSet<_> =
            region.peers.iter().filter_map(|peer| zones.get(&peer.store_id)).collect();
        assert_eq!(used.len(), 3, "region {} is only in the zones {used:?}", region.id);
    }

    let reason = format!("each of {} regions has a replica in every zone", routes.len());
    record().judge("zones", routes.len() as u64 > SETTINGS.idle_regions, reason);
}

/// The clock stays within the validity of the certificates.
fn wrong_clock(scene: &mut Scene) {
    let hours = if scene.rng.percent(50) { -1 } else { scene.rng.between(1, 2_000) as i64 };
    scene.machine.clock().set_offset_hours(hours);
    scene.must_be_named(3.0, &["The clock of store", &scene.machine.store_address().to_string()]);
    scene.hold();
    scene.machine.clock().set_offset_hours(0);
}

/// The spare machine joins the victim's zone, and the victim becomes the spare.
fn add_and_drain(scene: &mut Scene) {
    let Scene { cluster, machine, .. } = *scene;

    let spare =
        (0..=NODES).find(|node| !cluster.running().contains(node)).expect("five of six run");
    cluster.set_zone(spare, cluster.zone(scene.victim));
    cluster.restore_links();
    cluster.nodes.store(spare).spawn();
    let joined = now();

    cluster.until_repaired();
    // The node may exit once its store is removed.
    let process = cluster.take(machine.name());
    if !try_finish(&cluster.ctl(&format!("store offline {}", scene.store_id))) {
        // The drain goes on without the command.
        let is_drained = within(REPAIR_SECONDS, || {
            let stores = cluster.ask("store list");
            stores
                .iter()
                .any(|store| store["id"] == scene.store_id && store["state"] == "Tombstone")
        });
        if !is_drained {
            cluster.keep(machine.name(), process);
            panic!("{} cannot be drained", machine.name());
        }
    }
    stop_or_kill(machine.name(), process);

    // The stopped node may have been the leader, and `ctl` does not repeat a change that meets an election.
    within(HEALTH_TIMEOUT_SECONDS, || !cluster.ask("scheduler members").is_empty());
    try_finish(&cluster.ctl("scheduler members remove").arg(machine.name()));

    scene.machine.wipe();
    // The next fault may make the new member the leader.
    sleep(joined + REDIAL_SECONDS - now());
}

/// Renews all certificates, and then revokes the victim's old one, which closes its connections.
fn replace_certificates(scene: &mut Scene) {
    let cluster = scene.cluster;
    let certificate = cluster.path(&format!("certs/nodes/{}/node.crt", scene.machine.host()));
    fs::copy(certificate, cluster.path("old.crt")).expect("it is there");
    let days = 400 + 2 * record().episodes.len() as u64;
    cluster.cert(&format!("create --validity {days}d"));
    let are_in_use = within(HEALTH_TIMEOUT_SECONDS, || {
        let left = cluster.get("/verdict")["certificate_days_left"].take();
        let renewed = left.as_object().into_iter().flatten().filter(|(_, value)| {
            value.as_u64().is_some_and(|days_left| days_left.abs_diff(days) <= 1)
        });
        renewed.count() == 2 * NODES
    });
    if !are_in_use {
        let reason = format!("the new certificates are not in use: {}", cluster.get("/verdict"));
        record().judge("certificates", false, reason);
        return;
    }

    // This also replaces the revocation list in each node's directory.
    cluster.cert(&format!("revoke {}", cluster.path("old.crt")));
    scene.hold();
}

/// Begins with the victim.
fn restart_in_turn(scene: &mut Scene) {
    let Scene { cluster, victim, .. } = *scene;
    let others = cluster.running().into_iter().filter(|node| ![victim, LONG_LIVED].contains(node));
    for machine in [victim].into_iter().chain(others).map(|node| cluster.nodes.store(node)) {
        cluster.stop(machine.name());
        machine.spawn();
        cluster.until_repaired();
    }
}

pub(crate) fn kill_all(cluster: &Deployment) {
    progress("all nodes are killed, and everything is read back");
    let machines: Vec<_> =
        cluster.running().into_iter().map(|node| cluster.nodes.store(node)).collect();

    for machine in machines.iter() {
        machine.freeze();
    }
    for machine in machines.iter() {
        cluster.kill(machine.name());
    }
    for machine in machines.iter() {
        machine.spawn();
    }

    cluster.until_repaired();
    until_served();
}

/// Splits regions amid the keys of the loads, and merges them again, whatever fault there is. Any request may fail.
pub(crate) fn split_and_merge(cluster: &Deployment) {
    const CUTS_MAX: usize = 8;

    let mut rng = Rng::for_purpose(SETTINGS.seed, "regions");
    let scheduler = cluster.scheduler_client("client");
    let mut cuts = BTreeSet::<Vec<u8>>::new();
    let mut splits = 0;
    // A short run may end before the first merge.
    let merge_deadline = now() + REPAIR_SECONDS;

    while !record().are_faults_over || (splits == cuts.len() && now() < merge_deadline) {
        sleep(5.0);
        let Ok(regions) = block_on(scheduler.scan_regions(b"", 10_000)) else { continue };
        let regions: Vec<_> = regions.into_iter().filter_map(|route| route.region).collect();
        record().measure("regions", "cluster", regions.len() as f64);

        cuts.retain(|cut| {
            !regions.iter().any(|region| region.start_key < *cut && region.end_key > *cut)
        });

        if cuts.len() < CUTS_MAX {
            let key = encode_bytes(&busy_key(&mut rng));
            let is_new = regions.iter().all(|region| region.start_key != key);
            if is_new
                && block_on(scheduler.split_regions(vec![key.clone().into()]))
                    .is_ok_and(|done| done)
            {
                cuts.insert(key);
                splits += 1;
            }
        } else if let Some(pair) = rng.choose(
            &regions
                .windows(2)
                .filter(|pair| cuts.contains(&pair[0].end_key[..]))
                .collect::<Vec<_>>(),
        ) {
            let source = rng.index(2);
            cluster
                .ctl(&format!(
                    "operator add merge-region {} {}",
                    pair[source].id,
                    pair[1 - source].id
                ))
                .run_to_end();
        }
    }

    let merges = splits - cuts.len();
    record().judge(
        "regions",
        merges > 0,
        format!("{splits} splits and {merges} merges amid the loads' keys"),
    );
}

fn busy_key(rng: &mut Rng) -> Vec<u8> {
    match rng.below(5) {
        0 => format!("the-bank/account/{:02}", rng.below(90)).into(),
        1 => format!("append/{:02}", rng.below(16)).into(),
        2 => format!("bulk/{:06}/4", rng.below(SETTINGS.data_mib / 2)).into(),
        3 => crate::registers::key(rng).into(),
        // JuiceFS's inodes, by their lowest byte.
        _ => [b"files\xfdA", &[rng.next_u64() as u8][..]].concat(),
    }
}
