//! `monitor`: streams the agent's log until the command is interrupted or the agent closes the stream.

use std::io::Write;

use agent_compat::goflag::FlagSpec;

use super::client::{Call, Client};
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::signals::Signals;

/// The flags of every command that streams a log.
pub(crate) const FLAGS: &[FlagSpec] = &[
    FlagSpec::bool("log-json", "Print log lines as JSON."),
    FlagSpec::value("log-level", "string", "The lowest log level to show."),
];

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "monitor",
    synopsis: "Stream an agent's log",
    about: "Prints the agent's log as it is written, until interrupted.",
    examples: &["monitor -log-level=debug"],
    flags: FLAGS,
    run: Some(|run| monitor(run, "/v1/agent/monitor")),
    ..COMMAND_DEFAULTS
}];

/// Consul's message when the agent closes the log stream.
const STREAM_CLOSED_MESSAGE: &str =
    "\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed.";

/// Streams the log from the API endpoint `path`.
pub(crate) fn monitor(run: &mut Invocation, path: &str) -> Result<(), Failure> {
    let level = run.flags.last("log-level").unwrap_or("INFO");
    let mut call = Call::new("GET", path);
    if !level.is_empty() {
        call = call.with("loglevel", level);
    }
    if run.flags.bool("log-json") {
        call = call.with("logjson", "true");
    }
    let client = run.client()?;
    client.block_on(print_log(run, &client, call))
}

/// Prints the log until a shutdown signal arrives. Fails if the agent closes the stream first.
async fn print_log(run: &mut Invocation<'_>, client: &Client, call: Call) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    let out = &mut run.out;
    let mut pending = Vec::new();
    let printing = client.stream_response_chunks(call, |bytes| {
        // Buffer the bytes, because a chunk may end in the middle of a UTF-8 character.
        pending.extend_from_slice(bytes);
        let incomplete = pending.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        let lines: Vec<u8> = pending.drain(..pending.len() - incomplete).collect();
        // Ignore write errors. If the pipe's reader has exited, the command keeps running until `SIGINT` or `SIGTERM`
        // arrives.
        let _ = out
            .write_all(crate::terminal::escape_text(&String::from_utf8_lossy(&lines)).as_bytes())
            .and_then(|()| out.flush());
    });
    match signals.run_until_shutdown(printing).await {
        Err(_) => Ok(()),
        Ok(Err(error)) => Err(Failure::new(format!("Error starting monitor: {error}"))),
        Ok(Ok(())) => {
            run.print_line(STREAM_CLOSED_MESSAGE);
            Err(Failure::new(""))
        }
    }
}
