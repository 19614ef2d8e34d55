//! Renders a demo as a terminal frame or a line of text. Pure: the same scene gives the same frame.
//!
//! ```text
//!   the demo's title and the caption of the current step
//!   stores    a line each: its state, and bars for its leaders and replicas
//!   regions   a line per store and a column per region, in key order
//!   scheduler running operators and their reasons, balancer decisions, finished operators
//!   clients   writes, their rate, the longest wait
//! ```
//!
//! Regions that do not fit across the screen wrap into further bands. Those that still do not fit are counted in the
//! title.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Paragraph};
use skerry_scheduler::api::responses::{OperatorInfo, RegionInfo, StoreMetadata};
use skerry_scheduler::state::stores::Liveness;

use super::clients::ClientStats;
use super::cluster_view::{ClusterView, ReplicaState, replica_on};

/// The lines or columns that a panel's border takes, on both sides together.
const BORDER: u16 = 2;
/// The height of a panel with one line of content.
const ONE_LINE_PANEL: u16 = 1 + BORDER;
/// The lines reserved for the scheduler panel, however many regions there are.
const SCHEDULER_HEIGHT: u16 = 4;
const LEGEND_HEIGHT: u16 = 1;
/// Width reserved for a store's state, and for each of its labelled counts.
const FIELD_WIDTH: usize = 14;
/// Width of the store name column.
const NAME_WIDTH: usize = 12;
/// Maximum columns per region.
const REGION_WIDTH_MAX: usize = 4;
/// The colours that are assigned to stores, round-robin.
const COLOURS: [Color; 6] =
    [Color::Cyan, Color::Green, Color::Magenta, Color::Yellow, Color::Blue, Color::LightRed];
/// Bar heights, from empty to full.
const SPARKLINE_LEVELS: [&str; 9] = [" ", "▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];

/// One moment of a demo.
#[derive(Default)]
pub(super) struct Scene {
    pub(super) title: String,
    pub(super) seed: u64,
    /// Time since the demo began.
    pub(super) elapsed: Duration,
    /// The caption of the current step.
    pub(super) caption: String,
    pub(super) view: ClusterView,
    /// `None` until clients start.
    pub(super) client_stats: Option<ClientStats>,
}

/// Draws the whole scene into `frame`.
pub(super) fn draw(frame: &mut Frame, scene: &Scene) {
    let view = &scene.view;
    let area = frame.area();
    let inner_width = usize::from(area.width.saturating_sub(BORDER));
    let stores_height = to_height(view.stores.len().max(1)) + BORDER;
    let clients_height = if scene.client_stats.is_some() { ONE_LINE_PANEL } else { 0 };

    // The regions get the lines that remain after the other panels and their own border.
    let reserved_height =
        ONE_LINE_PANEL + stores_height + BORDER + SCHEDULER_HEIGHT + clients_height + LEGEND_HEIGHT;
    let free_height = usize::from(area.height.saturating_sub(reserved_height));
    let region_layout =
        RegionLayout::new(view, inner_width.saturating_sub(NAME_WIDTH), free_height);

    let [heading_area, stores_area, regions_area, scheduler_area, clients_area, legend_area] =
        Layout::vertical([
            Constraint::Length(ONE_LINE_PANEL),
            Constraint::Length(stores_height),
            Constraint::Length(to_height(region_layout.height()) + BORDER),
            Constraint::Min(ONE_LINE_PANEL),
            Constraint::Length(clients_height),
            Constraint::Length(LEGEND_HEIGHT),
        ])
        .areas(area);

    frame.render_widget(heading(scene), heading_area);
    frame.render_widget(panel("stores", store_lines(view, inner_width)), stores_area);
    frame.render_widget(panel(&region_layout.title(), region_layout.lines(view)), regions_area);
    let lines = scheduler_lines(view, usize::from(scheduler_area.height.saturating_sub(BORDER)));
    frame.render_widget(panel("scheduler: what and why", lines), scheduler_area);
    if let Some(stats) = &scene.client_stats {
        frame.render_widget(
            panel("clients", vec![client_stats_line(stats, inner_width)]),
            clients_area,
        );
    }
    frame.render_widget(legend(), legend_area);
}

/// Converts a line count to a height. An oversized count becomes a height to which borders can still be added.
fn to_height(lines: usize) -> u16 {
    u16::try_from(lines).unwrap_or(u16::MAX - 2 * BORDER)
}

fn panel(title: &str, lines: Vec<Line<'static>>) -> Paragraph<'static> {
    let block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Style::new().fg(Color::DarkGray))
        .title(format!(" {title} ").bold());
    Paragraph::new(lines).block(block)
}

/// Returns the top panel, with the demo's title, seed, elapsed time and caption.
fn heading(scene: &Scene) -> Paragraph<'static> {
    let seed_and_time = format!(" seed {} · {} ", scene.seed, format_elapsed(scene.elapsed));
    let block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Style::new().fg(Color::Cyan))
        .title(format!(" skerry demo {} ", scene.title).cyan().bold())
        .title(Line::from(seed_and_time).right_aligned());

    Paragraph::new(Line::from(vec![Span::from("▶ "), scene.caption.clone().bold()])).block(block)
}

