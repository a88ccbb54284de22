//! `info`: prints the agent's statistics, in whichever sections the agent reports.

use agent_compat::sort::CompactSort;
use serde_json::Value;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation, json_field_text};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "info",
    synopsis: "Show an agent's statistics",
    about: "Shows an agent's build details and its Raft and runtime statistics.",
    flags: &[FORMAT],
    run: Some(info),
    ..COMMAND_DEFAULTS
}];

/// Runs `info`.
fn info(run: &mut Invocation) -> Result<(), Failure> {
    let answer = run.client()?.fetch_json(Call::new("GET", "/v1/agent/self"));
    let answer = answer.map_err(|error| Failure::new(format!("Error querying agent: {error}")))?;
    let Some(stats) = answer.get("Stats").and_then(Value::as_object) else {
        return Err(Failure::new("Agent did not return stats"));
    };
    if run.wants_json()? {
        return run.print_json(stats);
    }
    let mut families: Vec<_> = stats.iter().collect();
    families.compact_sort_by_key(|(name, _)| name.as_str());
    for (name, values) in families {
        run.print_line(&format!("{name}:"));
        let mut lines: Vec<String> = values
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, _)| format!("\t{key} = {}", json_field_text(values, key)))
            .collect();
        lines.sort();
        lines.iter().for_each(|line| run.print_line(line));
    }
    Ok(())
}
