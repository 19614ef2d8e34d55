//! Runs the golden scripts of `src/cluster/scripts/placement` on a model cluster. Leaders execute instructions
//! immediately, unless the script wants to see them; learners have their data two heartbeats later. Time passes in
//! tenths of a second; stores send a heartbeat every second unless silenced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Map, Value};
use skerry_proto::pdpb::CheckPolicy;

use super::model::Truth;
use super::rules::parse_edit;
use super::world::{Traffic, World};
use super::*;
use crate::cluster::placement::control::AdminRequest;
use crate::schedule::balance::BalancerName;
use crate::schedule::operator::limits::StoreLimitKind;

/// Script commands.
#[derive(goldenscript::Command)]
pub(super) enum Command {
    /// Creates a cluster. Regions have replicas on the stores `on`, led from the first of them or round-robin.
    Begin {
        stores: u64,
        #[arg(key)]
        regions: u64,
        #[arg(key)]
        on: String,
        #[arg(key, optional)]
        size: u64,
        #[arg(key, optional)]
        in_turn: bool,
        /// Leave out one of `on` for each region, in turn.
        #[arg(key, optional)]
        but_one: bool,
    },
    /// Gives every store a disk of this many GiB, holding only its replicas.
    Disks {
        size: u64,
    },
    /// How much of its disk each store uses.
    Used,
    /// Adds a store, or changes its reported state.
    Store {
        id: u64,
        #[arg(key)]
        label: Option<String>,
        #[arg(key)]
        disk: Option<u64>,
        #[arg(key, optional)]
        free: u64,
        #[arg(key, optional)]
        busy: bool,
        #[arg(key, optional)]
        stopping: bool,
        /// Its slow score.
        #[arg(key, optional)]
        slow: u64,
        #[arg(key, optional)]
        receiving: u32,
        #[arg(key, optional)]
        sending: u32,
        #[arg(key, optional)]
        regions: u32,
        #[arg(key)]
        address: Option<String>,
    },
    /// Stores fall silent, or come back. Leaders notice.
    Silence(Vec<u64>),
    Reconnect(Vec<u64>),
    /// Partitions stores from the scheduler, but not from leaders.
    Cut(Vec<u64>),
    /// The connection of a store closes. Leaders have not noticed yet.
    Kill {
        store: u64,
    },
    /// Stores stay responsive but reject snapshots, or accept them again.
    Refuse(Vec<u64>),
    Accept(Vec<u64>),
    /// Suspends the scheduler for a while.
    Pause {
        seconds: u64,
    },
    /// Sends a region heartbeat and prints the instruction, without executing it.
    Region {
        region: String,
        #[arg(key)]
        leader: Option<String>,
        #[arg(key)]
        pending: Option<String>,
        #[arg(key)]
        down: Option<String>,
        #[arg(key, optional)]
        down_seconds: u64,
        #[arg(key, optional)]
        size: u64,
        #[arg(key, optional)]
        written: u64,
    },
    /// Sets the size or load of these regions.
    Load {
        regions: String,
        #[arg(key)]
        size: Option<u64>,
        #[arg(key)]
        written: Option<u64>,
        #[arg(key)]
        read: Option<u64>,
    },
    /// Sets the [`Traffic`] of each of these regions.
    Traffic {
        regions: String,
        #[arg(key, optional)]
        written: u64,
        #[arg(key, optional)]
        keys_read: u64,
        #[arg(key)]
        one_key: Option<u64>,
    },
    /// Ticks once and prints the instructions, without executing them.
    Tick,
    /// Advances time and executes instructions. Prints the finished operators, or counts if there are many.
    Run {
        seconds: u64,
    },
    /// Advances time with only store heartbeats and ticks.
    Wait {
        seconds: u64,
    },
    Restart,
    /// Regions and leaders of each store.
    Counts,
    Show {
        region: u64,
    },
    Operators,
    /// The newest ended operators.
    Ended {
        count: usize,
    },
    Explain {
        region: u64,
    },
    /// The balancers' latest decisions.
    Why,
    AddOperator {
        region: u64,
        what: String,
    },
    Cancel {
        region: u64,
    },
    Balancer {
        what: String,
        name: String,
        #[arg(key)]
        store: Option<u64>,
        #[arg(key, optional)]
        seconds: u64,
    },
    Balancers,
    Set {
        name: String,
        value: String,
        /// Makes the change temporary; 0 ends it.
        #[arg(key)]
        seconds: Option<u64>,
    },
    Remove {
        store: u64,
        #[arg(key, optional)]
        destroyed: bool,
    },
    Restore {
        store: u64,
    },
    Leaving {
        store: u64,
    },
    ForgetTombstones,
    Label {
        store: u64,
        label: String,
    },
    Weight {
        store: u64,
        #[arg(key)]
        leader: f64,
        #[arg(key)]
        region: f64,
    },
    Limit {
        store: u64,
        #[arg(key)]
        add: Option<u32>,
        #[arg(key)]
        remove: Option<u32>,
    },
    Scatter {
        regions: String,
        #[arg(key, optional)]
        group: String,
    },
    SplitAt(Vec<String>),
    /// The zones of stores 1, 2 and so on.
    Zones(Vec<String>),
    /// Sets or deletes a placement rule: see [`parse_edit`].
    Rule {
        name: String,
        what: String,
    },
    /// Starts these stores, and has all regions measured.
    Measure(Vec<u64>),
    /// All stores report this value of `raftstore.raw-boundaries`.
    RawBoundaries(String),
    /// A store asks to be released from one corrupted replica, or from all.
    Corrupted {
        store: u64,
        #[arg(key)]
        region: Option<u64>,
    },
    /// All regions in the order of their keys.
    Regions,
}