fn legend() -> Line<'static> {
    let dim = Style::new().fg(Color::DarkGray);
    Line::styled(" █ leads  ▒ follows  ░ is catching up  × is lost      q ends", dim)
}

fn format_elapsed(elapsed: Duration) -> String {
    format!("{:02}:{:02}", elapsed.as_secs() / 60, elapsed.as_secs() % 60)
}

/// Returns the colour that identifies `store` in all panels.
fn colour(view: &ClusterView, store: u64) -> Color {
    let index = view.stores.iter().position(|candidate| candidate.id == store).unwrap_or(0);
    COLOURS[index % COLOURS.len()]
}

fn state_style(state: Liveness) -> Style {
    Style::new().fg(match state {
        Liveness::Up => Color::Green,
        Liveness::Disconnected | Liveness::Offline => Color::Yellow,
        Liveness::Down => Color::Red,
        _ => Color::DarkGray,
    })
}

// ---- Stores -----------------------------------------------------------------------------------------

/// Returns one line per store. The bars are scaled to the store with the highest count.
fn store_lines(view: &ClusterView, width: usize) -> Vec<Line<'static>> {
    if view.stores.is_empty() {
        return vec![Line::from(" none yet")];
    }

    let highest = |count: fn(&ClusterView, u64) -> usize| {
        view.stores.iter().map(|store| count(view, store.id)).max().unwrap_or(0).max(1)
    };
    let leaders_max = highest(ClusterView::leader_count);
    let replicas_max = highest(ClusterView::replica_count);
    // Leave room for the name, the state and two labelled counts.
    let bar_width = width.saturating_sub(NAME_WIDTH + 3 * FIELD_WIDTH) / 2;

    let store_line = |store: &StoreMetadata| {
        let colour = colour(view, store.id);
        let leaders = view.leader_count(store.id);
        let replicas = view.replica_count(store.id);
        Line::from(vec![
            store_label(view, store.id),
            Span::styled("● ", state_style(store.state_name)),
            Span::styled(
                format!("{:<12}", store.state_name.to_string()),
                state_style(store.state_name),
            ),
            Span::from(format!(" leads {leaders:>3} ")),
            bar(leaders, leaders_max, bar_width).fg(colour),
            Span::from(format!("  holds {replicas:>4} ")),
            bar(replicas, replicas_max, bar_width).fg(colour),
        ])
    };
    view.stores.iter().map(store_line).collect()
}

fn store_label(view: &ClusterView, store: u64) -> Span<'static> {
    let text = format!(" store {store}");
    format!("{text:<NAME_WIDTH$}").fg(colour(view, store))
}

/// Draws a bar that fills `width` when `count` is `count_max`, with a resolution of an eighth of a column.
fn bar(count: usize, count_max: usize, width: usize) -> String {
    const PARTIAL_BLOCKS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let eighths = count * width * 8 / count_max.max(1);
    let text = "█".repeat(eighths / 8) + PARTIAL_BLOCKS[eighths % 8];
    format!("{text:<width$}")
}

