//! Renders a demo as a terminal frame or a line of text. Pure: the same scene gives the same frame.
//!
//! ```text
//!   the demo's title and the caption of the current step
//!   stores    a line each: its state, and bars for its leaders and replicas
//!   regions   a line per store and a column per region, in key order
//!   scheduler what is being done and why, what the balancers say, what was done
//!   clients   writes, their rate, the longest wait
//! ```
//!
//! Regions that do not fit across the screen wrap into further bands. Those that still do not fit are counted in the
//! title.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Paragraph};
use skerry_scheduler::state::stores::Liveness;

use super::clients::ClientStats;
use super::cluster_view::{ClusterView, Operator, Region, ReplicaState, Store};

/// Width of the store name column.
const NAME_WIDTH: usize = 12;
/// Maximum columns per region.
const REGION_WIDTH_MAX: usize = 4;
/// Assigned to stores round-robin.
const COLOURS: [Color; 6] =
    [Color::Cyan, Color::Green, Color::Magenta, Color::Yellow, Color::Blue, Color::LightRed];
/// Bar heights, from empty to full.
const SPARKLINE_LEVELS: [&str; 9] = [" ", "▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];

/// One moment of a demo.
#[derive(Clone, Debug, Default, PartialEq)]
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

pub(super) fn draw(frame: &mut Frame, scene: &Scene) {
    let view = &scene.view;
    let area = frame.area();
    let inner = usize::from(area.width.saturating_sub(2));
    let stores = rows(view.stores.len().max(1));
    let clients = if scene.client_stats.is_some() { 3 } else { 0 };
    // Reserve four lines for the scheduler panel, however many regions there are.
    let taken = 3 + stores + 2 + clients + 6 + 1;
    let space = usize::from(area.height.saturating_sub(taken));
    let bands = RegionLayout::new(view, inner.saturating_sub(NAME_WIDTH), space);
    let [head, of_stores, of_regions, of_scheduler, of_clients, foot] = Layout::vertical([
        Constraint::Length(3),
        Constraint::Length(stores + 2),
        Constraint::Length(rows(bands.height()) + 2),
        Constraint::Min(3),
        Constraint::Length(clients),
        Constraint::Length(1),
    ])
    .areas(area);
    frame.render_widget(heading(scene), head);
    frame.render_widget(panel("stores".to_string(), store_lines(view, inner)), of_stores);
    frame.render_widget(panel(bands.title(), bands.lines(view)), of_regions);
    let lines = scheduler_lines(view, usize::from(of_scheduler.height.saturating_sub(2)));
    frame.render_widget(panel("scheduler: what and why".to_string(), lines), of_scheduler);
    if let Some(count) = &scene.client_stats {
        frame.render_widget(
            panel("clients".to_string(), vec![client_stats_line(count, inner)]),
            of_clients,
        );
    }
    frame.render_widget(legend(), foot);
}

fn rows(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX - 4)
}

fn panel(title: String, lines: Vec<Line<'static>>) -> Paragraph<'static> {
    let block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Style::new().fg(Color::DarkGray))
        .title(Span::styled(format!(" {title} "), Style::new().add_modifier(Modifier::BOLD)));
    Paragraph::new(lines).block(block)
}

fn heading(scene: &Scene) -> Paragraph<'static> {
    let clock = format!(" seed {} · {} ", scene.seed, format_elapsed(scene.elapsed));
    let block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Style::new().fg(Color::Cyan))
        .title(Span::styled(
            format!(" skerry demo {} ", scene.title),
            Style::new().fg(Color::Cyan).add_modifier(Modifier::BOLD),
        ))
        .title(Line::from(clock).right_aligned());
    let act = Style::new().add_modifier(Modifier::BOLD);
    Paragraph::new(Line::from(vec![Span::from("▶ "), Span::styled(scene.caption.clone(), act)]))
        .block(block)
}

fn legend() -> Line<'static> {
    let dim = Style::new().fg(Color::DarkGray);
    Line::styled(" █ leads  ▒ follows  ░ is catching up  × is lost      q ends", dim)
}

fn format_elapsed(passed: Duration) -> String {
    format!("{:02}:{:02}", passed.as_secs() / 60, passed.as_secs() % 60)
}