impl goldenscript::Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome {
        match command {
            Command::Begin { stores, regions, on, size, in_turn, but_one } => {
                self.begin(*stores, *regions, on, *size, [*in_turn, *but_one])
            }
            Command::Disks { size } => {
                self.disk = Some(size << 30);
                self.send_store_heartbeats();
                Ok(String::new())
            }
            Command::Store { .. } => self.store(command),
            Command::Silence(_)
            | Command::Refuse(_)
            | Command::Accept(_)
            | Command::Cut(_)
            | Command::Kill { .. }
            | Command::Reconnect(_)
            | Command::Pause { .. } => self.disturb(command),
            Command::Region { .. } => self.region(command),
            Command::Load { regions, size, written, read } => {
                self.load(regions, *size, [*written, *read])
            }
            &Command::Traffic { ref regions, written, keys_read, one_key } => {
                for id in regions.split(' ') {
                    let id = RegionId::new(id.parse().expect("a number"));
                    self.traffic.insert(
                        id,
                        Traffic { written, keys_read, one_key, reported_until: self.tenths },
                    );
                }
                Ok(String::new())
            }
            Command::Tick => {
                let instructions = self.tick();
                Ok(instructions
                    .into_iter()
                    .map(|instruction| print_instruction(Some(instruction)) + "\n")
                    .collect())
            }
            Command::Run { seconds } => Ok(self.run_for(*seconds)),
            Command::Wait { seconds } => {
                for _ in 0..seconds * 10 {
                    self.pass(true);
                }
                Ok(String::new())
            }
            Command::Restart => {
                let changes = self.cluster.placement.take_region_changes();
                let storage = Storage::new(Arc::clone(&self.engine) as Arc<_>);
                storage.write(&changes, Durability::Synced)?;
                self.cluster = restore(&self.engine, self.now());
                Ok(String::new())
            }
            Command::RawBoundaries(value) => Ok(self.set_raw_boundaries(value)),
            Command::Measure(stores) => self.measure(stores),
            Command::Corrupted { store, region } => self.release(*store, *region),
            request => self.want(request),
        }
    }
}

impl World {
    /// Injects or heals a fault.
    fn disturb(&mut self, command: &Command) -> Outcome {
        match command {
            Command::Silence(stores) => {
                self.silent.extend(stores);
                self.miss(stores, true);
            }
            Command::Refuse(stores) => {
                self.refusing.extend(stores);
            }
            Command::Accept(stores) => {
                for id in stores.iter() {
                    self.refusing.remove(id);
                }
            }
            Command::Cut(stores) => {
                self.silent.extend(stores);
            }
            Command::Kill { store } => {
                self.silent.insert(*store);
                self.cluster.placement.adjust_stream_count(StoreId::new(*store), -1);
            }
            Command::Reconnect(stores) => {
                for id in stores.iter() {
                    self.silent.remove(id);
                }
                self.send_store_heartbeats();
                self.miss(stores, false);
            }
            Command::Pause { seconds } => {
                self.clock.advance_ms(seconds * 1_000);
                self.tenths += seconds * 10;
            }
            _ => unreachable!("the others disturb nothing"),
        }
        Ok(String::new())
    }