// ---- Regions ----------------------------------------------------------------------------------------

/// The layout of the region panel: bands of `per_band` regions, each with one line per store.
struct RegionLayout {
    regions: usize,
    stores: usize,
    region_width: usize,
    per_band: usize,
    bands: usize,
}

impl RegionLayout {
    /// Fits as many regions as possible into `width` columns and `height` lines.
    fn new(view: &ClusterView, width: usize, height: usize) -> RegionLayout {
        let regions = view.regions.len();
        let stores = view.stores.len();
        let region_width = (width / regions.max(1)).clamp(1, REGION_WIDTH_MAX);
        let per_band = (width / region_width).max(1);

        // A band has one line per store, and a blank line before the next band.
        let bands_max = ((height + 1) / (stores + 1)).max(1);
        let bands = regions.div_ceil(per_band).clamp(1, bands_max);
        RegionLayout { regions, stores, region_width, per_band, bands }
    }

    fn height(&self) -> usize {
        (self.bands * (self.stores + 1)).saturating_sub(1).max(1)
    }

    fn title(&self) -> String {
        let visible = self.regions.min(self.per_band * self.bands);
        if visible == self.regions {
            format!("{} regions, in the order of their keys", self.regions)
        } else {
            format!("the first {visible} of {} regions, by their keys", self.regions)
        }
    }

    fn lines(&self, view: &ClusterView) -> Vec<Line<'static>> {
        if view.regions.is_empty() {
            return vec![Line::from(" none yet")];
        }

        let mut lines = Vec::new();
        for band in view.regions.chunks(self.per_band).take(self.bands) {
            if !lines.is_empty() {
                lines.push(Line::default());
            }
            for store in &view.stores {
                let cells = band.iter().map(|region| self.cell(view, region, store.id));
                let spans = std::iter::once(store_label(view, store.id)).chain(cells);
                lines.push(Line::from(spans.collect::<Vec<_>>()));
            }
        }
        lines
    }

    /// Draws the state of the region's replica on `store`, or a dot if there is none.
    fn cell(&self, view: &ClusterView, region: &RegionInfo, store: u64) -> Span<'static> {
        let state = replica_on(region, store).map(|peer| view.replica_state(region, peer));
        let store_style = Style::new().fg(colour(view, store));
        let (symbol, style) = match state {
            Some(ReplicaState::Leader) => ("█", store_style),
            Some(ReplicaState::Follower) => ("▒", store_style),
            Some(ReplicaState::CatchingUp) => ("░", Style::new().fg(Color::White)),
            Some(ReplicaState::Lost) => ("×", Style::new().fg(Color::Red)),
            None => ("·", Style::new().fg(Color::DarkGray)),
        };

        // Leave a gap between regions if there is space.
        let gap = usize::from(self.region_width > 1);
        let text = match symbol {
            "·" => symbol.to_string() + &" ".repeat(self.region_width - 1 - gap),
            symbol => symbol.repeat(self.region_width - gap),
        };
        Span::styled(text + &" ".repeat(gap), style)
    }
}

// ---- The scheduler ----------------------------------------------------------------------------------

/// Lists running operators (at most half of the lines), then balancer decisions, then finished operators.
fn scheduler_lines(view: &ClusterView, height: usize) -> Vec<Line<'static>> {
    let mut lines: Vec<Line> = Vec::new();
    let running = view.operators.len();
    let visible = running.min(height.div_ceil(2));
    for operator in view.operators.iter().take(visible) {
        let step = operator.steps.get(operator.done).map_or("ending", String::as_str);
        let progress = format!("{step} ({} of {} steps done)", operator.done, operator.steps.len());
        lines.push(operator_line("▶", Color::Yellow, operator, &progress));
    }
    if running > visible {
        lines.push(Line::from(format!(" … and {} more", running - visible)));
    }

    let dim = Style::new().fg(Color::DarkGray);
    for balancer in view.balancers.iter().filter(|balancer| !balancer.summary.is_empty()) {
        let blocked_reason = match balancer.reasons.first() {
            Some(reason) => format!(" ({reason})"),
            None => String::new(),
        };
        let name = balancer.name.trim_end_matches("-scheduler");
        let text = format!(" ○ {name}: {}{blocked_reason}", balancer.summary);
        lines.push(Line::styled(text, dim));
    }

    for finished in &view.finished_operators {
        let is_done = finished.ending == "done";
        let (mark, colour) = if is_done { ("✓", Color::Green) } else { ("✗", Color::Red) };
        lines.push(operator_line(mark, colour, &finished.operator, &finished.ending));
    }

    lines.truncate(height);
    lines
}

