//! `top`: prints the busiest callers and data of an agent.

use agent_compat::goflag::FlagSpec;
use agent_monitor_rules::top::{TopReport, TopRow, Usage};

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use crate::terminal;

/// With the figures, a line has 80 columns.
const NAME_COLUMNS: usize = 40;

const PRINTED_ROWS_MAX: usize = 5;

/// Joins the name and the detail of a row.
type DescribeRow = fn(&str, &str) -> String;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "top",
    synopsis: "Show who causes the load on an agent",
    about: "Prints the busiest tokens, callers, key prefixes, services and routes of one agent, with\n\
        their average rates in the last 1 to 3 minutes and their open watches. A server also counts\n\
        what other agents forward to it, so run the command on each server. DNS is not counted.\n\n\
        With ACLs enabled, this requires agent:read. Tokens are named only with acl:read, and nodes,\n\
        keys and services only if the token may read them. The agent recovery token sees everything.",
    examples: &["top", "top -format=json"],
    flags: &[FlagSpec::value(
        "format",
        "string",
        "Output format: pretty, or json with all rows and totals instead of rates. The default is pretty.",
    )],
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

fn run(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let is_json = match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => false,
        "json" => true,
        other => return Err(Failure::new(format!("Invalid format {other:?}: expected pretty or json"))),
    };
    let client = run.client()?;
    let report: TopReport = client
        .block_on(client.api().json(Call::get("/v1/agent/top")))
        .map_err(|error| Failure::new(format!("Error reading the load: {error}")))?;
    // The rows say what ACLs have hidden.
    run.observations.take_filtered();
    run.print_line(&if is_json {
        serde_json::to_string_pretty(&report).map_err(Failure::new)?
    } else {
        format_top(&report)
    });
    Ok(())
}

fn format_top(TopReport { node, seconds, total, tokens, callers, keys, services, routes }: &TopReport) -> String {
    let figures = |name: &str, usage: &Usage| {
        let [requests, writes, bytes_in, bytes_out] = [usage.requests, usage.writes, usage.bytes_in, usage.bytes_out]
            .map(|count| format_rate(count as f64 / seconds.max(1.0)));
        format_line(name, [&requests, &writes, &bytes_in, &bytes_out, &usage.watches.to_string()])
    };
    let heading = |title: &str| format_line(title, ["Req/s", "Write/s", "In B/s", "Out B/s", "Watches"]);
    let mut lines = vec![heading(&format!("{node}, last {seconds:.0} seconds")), figures("all requests", total)];
    let sections: [(&str, &[TopRow], DescribeRow); 5] = [
        // The commands accept a prefix of an accessor ID.
        ("Token", tokens, |accessor, description| format!("{accessor:.8} {description}")),
        ("Caller", callers, |node, address| format!("{address} at {node}")),
        (
            "Key prefix",
            keys,
            |prefix, key| if prefix == key { key.to_owned() } else { format!("{prefix} mostly {key}") },
        ),
        ("Service", services, |name, _| name.to_owned()),
        ("Other route", routes, |pattern, _| pattern.to_owned()),
    ];
    for (title, rows, describe) in sections.into_iter().filter(|(_, rows, _)| !rows.is_empty()) {
        lines.extend([String::new(), heading(title)]);
        lines.extend(rows.iter().take(PRINTED_ROWS_MAX).map(|TopRow { name, detail, usage }| {
            match (&**name, &**detail) {
                ("", _) => figures("(all)", usage),
                (name, "") => figures(name, usage),
                (name, detail) => figures(&describe(name, detail), usage),
            }
        }));
    }
    lines.join("\n")
}

fn format_line(name: &str, figures: [&str; 5]) -> String {
    let mut name = terminal::escape_list_item(name);
    if name.chars().count() > NAME_COLUMNS {
        name = format!("{name:.0$}...", NAME_COLUMNS - 3);
    }
    figures.iter().fold(format!("{name:NAME_COLUMNS$}"), |line, figure| line + &format!("{figure:>8}"))
}

fn format_rate(rate: f64) -> String {
    match rate {
        0.0 => "0".to_owned(),
        ..0.05 => "<0.1".to_owned(),
        ..10.0 => format!("{rate:.1}"),
        ..1e4 => format!("{rate:.0}"),
        ..1e7 => format!("{:.0}k", rate / 1e3),
        _ => format!("{:.0}M", rate / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_fits_80_columns_and_has_no_control_characters() {
        let usage = Usage { requests: 1, writes: 600, bytes_in: 60 << 20, bytes_out: 60 << 30, watches: 5000 };
        let row = TopRow { name: "a\x1b[2J/".to_owned(), detail: "x".repeat(99), usage };
        let text = format_top(&TopReport { seconds: 60.0, keys: vec![row], ..TopReport::default() });
        assert!(text.ends_with("...    <0.1      10   1049k   1074M    5000"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 80 && !line.contains(char::is_control)), "{text}");
    }
}