    pub(super) fn begin(
        &mut self,
        stores: u64,
        regions: u64,
        on: &str,
        size: u64,
        [in_turn, but_one]: [bool; 2],
    ) -> Outcome {
        let on: Vec<u64> = on.split(' ').map(|id| id.parse().expect("a number")).collect();
        let first = parse_region(&format!("r100 c1v1 [,) p1@s{}", on[0]));
        let store = new_store(on[0], None, None);
        let decision = self.cluster.bootstrap(Some(store), Some(first), self.now());
        self.take(decision)?;

        (1..=stores).try_for_each(|id| self.register(new_store(id, None, None)))?;
        let last = self.cluster.placement.allocate_ids(100 + regions * (on.len() as u64 + 1));
        self.take(last)?;
        self.send_store_heartbeats();

        for number in 0..regions {
            let key = |number: u64| match number {
                0 => String::new(),
                number if number == regions => String::new(),
                number => format!("{number:04}"),
            };
            let peer = |(place, store): (usize, &u64)| {
                format!("p{}@s{store}", 101 + regions + number * on.len() as u64 + place as u64)
            };
            let mut peers: Vec<String> = on.iter().enumerate().map(peer).collect();
            if but_one {
                peers.remove(number as usize % on.len());
            }
            let text = format!(
                "r{} c{}v2 [{},{}) {}",
                100 + number,
                on.len(),
                key(number),
                key(number + 1),
                peers.join(" ")
            );

            let region = parse_region(&text);
            let place = if in_turn { number as usize % region.peers.len() } else { 0 };
            let report = RegionHeartbeatRequest {
                leader: Some(region.peers[place]),
                term: 6,
                approximate_size: size.max(1) << 20,
                region: Some(region),
                ..RegionHeartbeatRequest::default()
            };

            let truth = Truth { report: report.clone(), empty: BTreeSet::new() };
            self.regions.insert(RegionId::new(100 + number), truth);
            let now = self.now();
            self.cluster
                .placement
                .region_heartbeat(report, now)
                .map_err(|error| error.to_string())?;
        }
        Ok(String::new())
    }

    fn store(&mut self, command: &Command) -> Outcome {
        let Command::Store { id, label, disk, free, address, .. } = command else {
            unreachable!("this is asked about stores only")
        };
        let Command::Store { busy, stopping, slow, receiving, sending, regions, .. } = command
        else {
            unreachable!("as above")
        };

        let mut store = new_store(*id, address.as_deref(), None);
        store.labels = label.iter().flat_map(|text| text.split(' ')).map(parse_label).collect();
        self.register(store)?;

        let stats = StoreStats {
            store_id: *id,
            is_busy: *busy,
            is_stopping: *stopping,
            slow_score: *slow,
            receiving_snap_count: *receiving,
            sending_snap_count: *sending,
            region_count: *regions,
            ..disk_stats(*disk, *free)
        };
        self.stats.insert(*id, stats);
        self.send_store_heartbeats();
        Ok(String::new())
    }

    fn region(&mut self, command: &Command) -> Outcome {
        let Command::Region { region, leader, pending, down, down_seconds, size, written } =
            command
        else {
            unreachable!("this is asked about regions only")
        };

        let region = parse_region(region);
        let id = region.region_id();
        let first = region.peers.first().copied();
        let stats =
            |peer: &String| PeerStats { peer: Some(parse_peer(peer)), down_seconds: *down_seconds };
        let report = RegionHeartbeatRequest {
            leader: leader.as_deref().map(parse_peer).or(first),
            term: self.regions.get(&id).map_or(6, |truth| truth.report.term),
            approximate_size: (*size).max(1) << 20,
            bytes_written: *written,
            pending_peers: pending.iter().map(|peer| parse_peer(peer)).collect(),
            down_peers: down.iter().map(stats).collect(),
            region: Some(region),
            ..RegionHeartbeatRequest::default()
        };

        self.regions.insert(id, Truth { report, empty: BTreeSet::new() });
        let instruction = self.report(id);
        Ok(instruction
            .map(|instruction| print_instruction(Some(instruction)) + "\n")
            .unwrap_or_default())
    }

