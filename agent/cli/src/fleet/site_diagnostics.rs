//! `site logs` and `site doctor`: print the diagnostics of a site's nodes. All text from the site is untrusted.

use agent_compat::duration;
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_monitor_rules::diagnostics::{Crash, NodeDiagnostics};
use agent_monitor_rules::doctor::Report;

use crate::client::Call;
use crate::command::{Command, FORMAT, Failure, Invocation};
use crate::doctor::{self, EXIT_UNKNOWN};
use crate::fleet::site::COMMAND_WITH_NAME_ARGUMENT;
use crate::resource::{add_flag_to_query, only_positional_argument, print_in_selected_format};

const NODE: FlagSpec = FlagSpec::value("node", "name", "Query only this node of the site.");

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "site logs",
        synopsis: "Print the recent log and the crashes of a site's nodes",
        about: "Prints the recent log of each node of a site, and the reason and the last lines of its crashes.\n\
            A server must be connected, and each node must set fleet.allow_diagnostics. Requires agent:read\n\
            on the node. Exits with 1 if the log of any node is missing.",
        examples: &["site logs shop-17", "site logs -since=24h -node=till-2 shop-17"],
        flags: &[
            FlagSpec::value("since", "duration", "The maximum age of the lines and crashes. The default is 1h."),
            NODE,
            FORMAT,
        ],
        run: Some(print_logs),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site doctor",
        synopsis: "Find problems with a site's nodes",
        about: "Runs the checks of `lictor doctor` on each node of a site. A server must be connected, and each\n\
            node must set fleet.allow_diagnostics. Requires agent:read on the node.\n\n\
            Exits with 2 if a problem is critical. Otherwise, exits with 3 if a node could not be\n\
            checked, 1 if there are warnings, and 0 if there are no problems.",
        examples: &["site doctor shop-17", "site doctor -node=till-2 -skip=failure-tolerance shop-17"],
        flags: &[NODE, FORMAT, doctor::SKIP_CHECK_FLAG],
        flag_error_code: EXIT_UNKNOWN,
        run: Some(run_doctor),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
];

fn print_logs(run: &mut Invocation) -> Result<(), Failure> {
    let since = run.flags.last("since").unwrap_or("1h");
    duration::parse_ms(since).map_err(|error| Failure::new(format!("Invalid -since: {error}")))?;
    let nodes = fetch(run, site_diagnostics_call(run, "logs")?.with("max-age", since))?;
    print_in_selected_format(run, &nodes, |nodes| format_nodes(nodes, format_log_lines))?;
    match nodes.iter().all(|node| node.error.is_empty()) {
        true => Ok(()),
        false => Err(Failure::new("")),
    }
}

fn run_doctor(run: &mut Invocation) -> Result<(), Failure> {
    let nodes = print_findings(run).map_err(|failure| Failure { code: EXIT_UNKNOWN, ..failure })?;
    let is_complete = nodes.iter().all(|node| node.error.is_empty());
    match doctor::exit_code(nodes.iter().flat_map(|node| &node.problems)) {
        0 if is_complete => Ok(()),
        0 | 1 if !is_complete => Err(Failure { code: EXIT_UNKNOWN, ..Failure::new("") }),
        code => Err(Failure { code, ..Failure::new("") }),
    }
}

fn print_findings(run: &mut Invocation) -> Result<Vec<NodeDiagnostics>, Failure> {
    let omitted = doctor::skipped_checks(run)?;
    let mut nodes = fetch(run, site_diagnostics_call(run, "doctor")?)?;
    for node in &mut nodes {
        node.problems.retain(|problem| !omitted.contains(&problem.check));
        node.skipped.retain(|skipped| !omitted.contains(&skipped.check));
    }
    print_in_selected_format(run, &nodes, |nodes| format_nodes(nodes, format_doctor_findings))?;
    if !nodes.iter().any(|node| node.allows_repair == Some(true)) && !run.flags.is_set("node") && !run.wants_json()? {
        run.print_line(
            "\nThis site cannot be repaired from the hub: no server that has responded permits it.\n\
             That takes fleet.allow_repair, and operator = \"write\" in any wan.hub_policy.",
        );
    }
    Ok(nodes)
}