fn colour(view: &ClusterView, store: u64) -> Color {
    let place = view.stores.iter().position(|it| it.id == store).unwrap_or(0);
    COLOURS[place % COLOURS.len()]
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

fn store_lines(view: &ClusterView, width: usize) -> Vec<Line<'static>> {
    if view.stores.is_empty() {
        return vec![Line::from(" none yet")];
    }
    let most = |count: fn(&ClusterView, u64) -> usize| {
        view.stores.iter().map(|store| count(view, store.id)).max().unwrap_or(0).max(1)
    };
    let leaders_most = most(ClusterView::leader_count);
    let replicas_most = most(ClusterView::replica_count);
    // Leave room for the name, the state and two labelled counts.
    let bar_width = width.saturating_sub(NAME_WIDTH + 14 + 2 * 14) / 2;
    let line = |store: &Store| {
        let colour = colour(view, store.id);
        let leaders = view.leader_count(store.id);
        let replicas = view.replica_count(store.id);
        Line::from(vec![
            store_label(view, store.id),
            Span::styled("● ", state_style(store.state)),
            Span::styled(format!("{:<12}", store.state.to_string()), state_style(store.state)),
            Span::from(format!(" leads {leaders:>3} ")),
            Span::styled(bar(leaders, leaders_most, bar_width), Style::new().fg(colour)),
            Span::from(format!("  holds {replicas:>4} ")),
            Span::styled(bar(replicas, replicas_most, bar_width), Style::new().fg(colour)),
        ])
    };
    view.stores.iter().map(line).collect()
}

fn store_label(view: &ClusterView, store: u64) -> Span<'static> {
    let text = format!(" store {store}");
    Span::styled(format!("{text:<NAME_WIDTH$}"), Style::new().fg(colour(view, store)))
}

/// Draws a bar with a resolution of an eighth of a column.
fn bar(count: usize, most: usize, width: usize) -> String {
    const PARTS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let eighths = count * width * 8 / most.max(1);
    let text = "█".repeat(eighths / 8) + PARTS[eighths % 8];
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
    /// For `width` columns and `height` lines.
    fn new(view: &ClusterView, width: usize, height: usize) -> RegionLayout {
        let regions = view.regions.len();
        let stores = view.stores.len();
        let region_width = (width / regions.max(1)).clamp(1, REGION_WIDTH_MAX);
        let per_band = (width / region_width).max(1);
        // A band has one line per store, and a blank line before the next band.
        let fitting = ((height + 1) / (stores + 1)).max(1);
        let bands = regions.div_ceil(per_band).clamp(1, fitting);
        RegionLayout { regions, stores, region_width, per_band, bands }
    }

    fn height(&self) -> usize {
        (self.bands * (self.stores + 1)).saturating_sub(1).max(1)
    }

    fn title(&self) -> String {
        let shown = self.regions.min(self.per_band * self.bands);
        if shown == self.regions {
            format!("{} regions, in the order of their keys", self.regions)
        } else {
            format!("the first {shown} of {} regions, by their keys", self.regions)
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

    fn cell(&self, view: &ClusterView, region: &Region, store: u64) -> Span<'static> {
        let own = Style::new().fg(colour(view, store));
        let (symbol, style) = match region.replica(store).map(|replica| replica.state) {
            Some(ReplicaState::Leader) => ("█", own),
            Some(ReplicaState::Follower) => ("▒", own),
            Some(ReplicaState::CatchingUp) => ("░", Style::new().fg(Color::White)),
            Some(ReplicaState::Lost) => ("×", Style::new().fg(Color::Red)),
            None => ("·", Style::new().fg(Color::DarkGray)),
        };
        // Leave a gap between regions if there is space.
        let gap = usize::from(self.region_width > 1);
        let wide = match symbol {
            "·" => symbol.to_string() + &" ".repeat(self.region_width - 1 - gap),
            symbol => symbol.repeat(self.region_width - gap),
        };
        Span::styled(wide + &" ".repeat(gap), style)
    }
}

// ---- The scheduler ----------------------------------------------------------------------------------

/// Lists running operators (at most half of the lines), then balancer decisions, then finished operators.
fn scheduler_lines(view: &ClusterView, height: usize) -> Vec<Line<'static>> {
    let mut lines: Vec<Line> = Vec::new();
    let running = view.operators.len();
    let shown = running.min(height.div_ceil(2));
    for operator in view.operators.iter().take(shown) {
        lines.push(operator_line("▶", Color::Yellow, operator));
    }
    if running > shown {
        lines.push(Line::from(format!(" … and {} more", running - shown)));
    }
    let dim = Style::new().fg(Color::DarkGray);
    for balancer in view.balancers.iter().filter(|it| !it.summary.is_empty()) {
        let obstacle =
            balancer.blocked_reason.iter().map(|it| format!(" ({it})")).collect::<String>();
        let text = format!(" ○ {}: {}{obstacle}", balancer.name, balancer.summary);
        lines.push(Line::styled(text, dim));
    }
    for operator in &view.finished_operators {
        let is_done = operator.outcome.as_deref() == Some("done");
        let (mark, colour) = if is_done { ("✓", Color::Green) } else { ("✗", Color::Red) };
        lines.push(operator_line(mark, colour, operator));
    }
    lines.truncate(height);
    lines
}

