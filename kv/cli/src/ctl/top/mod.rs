//! `skerry ctl top`: a terminal version of the web UI, drawn from the same JSON. Without a terminal it prints one
//! report and exits.
//!
//! **Invariant.** The terminal is restored however the command ends, and keys work while the scheduler hangs.
//! Checked by `top_follows_the_cluster_in_a_terminal_and_restores_it`.

use std::io::{IsTerminal, stdout};
use std::time::Duration;

use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Paragraph, Wrap};
use serde_json::json;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::web_ui::responses::{ActivityResponse, Overview};
use tokio::time::{sleep, timeout};

use super::globals::Globals;
use super::output::CommandOutput;
use crate::demo::screen::{is_quit_key, terminal_error};
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson};
use crate::process::StopSignals;

mod report;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last state stays on the screen while the scheduler does not respond.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the keyboard and the size of the terminal are checked.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Print one report and exit, as when the output is not a terminal
    #[arg(long)]
    plain: bool,
    /// Show hot and slow keys, which may be sensitive
    #[arg(long)]
    show_keys: bool,
}

pub(super) async fn run(arguments: Arguments, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    let (overview, activity) = fetch(http, &arguments).await?;
    let report = report::report(&overview.decoded, &activity.decoded);
    let json = json!({ "overview": overview, "activity": activity });
    if arguments.plain || globals.is_json || !stdout().is_terminal() {
        return Ok(CommandOutput { text: format!("{report}\n"), json });
    }

    let mut signals = StopSignals::install()?;
    let mut screen =
        Screen { terminal: ratatui::try_init().map_err(terminal_error)?, report, scroll: 0 };
    screen.draw()?;

    loop {
        let refresh = async {
            sleep(REFRESH_INTERVAL).await;
            match timeout(FETCH_TIMEOUT, fetch(http, &arguments)).await {
                Ok(result) => result,
                Err(_) => Err(Error("the scheduler is not responding".to_string())),
            }
        };

        // Input and signals are handled during the refresh, so that they work even if the scheduler hangs.
        screen.report = tokio::select! {
            result = refresh => match result {
                Ok((overview, activity)) => report::report(&overview.decoded, &activity.decoded),
                Err(error) => format!("No contact with the cluster: {error}").red().bold().into(),
            },
            quit = screen.handle_input() => break quit?,
            () = signals.next() => break,
        };
        screen.draw()?;
    }
    Ok(CommandOutput { text: String::new(), json })
}

async fn fetch(
    http: &HttpClient,
    arguments: &Arguments,
) -> Result<(WithJson<Overview>, WithJson<ActivityResponse>)> {
    let query = if arguments.show_keys { "?keys=show" } else { "" };
    let activity_path = format!("{}{query}", paths::WEB_UI_ACTIVITY);
    Ok(tokio::try_join!(
        http.get_unprefixed(paths::WEB_UI_OVERVIEW),
        http.get_unprefixed(&activity_path)
    )?)
}

/// The full-screen display. Dropping it restores the terminal.
struct Screen {
    terminal: DefaultTerminal,
    report: Text<'static>,
    /// The number of lines that are scrolled off the top of the screen.
    scroll: u16,
}

impl Screen {
    fn draw(&mut self) -> Result<()> {
        let last_line = u16::try_from(self.report.height() - 1).unwrap_or(u16::MAX);
        self.scroll = self.scroll.min(last_line);

        let report = Paragraph::new(self.report.clone()).wrap(Wrap { trim: false });
        let result = self.terminal.draw(|frame| {
            let rows = Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]);
            let [body, footer] = rows.areas(frame.area());
            frame.render_widget(report.scroll((self.scroll, 0)), body);
            frame.render_widget(Line::from("q quits, up and down scroll").dim(), footer);
        });
        result.map_err(terminal_error)?;
        Ok(())
    }

    /// Handles key presses and terminal resizes until a quit key is pressed.
    async fn handle_input(&mut self) -> Result<()> {
        loop {
            while event::poll(Duration::ZERO).map_err(terminal_error)? {
                match event::read().map_err(terminal_error)? {
                    Event::Key(key) if is_quit_key(key) => return Ok(()),
                    Event::Key(key) if key.code == KeyCode::Down => {
                        self.scroll = self.scroll.saturating_add(1);
                    }
                    Event::Key(key) if key.code == KeyCode::Up => {
                        self.scroll = self.scroll.saturating_sub(1);
                    }
                    _ => {}
                }
                self.draw()?;
            }
            sleep(INPUT_POLL_INTERVAL).await;
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        ratatui::restore();
    }
}