fn site_diagnostics_call(run: &Invocation, endpoint: &str) -> Result<Call, Failure> {
    let site = only_positional_argument(run, "site name")?;
    Ok(add_flag_to_query(run, Call::get(format!("/v1/site/{}/agent/{endpoint}", escape_path(&site))), "node"))
}

fn fetch(run: &Invocation, call: Call) -> Result<Vec<NodeDiagnostics>, Failure> {
    let failure = |error: String| Failure::new(format!("Error querying the site: {error}"));
    let response = run.client()?.send(call).map_err(failure)?;
    response.json().map_err(|error| failure(error.into()))
}

/// Formats one section for each node. `body` returns the lines for a node that has responded.
fn format_nodes(nodes: &[NodeDiagnostics], body: fn(&NodeDiagnostics) -> Vec<String>) -> String {
    let mut lines = Vec::new();
    for diagnostics in nodes {
        let NodeDiagnostics { node, version, release, error, truncated, .. } = diagnostics;
        lines.push(format!(
            "==> {node}{}{}",
            with_label_if_nonempty(", lictor ", version),
            with_label_if_nonempty(", release ", release)
        ));
        lines.extend(truncated.then(|| "Size limits have removed a part of this node's output.".to_owned()));
        lines.extend(if error.is_empty() { body(diagnostics) } else { vec![format!("ERROR: {error}")] });
        lines.push(String::new());
    }
    lines.iter().map(|line| line.replace(char::is_control, " ")).collect::<Vec<_>>().join("\n")
}

fn with_label_if_nonempty(label: &str, value: &str) -> String {
    if value.is_empty() { String::new() } else { format!("{label}{value}") }
}

fn format_log_lines(node: &NodeDiagnostics) -> Vec<String> {
    let mut lines = Vec::new();
    for Crash { age_ms, version, reason, omitted, lines: last_lines } in &node.crashes {
        let age = duration::format_ms(age_ms - age_ms % 1000);
        let version = with_label_if_nonempty(" of lictor ", version);
        lines.extend((*omitted > 0).then(|| format!("Crashes that are not shown: {omitted}")));
        lines.push(format!("CRASH{version}, restarted {age} ago: {reason}"));
        lines.extend(last_lines.iter().map(|line| format!("  | {line}")));
    }
    lines.extend(node.lines.iter().cloned());
    if lines.is_empty() {
        lines.push("No log lines in this period.".to_owned());
    }
    lines
}

fn format_doctor_findings(
    NodeDiagnostics { node, problems, skipped, allows_repair, .. }: &NodeDiagnostics,
) -> Vec<String> {
    let report = Report { node: node.clone(), problems: problems.clone(), skipped: skipped.clone() };
    let note = (*allows_repair == Some(false)).then_some("This server does not permit repairs from the hub.");
    doctor::format_report(&report).lines().chain(note).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnostics_are_printed_per_node_and_without_control_characters() {
        let nodes: Vec<NodeDiagnostics> = serde_json::from_str(
            r#"[{"Node": "a", "Version": "0.11.0", "Release": "r2", "Lines": ["x\u001b[2J\n==> b"],
                 "Crashes": [{"AgeMs": 61500, "Reason": "killed", "Lines": ["last"]}]},
                {"Node": "b", "Error": "silent"}]"#,
        )
        .unwrap();
        let expected = "==> a, lictor 0.11.0, release r2\nCRASH, restarted 1m1s ago: killed\n  | last\nx [2J ==> b\n\n\
            ==> b\nERROR: silent\n";
        assert_eq!(format_nodes(&nodes, format_log_lines), expected);
    }
}
