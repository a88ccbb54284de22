//! Shows the progress of a rollout until it ends.
//!
//! On a terminal, the progress is a table that is redrawn in place. Otherwise, the command prints one line per step,
//! which suits a CI log.

use std::io::{self, IsTerminal};
use std::time::Duration;

use agent_api::rollout::{DeliveryStatus, Phase};

use super::{ROLLOUT_PATH, display};
use crate::client::{Call, Client};
use crate::command::{Failure, Invocation};

/// The exit code of a rollout that halted or was undone.
pub(super) const EXIT_ROLLOUT_FAILED: u8 = 2;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of consecutive failed requests. It is high enough for the retries to outlast a leader election or
/// a restart of the hub.
const RETRIES_MAX: u32 = 120;

/// The `wait` parameter of each blocking query. It is shorter than `QUERY_TIMEOUT`, after which an unanswered request
/// counts as failed.
const QUERY_WAIT: &str = "30s";
const QUERY_TIMEOUT: Duration = Duration::from_secs(45);

/// The progress display, which remembers the text that it last printed.
pub(super) struct ProgressDisplay {
    is_terminal: bool,
    shown: String,
}

impl ProgressDisplay {
    pub fn new() -> ProgressDisplay {
        ProgressDisplay { is_terminal: io::stdout().is_terminal(), shown: String::new() }
    }

    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    pub fn show(&mut self, run: &mut Invocation, text: String) {
        if text == self.shown {
            return;
        }
        if self.is_terminal {
            // Move the cursor up to the previous text and erase that text. The text is printed with line wrapping
            // disabled, so that its line count equals the number of terminal rows.
            let up = "\x1b[A".repeat(self.shown.lines().count());
            run.print_raw(format!("{up}\r\x1b[J\x1b[?7l{}\x1b[?7h\n", crate::terminal::escape_text(&text)).as_bytes());
        } else {
            run.print_line(&text);
        }
        self.shown = text;
    }
}

pub(super) fn watch_until_end(run: &mut Invocation, mut status: DeliveryStatus) -> Result<(), Failure> {
    let client = run.client()?;
    let id = status.rollout.as_ref().map(|rollout| rollout.id);
    let mut screen = ProgressDisplay::new();
    let mut index = 0;
    loop {
        let Some(rollout) = status.rollout.as_ref().filter(|rollout| Some(rollout.id) == id) else {
            return Err(Failure::new(match id {
                None => display::format_headline(&status),
                Some(id) => format!("Rollout {id} is no longer the latest rollout: run `lictor rollout status`"),
            }));
        };
        let has_ended = !matches!(rollout.phase, Phase::Running | Phase::Paused);
        let text = match !rollout.stages.is_empty() && (screen.is_terminal || has_ended) {
            // Show the table of stages, followed by the summary from `format_headline`. Split the summary into short
            // lines: `ProgressDisplay` turns off the terminal's line wrapping, so a long line would be cut off.
            true => format!(
                "{}\n{}",
                display::format_stage_table(rollout).trim_end(),
                display::format_headline(&status).replace("): ", "):\n  ").replace("; ", ";\n  ")
            ),
            false => display::format_headline(&status),
        };
        screen.show(run, text);
        if has_ended {
            display::format_failure_lines(rollout).iter().for_each(|line| run.print_line(line));
            display::format_undo_failures(rollout).iter().for_each(|text| run.print_line(text));
            let is_complete = rollout.phase == Phase::Complete;
            return if is_complete {
                Ok(())
            } else {
                Err(Failure { message: String::new(), code: EXIT_ROLLOUT_FAILED })
            };
        }
        (status, index) = wait_for_status_change(&client, index)?;
    }
}

/// Sends a blocking query for the rollout status at `index`, and returns the status with its new index. Retries failed
/// requests.
fn wait_for_status_change(client: &Client, index: u64) -> Result<(DeliveryStatus, u64), Failure> {
    let mut error = String::new();
    for _ in 0..RETRIES_MAX {
        let call = Call::get(ROLLOUT_PATH).with("index", index.to_string()).with("wait", QUERY_WAIT);
        match client.block_on(async { tokio::time::timeout(QUERY_TIMEOUT, client.api().send(call)).await }) {
            Ok(Ok(response)) => {
                let index = response.index();
                let is_final = response.status == 403;
                match response.json() {
                    Ok(status) => return Ok((status, index)),
                    Err(cause) if is_final => return Err(rollout_watch_error(&cause.to_string())),
                    Err(cause) => error = cause.to_string(),
                }
            }
            Ok(Err(cause)) => error = cause.to_string(),
            Err(_) => error = "the agent did not respond".to_owned(),
        }
        client.block_on(async { tokio::time::sleep(RETRY_DELAY).await });
    }
    Err(rollout_watch_error(&error))
}

fn rollout_watch_error(error: &str) -> Failure {
    Failure::new(format!("Error watching the rollout, which continues at the hub: {error}"))
}