fn operator_line(mark: &'static str, colour: Color, operator: &Operator) -> Line<'static> {
    let all = operator.steps.len();
    let now = match (&operator.outcome, operator.steps.get(operator.completed_steps)) {
        (Some(ending), _) => ending.clone(),
        (None, step) => format!(
            "{} ({} of {all} steps done)",
            step.map_or("ending", String::as_str),
            operator.completed_steps
        ),
    };
    Line::from(vec![
        Span::styled(format!(" {mark} "), Style::new().fg(colour)),
        Span::styled(
            format!("{} of region {}", operator.name, operator.region),
            Style::new().add_modifier(Modifier::BOLD),
        ),
        Span::from(format!(", because {}: {now}", operator.reason)),
    ])
}

// ---- Clients ----------------------------------------------------------------------------------------

fn client_stats_line(count: &ClientStats, width: usize) -> Line<'static> {
    let rate = count.rates.last().copied().unwrap_or(0);
    let mut text = format!(
        " {} writes acknowledged, {rate}/s, longest wait {} ms",
        count.acknowledged,
        count.latency_max.as_millis()
    );
    if count.events > 0 {
        text += &format!(", {} events", count.events);
    }
    if count.failed > 0 {
        text += &format!(", {} given up", count.failed);
    }
    if let Some(check) = count.verification {
        text += &format!(", {} keys read back, lost: {}", check.keys, check.lost);
    }
    text += "  ";
    let space = width.saturating_sub(text.chars().count() + 1);
    let from = count.rates.len().saturating_sub(space);
    Line::from(vec![
        Span::from(text),
        Span::styled(sparkline(&count.rates[from..]), Style::new().fg(Color::Cyan)),
    ])
}

/// Draws the rates as a sparkline.
fn sparkline(rates: &[u64]) -> String {
    let most = rates.iter().max().copied().unwrap_or(0).max(1);
    let level = |rate: &u64| SPARKLINE_LEVELS[usize::try_from(rate * 8 / most).unwrap_or(8)];
    rates.iter().map(level).collect()
}

// ---- As text ----------------------------------------------------------------------------------------

/// Renders the scene as one line, for plain output.
pub(super) fn status_line(scene: &Scene) -> String {
    let view = &scene.view;
    let store = |store: &Store| {
        let state = match store.state {
            Liveness::Up => String::new(),
            state => format!(" {}", state.to_string().to_lowercase()),
        };
        let leaders = view.leader_count(store.id);
        let replicas = view.replica_count(store.id);
        format!("store {}{state} {leaders}/{replicas}", store.id)
    };
    let stores: Vec<String> = view.stores.iter().map(store).collect();
    let mut text = format!(
        "{:>5.1} s  {} {}, leaders/replicas: {}",
        scene.elapsed.as_secs_f64(),
        view.regions.len(),
        if view.regions.len() == 1 { "region" } else { "regions" },
        stores.join(", ")
    );
    let first = view.operators.first();
    if let Some(first) = first {
        let count = view.operators.len();
        let name = &first.name;
        let why = &first.reason;
        text += &format!("; {count} under way: {name} of region {}, because {why}", first.region);
    }
    if let Some(count) = &scene.client_stats {
        let rate = count.rates.last().copied().unwrap_or(0);
        text += &format!("; {} writes, {rate}/s", count.acknowledged);
    }
    text
}

#[cfg(test)]
mod tests {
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
                    let title = title.clone();
                    let caption = caption.clone();
                    self.scene = Scene { title, caption, elapsed, seed: 7, ..Scene::default() };
                }
                Command::Store { id, state } => {
                    let id = *id;
                    let state = state.clone();
                    let state = serde_json::from_value(serde_json::Value::String(state))?;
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
                    let name = name.clone();
                    let reason = reason.clone();
                    let steps = steps.clone();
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
                    let name = name.clone();
                    let summary = summary.clone();
                    let blocked_reason = blocked_reason.clone();
                    view.balancers.push(Balancer { name, summary, blocked_reason });
                }
                Command::Clients { acknowledged, longest: latency_max, rates } => {
                    let latency_max = Duration::from_millis(*latency_max);
                    let acknowledged = *acknowledged;
                    let rates = rates.clone();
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
}