fn operator_line(
    mark: &str,
    colour: Color,
    operator: &OperatorInfo,
    progress: &str,
) -> Line<'static> {
    Line::from(vec![
        format!(" {mark} ").fg(colour),
        format!("{} of region {}", operator.desc, operator.region_id).bold(),
        Span::from(format!(", because {}: {progress}", operator.why)),
    ])
}

// ---- Clients ----------------------------------------------------------------------------------------

/// Returns the clients' statistics, followed by as much of their recent throughput as fits into `width`.
fn client_stats_line(stats: &ClientStats, width: usize) -> Line<'static> {
    let rate = stats.rates.last().copied().unwrap_or(0);
    let mut text = format!(
        " {} writes acknowledged, {rate}/s, longest wait {} ms",
        stats.acknowledged,
        stats.latency_max.as_millis()
    );
    if stats.events > 0 {
        text += &format!(", {} events", stats.events);
    }
    if stats.failed > 0 {
        text += &format!(", {} given up", stats.failed);
    }
    if let Some(verification) = stats.verification {
        text += &format!(", {} keys read back, lost: {}", verification.keys, verification.lost);
    }
    text += "  ";

    let sparkline_width = width.saturating_sub(text.chars().count() + 1);
    let first_sample = stats.rates.len().saturating_sub(sparkline_width);
    Line::from(vec![Span::from(text), sparkline(&stats.rates[first_sample..]).cyan()])
}

/// Draws the rates as a sparkline.
fn sparkline(rates: &[u64]) -> String {
    let rate_max = rates.iter().max().copied().unwrap_or(0).max(1);
    let level = |rate: &u64| SPARKLINE_LEVELS[usize::try_from(rate * 8 / rate_max).unwrap_or(8)];
    rates.iter().map(level).collect()
}

// ---- As text ----------------------------------------------------------------------------------------

/// Renders the scene as one line, for plain output.
pub(super) fn status_line(scene: &Scene) -> String {
    let view = &scene.view;
    let describe_store = |store: &StoreMetadata| {
        let state = match store.state_name {
            Liveness::Up => String::new(),
            state => format!(" {}", state.to_string().to_lowercase()),
        };
        let leaders = view.leader_count(store.id);
        let replicas = view.replica_count(store.id);
        format!("store {}{state} {leaders}/{replicas}", store.id)
    };
    let stores: Vec<String> = view.stores.iter().map(describe_store).collect();
    let mut text = format!(
        "{:>5.1} s  {} {}, leaders/replicas: {}",
        scene.elapsed.as_secs_f64(),
        view.regions.len(),
        if view.regions.len() == 1 { "region" } else { "regions" },
        stores.join(", ")
    );

    if let Some(OperatorInfo { desc, region_id, why, .. }) = view.operators.first() {
        let count = view.operators.len();
        text += &format!("; {count} under way: {desc} of region {region_id}, because {why}");
    }
    if let Some(stats) = &scene.client_stats {
        let rate = stats.rates.last().copied().unwrap_or(0);
        text += &format!("; {} writes, {rate}/s", stats.acknowledged);
    }
    text
}

#[cfg(test)]
mod tests {
    //! Golden tests of frames: a script builds a scene and draws it at a given terminal size.

    use std::error::Error;

    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use skerry_scheduler::api::responses::{
        BalancerDiagnosis, DownPeerInfo, FinishedOperatorInfo, PeerInfo,
    };