    fn load(&mut self, regions: &str, size: Option<u64>, flow: [Option<u64>; 2]) -> Outcome {
        let [written, read] = flow;
        for id in regions.split(' ') {
            let id = RegionId::new(id.parse().expect("a number"));
            let truth = self.regions.get_mut(&id).expect("there is such a region");
            truth.report.approximate_size =
                size.map_or(truth.report.approximate_size, |size| size << 20);
            truth.report.bytes_written = written.unwrap_or(truth.report.bytes_written);
            truth.report.bytes_read = read.unwrap_or(truth.report.bytes_read);
            let report = truth.report.clone();
            let now = self.now();
            self.cluster
                .placement
                .region_heartbeat(report, now)
                .map_err(|error| error.to_string())?;
        }
        Ok(String::new())
    }

    /// Operators that end meanwhile, the oldest first; their names and counts if there are many.
    pub(super) fn run_for(&mut self, seconds: u64) -> String {
        let before = self.tenths;
        let since = self.now();
        for _ in 0..seconds * 10 {
            self.pass(false);
            if self.tenths.is_multiple_of(100) {
                self.all_report();
            }
        }
        assert_eq!(self.tenths - before, seconds * 10);
        let ended = self.cluster.placement.finished_operators().expect("bootstrapped");
        let ended: Vec<_> =
            ended.take_while(|finished| finished.finished_at.monotonic > since.monotonic).collect();
        if ended.len() <= 6 {
            let line = |finished: &&crate::schedule::operator::FinishedOperator| {
                format!("{}: {}\n", finished.operator, finished.status)
            };
            return ended.iter().rev().map(line).collect();
        }

        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for finished in ended {
            *counts
                .entry(format!("{}: {}", finished.operator.name, finished.status))
                .or_default() += 1;
        }
        counts.into_iter().map(|(name, count)| format!("{count} x {name}\n")).collect()
    }

    /// Manual requests; else [`World::look`].
    fn want(&mut self, command: &Command) -> Outcome {
        let now = self.now();
        let cluster = &mut self.cluster;
        match command {
            Command::AddOperator { region, what } => {
                let decision = cluster.placement.add_operator(
                    RegionId::new(*region),
                    &parse_admin_request(what),
                    now,
                );
                Ok(self.take(decision)? + "\n")
            }
            Command::Cancel { region } => {
                let done =
                    cluster.placement.cancel_operator(RegionId::new(*region), "by hand", now);
                done.map_err(|error| error.to_string())?;
                Ok(String::new())
            }
            Command::Balancer { what, name, store, seconds } => {
                let name = BalancerName::parse(name).map_err(|error| error.to_string())?;
                let store = store.map(StoreId::new);
                let decision = match &what[..] {
                    "on" => cluster.placement.add_balancer(name, store),
                    "off" => cluster.placement.remove_balancer(name, store),
                    _ => {
                        let done = cluster.placement.pause_balancer(
                            name,
                            Duration::from_secs(*seconds),
                            now,
                        );
                        done.map(|()| Decision { response: (), changes: vec![] })
                    }
                };
                self.take(decision)?;
                Ok(String::new())
            }
            Command::Set { name, value, seconds } => {
                let value =
                    serde_json::from_str(value).unwrap_or_else(|_| Value::String(value.clone()));
                let change: Map<_, _> = [(name.clone(), value)].into_iter().collect();
                if let Some(time) = seconds.map(Duration::from_secs) {
                    let done = cluster.placement.change_settings_temporarily(&change, time, now);
                    return done.map(|()| String::new()).map_err(|error| error.to_string().into());
                }
                let decision = cluster.placement.change_settings(&change);
                self.take(decision)?;
                Ok(String::new())
            }
            Command::Remove { store, destroyed } => {
                let decision =
                    cluster.placement.remove_store(StoreId::new(*store), *destroyed, now);
                Ok(self.take(decision)?.map(|warning| warning + "\n").unwrap_or_default())
            }
            Command::Restore { store } => {
                let decision = cluster.placement.cancel_store_removal(StoreId::new(*store));
                self.take(decision)?;
                Ok(String::new())
            }
            Command::ForgetTombstones => {
                let decision = cluster.placement.remove_tombstones();
                Ok(format!("{} forgotten\n", self.take(decision)?))
            }
            other => self.tune(other),
        }
    }

