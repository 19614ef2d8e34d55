//! Golden tests of frames: a script builds a scene and draws it at a given terminal size.

use std::error::Error;

use ratatui::Terminal;
use ratatui::backend::TestBackend;

use super::super::clients::Verification;
use super::super::cluster_view::{Balancer, Replica};
use super::*;

#[derive(goldenscript::Command)]
enum Command {
    /// Starts a new scene.
    Scene {
        title: String,
        seconds: u64,
        act: String,
    },
    Store {
        id: u64,
        state: String,
    },
    /// A region with replicas on these stores: `1L` leads, `2F` is catching up, `3X` is lost.
    Region {
        id: u64,
        #[arg(many)]
        stores: Vec<String>,
    },
    /// `count` regions with three replicas each, placed round-robin on `stores` stores.
    Regions {
        count: u64,
        stores: u64,
    },
    /// A running or finished operator.
    Operator {
        region: u64,
        name: String,
        why: String,
        done: usize,
        #[arg(key)]
        ending: Option<String>,
        #[arg(many)]
        steps: Vec<String>,
    },
    Balancer {
        name: String,
        summary: String,
        #[arg(key)]
        obstacle: Option<String>,
    },
    /// Client statistics.
    Clients {
        acknowledged: u64,
        longest: u64,
        #[arg(many)]
        rates: Vec<u64>,
    },
    /// The result of reading all keys back.
    Read {
        keys: usize,
        lost: usize,
    },
    /// Renders a frame.
    Draw {
        width: u16,
        height: u16,
    },
    /// Renders a line of text.
    Line,
}

#[derive(Default)]
struct Stand {
    scene: Scene,
}

impl Stand {
    fn region(&mut self, id: u64, stores: &[String]) {
        let mut leader = None;
        let replica = |text: &String| {
            let (store, state) = match text.split_at(text.len() - 1) {
                (store, "L") => (store, ReplicaState::Leader),
                (store, "F") => (store, ReplicaState::CatchingUp),
                (store, "X") => (store, ReplicaState::Lost),
                _ => (&text[..], ReplicaState::Follower),
            };
            let store = store.parse().expect("the id of a store");
            leader = leader.or((state == ReplicaState::Leader).then_some(store));
            Replica { store, state }
        };
        let replicas = stores.iter().map(replica).collect();
        self.scene.view.regions.push(Region { id, leader, replicas, ..Region::default() });
    }

    fn draw(&self, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("in memory");
        terminal.draw(|frame| draw(frame, &self.scene)).expect("in memory");
        let buffer = terminal.backend().buffer();
        let row = |y| {
            let cells = (0..width).map(|x| buffer[(x, y)].symbol());
            cells.collect::<String>().trim_end().to_string() + "\n"
        };
        (0..height).map(row).collect()
    }
}

impl goldenscript::Runner for Stand {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let view = &mut self.scene.view;
        match command {
            Command::Scene { title, seconds, act: caption } => {
                let elapsed = Duration::from_secs(*seconds);
                let (title, caption) = (title.clone(), caption.clone());
                self.scene = Scene { title, caption, elapsed, seed: 7, ..Scene::default() };
            }
            Command::Store { id, state } => {
                let (id, state) = (*id, state.clone());
                view.stores.push(Store { id, state, ..Store::default() });
            }
            Command::Region { id, stores } => self.region(*id, stores),
            Command::Regions { count, stores } => {
                for id in 0..*count {
                    let store = |place: u64| 1 + (id + place) % stores;
                    let held =
                        [format!("{}L", store(0)), store(1).to_string(), store(2).to_string()];
                    self.region(id, &held);
                }
            }
            Command::Operator { region, name, why: reason, done, ending: outcome, steps } => {
                let outcome = outcome.clone();
                let list = if outcome.is_some() {
                    &mut view.finished_operators
                } else {
                    &mut view.operators
                };
                let (name, reason, steps) = (name.clone(), reason.clone(), steps.clone());
                list.push(Operator {
                    region: *region,
                    name,
                    reason,
                    steps,
                    completed_steps: *done,
                    outcome,
                });
            }
            Command::Balancer { name, summary, obstacle: blocked_reason } => {
                let (name, summary, blocked_reason) =
                    (name.clone(), summary.clone(), blocked_reason.clone());
                view.balancers.push(Balancer { name, summary, blocked_reason });
            }
            Command::Clients { acknowledged, longest: latency_max, rates } => {
                let latency_max = Duration::from_millis(*latency_max);
                let (acknowledged, rates) = (*acknowledged, rates.clone());
                self.scene.client_stats = Some(ClientStats {
                    acknowledged,
                    latency_max,
                    rates,
                    ..ClientStats::default()
                });
            }
            Command::Read { keys, lost } => {
                let count = self.scene.client_stats.as_mut().ok_or("there are no clients")?;
                count.verification = Some(Verification { keys: *keys, lost: *lost });
            }
            Command::Draw { width, height } => return Ok(self.draw(*width, *height)),
            Command::Line => return Ok(status_line(&self.scene) + "\n"),
        }
        Ok(String::new())
    }
}

#[test]
fn scripts() -> std::io::Result<()> {
    for script in ["balance", "failover", "split", "sizes"] {
        goldenscript::run(&mut Stand::default(), format!("src/demo/scripts/{script}"))?;
    }
    Ok(())
}