    use super::super::clients::Verification;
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
    struct ScriptRunner {
        scene: Scene,
    }

    impl ScriptRunner {
        fn region(&mut self, id: u64, stores: &[String]) {
            let mut region = RegionInfo { id, ..RegionInfo::default() };
            for text in stores {
                let id = text.trim_end_matches(['L', 'F', 'X']).parse().expect("the id of a store");
                let peer = || PeerInfo {
                    id,
                    store_id: id,
                    role_name: "Voter".into(),
                    ..PeerInfo::default()
                };
                match text.chars().last() {
                    Some('L') => region.leader = Some(peer()),
                    Some('F') => region.pending_peers.push(peer()),
                    Some('X') => {
                        region.down_peers.push(DownPeerInfo { peer: peer(), down_seconds: 0 })
                    }
                    _ => {}
                }
                region.peers.push(peer());
            }
            self.scene.view.regions.push(region);
        }

        fn add_regions(&mut self, count: u64, stores: u64) {
            for id in 0..count {
                let store = |offset: u64| 1 + (id + offset) % stores;
                let replicas =
                    [format!("{}L", store(0)), store(1).to_string(), store(2).to_string()];
                self.region(id, &replicas);
            }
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

    impl goldenscript::Runner for ScriptRunner {
        type Command = Command;

        fn run(
            &mut self,
            command: &Command,
            _: &goldenscript::Context,
        ) -> Result<String, Box<dyn Error>> {
            let view = &mut self.scene.view;
            match command {
                Command::Scene { title, seconds, act: caption } => {
                    self.scene = Scene {
                        title: title.clone(),
                        caption: caption.clone(),
                        elapsed: Duration::from_secs(*seconds),
                        seed: 7,
                        ..Scene::default()
                    };
                }
                Command::Store { id, state } => {
                    let state_name =
                        serde_json::from_value(serde_json::Value::String(state.clone()))?;
                    view.stores.push(StoreMetadata {
                        id: *id,
                        state_name,
                        ..StoreMetadata::default()
                    });
                }
                Command::Region { id, stores } => self.region(*id, stores),
                Command::Regions { count, stores } => self.add_regions(*count, *stores),
                Command::Operator { region, name, why, done, ending, steps } => {
                    let operator = OperatorInfo {
                        region_id: *region,
                        desc: name.clone(),
                        why: why.clone(),
                        steps: steps.clone(),
                        done: *done,
                        ..OperatorInfo::default()
                    };
                    match ending.clone() {
                        Some(ending) => {
                            let finished = FinishedOperatorInfo { operator, ending, ended_ms: 0 };
                            view.finished_operators.push(finished);
                        }
                        None => view.operators.push(operator),
                    }
                }
                Command::Balancer { name, summary, obstacle } => {
                    view.balancers.push(BalancerDiagnosis {
                        name: name.clone(),
                        summary: summary.clone(),
                        reasons: obstacle.iter().cloned().collect(),
                        ..BalancerDiagnosis::default()
                    });
                }
                Command::Clients { acknowledged, longest, rates } => {
                    self.scene.client_stats = Some(ClientStats {
                        acknowledged: *acknowledged,
                        latency_max: Duration::from_millis(*longest),
                        rates: rates.clone(),
                        ..ClientStats::default()
                    });
                }
                Command::Read { keys, lost } => {
                    let stats = self.scene.client_stats.as_mut().ok_or("there are no clients")?;
                    stats.verification = Some(Verification { keys: *keys, lost: *lost });
                }
                Command::Draw { width, height } => return Ok(self.draw(*width, *height)),
                Command::Line => return Ok(status_line(&self.scene) + "\n"),
            }
            Ok(String::new())
        }
    }

    #[test]
    fn frames_match_the_golden_scripts() -> std::io::Result<()> {
        for script in ["balance", "failover", "split", "sizes"] {
            goldenscript::run(&mut ScriptRunner::default(), format!("src/demo/scripts/{script}"))?;
        }
        Ok(())
    }
}