    fn tune(&mut self, command: &Command) -> Outcome {
        let now = self.now();
        let cluster = &mut self.cluster;
        let decision = match command {
            Command::Zones(zones) => return self.zones(zones),
            Command::Rule { name, what } => {
                cluster.placement.edit_rules(vec![parse_edit(name, what)])
            }
            Command::Label { store, label } => {
                cluster.placement.set_labels(StoreId::new(*store), &[parse_label(label)])
            }
            Command::Weight { store, leader, region } => {
                cluster.placement.set_weights(StoreId::new(*store), *leader, *region)
            }
            Command::Limit { store, add, remove } => {
                let (way, rate) = match (add, remove) {
                    (Some(rate), _) => (StoreLimitKind::Add, *rate),
                    (None, rate) => (StoreLimitKind::Remove, rate.expect("one of both")),
                };
                cluster.placement.set_limit(StoreId::new(*store), &[way], rate)
            }
            Command::Scatter { regions, group } => {
                let ids = regions.split(' ').map(|id| RegionId::new(id.parse().expect("a number")));
                let decision = cluster.placement.scatter(group, &ids.collect::<Vec<_>>(), now);
                let several = self.take(decision)?;
                return Ok(print_several(&several));
            }
            Command::SplitAt(keys) => {
                let keys: Vec<Bytes> = keys.iter().map(|key| key.clone().into()).collect();
                let decision = cluster.placement.split_at(&keys, now);
                let several = self.take(decision)?;
                return Ok(print_several(&several));
            }
            query => return self.query(query),
        };
        self.take(decision)?;
        Ok(String::new())
    }

    fn query(&self, command: &Command) -> Outcome {
        let now = self.now();
        let cluster = &self.cluster;
        let lines: Vec<String> = match command {
            Command::Counts => {
                let line = |record: &StoreRecord| {
                    let tally = cluster.placement.region_tree().store_totals(record.id());
                    let state = record.liveness(now, cluster.placement.store_timeouts());
                    let regions = tally.replicas.len();
                    let leaders = tally.leaders.len();
                    format!("{:?} {state}: {regions} regions, {leaders} leaders", record.id())
                };
                cluster.placement.stores().expect("bootstrapped").map(line).collect()
            }
            Command::Show { region } => {
                let record =
                    cluster.placement.region_tree().get(RegionId::new(*region)).expect("known");
                vec![print_region(record).trim_end().to_string()]
            }
            Command::Regions => {
                let all = cluster.placement.region_tree().scan(KeyBounds::ALL, usize::MAX);
                all.iter().map(|record| print_region(record).trim_end().to_string()).collect()
            }
            Command::Operators => cluster
                .placement
                .operators()
                .expect("bootstrapped")
                .map(ToString::to_string)
                .collect(),
            Command::Ended { count } => {
                let ended =
                    cluster.placement.finished_operators().expect("bootstrapped").take(*count);
                ended.map(|ended| format!("{}: {}", ended.operator, ended.status)).collect()
            }
            Command::Used => {
                let disk = self.disk.expect("the disks were described");
                let percent = |id: &u64| self.bytes_on(*id) as f64 * 100.0 / disk as f64;
                self.stats.keys().map(|id| format!("s{id} {:.1} %", percent(id))).collect()
            }
            Command::Explain { region } => cluster
                .placement
                .explain(RegionId::new(*region), now)
                .map_err(|error| error.to_string())?,
            Command::Why => explain_balancers(cluster, now),
            Command::Balancers => {
                let statuses = cluster.placement.balancers(now).expect("bootstrapped");
                let line = |status: crate::schedule::balance::BalancerStatus| {
                    let pause = status
                        .pause_remaining
                        .map(|pause| format!(", pauses for {} s", pause.as_secs()));
                    let name = status.spec.name.as_str();
                    let stores = status.spec.stores;
                    format!("{name} {stores:?}{}", pause.unwrap_or_default())
                };
                statuses.into_iter().map(line).collect()
            }
            Command::Leaving { store } => {
                let leaving = cluster.placement.drain_progress(StoreId::new(*store), now);
                let leaving = leaving.map_err(|error| error.to_string())?;
                vec![leaving.map_or("not leaving".to_string(), |leaving| leaving.to_string())]
            }
            _ => unreachable!("the other commands are not questions"),
        };
        Ok(lines.into_iter().map(|line| line + "\n").collect())
    }
}

fn parse_admin_request(text: &str) -> AdminRequest {
    let words: Vec<&str> = text.split(' ').collect();
    let store = |place: usize| StoreId::new(words[place].parse().expect("a number"));
    match words[0] {
        "transfer-leader" => AdminRequest::TransferLeader(store(1)),
        "transfer-peer" => AdminRequest::TransferPeer { from: store(1), to: store(2) },
        "transfer-region" => AdminRequest::TransferRegion {
            voters: (1..words.len()).map(store).collect(),
            leader: None,
        },
        "add-peer" => AdminRequest::AddPeer(store(1)),
        "add-learner" => AdminRequest::AddLearner(store(1)),
        "remove-peer" => AdminRequest::RemovePeer(store(1)),
        "split" => {
            let keys = words[1..].iter().map(|key| Bytes::copy_from_slice(key.as_bytes()));
            AdminRequest::Split { policy: CheckPolicy::Usekey, keys: keys.collect() }
        }
        other => panic!("unknown request {other}"),
    }
}

/// Explains the balancers' latest decisions, one sentence per line.
fn explain_balancers(cluster: &Cluster, now: Moment) -> Vec<String> {
    let mut lines = Vec::new();
    for status in cluster.placement.balancers(now).expect("bootstrapped") {
        let name = status.spec.name.as_str();
        let summary = match &status.report.summary[..] {
            "" => "has not decided anything yet",
            summary => summary,
        };
        lines.push(format!("{name}: {summary}"));
        for reason in &status.report.reasons {
            lines.push(format!("{name}: {reason}"));
        }
    }
    lines
}

fn print_several(several: &crate::cluster::placement::scatter::BatchOutcome) -> String {
    let failed = several.failed.iter().map(|(id, reason)| format!("{id}: {reason}\n"));
    format!("{}% {:?}\n{}", several.percentage(), several.succeeded, failed.collect::<String>())
}

fn scripts() -> Vec<std::path::PathBuf> {
    let mut scripts: Vec<_> = std::fs::read_dir("src/cluster/scripts/placement")
        .expect("the directory is part of the crate")
        .map(|entry| entry.expect("readable").path())
        .collect();
    scripts.sort();
    assert!(scripts.len() >= 20, "some scripts are gone: {scripts:?}");
    scripts
}

/// Lists the operators that are still running a day later, or started in its last hour. They point to endless retries,
/// or to two parts of the scheduler undoing each other's work.
fn unsettled_operators(world: &mut World) -> Vec<String> {
    if !world.cluster.is_bootstrapped() {
        return Vec::new();
    }
    // A day for each script takes a minute without optimisation, so `make verify` looks at the second hour instead.
    let is_quick = std::env::var_os("TIER").is_none_or(|tier| tier == "test");
    world.hours(if is_quick { 1 } else { 23 });
    let since = world.now();
    world.hours(1);
    let running =
        world.cluster.placement.operators().expect("bootstrapped").map(ToString::to_string);
    let ended = world.cluster.placement.finished_operators().expect("bootstrapped");
    let ended = ended.take_while(|finished| finished.finished_at.monotonic > since.monotonic);
    running
        .chain(ended.map(|finished| format!("{}: {}", finished.operator, finished.status)))
        .collect()
}

mod slow {
    use super::*;

    /// Each script produces its recorded output, and leaves a cluster that settles.
    #[test]
    #[ignore = "slow"]
    fn scripts_of_placement() {
        for script in scripts() {
            println!("{}", script.display());
            let mut world = World::new();
            goldenscript::run(&mut world, &script).expect("the script is as recorded");
            let found = unsettled_operators(&mut world);
            assert!(found.is_empty(), "{}: {found:#?}", script.display());
        }
    }
}
