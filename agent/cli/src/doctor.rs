//! `doctor`: prints the problems that an agent finds with itself, its host and its servers.
//!
//! The agent runs the checks in [`agent_monitor_rules::doctor`]. The exit codes follow the convention of monitoring plugins.

use std::time::Duration;

use agent_compat::goflag::FlagSpec;
use agent_mesh_rules::rotation::timestamp;
use agent_monitor_rules::doctor::findings::Finding;
use agent_monitor_rules::doctor::{Problem, Report, ReportWithNotes, Severity, SkippedCheck, all_check_names};

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};

/// The exit code when the checks could not run.
pub(crate) const EXIT_UNKNOWN: u8 = 3;

/// The request timeout. It is long enough for the agent to run its probes and for a server to resolve the ACL token.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const SKIP_CHECK_FLAG: FlagSpec = FlagSpec::value(
    "skip",
    "check",
    "Name of a check to skip. A skipped check is not reported and does not affect the exit code. May be given several \
    times.",
)
.repeated();

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "doctor",
    synopsis: "Find problems with an agent and its host",
    about: "Checks a running agent, its host and its connection to the servers, and prints each\n\
        problem with its remedy. It changes nothing, and works without a leader. It also lists the\n\
        recent findings that have ended. They do not affect the exit code.\n\n\
        The checks are quorum, failure-tolerance, server-loss, rpc, gossip, addresses, flapping, wan,\n\
        replication, migration, clock, certificates, acl, encryption, settings, sandbox, disk,\n\
        shortages, slowness, wear, dns, requests, connections, backups, discovery, templates, watches,\n\
        plugins and notifiers.\n\n\
        With ACLs enabled, this requires agent:read. The wan and replication checks also require\n\
        operator:read, and member names require node:read. The agent recovery token sees everything.\n\
        Without a token and an address, the command uses /etc/lictor.d/agent.token if it can.\n\n\
        Exits with 0 if there are no problems, 1 if there are only warnings, 2 if a problem is\n\
        critical, and 3 if the checks could not run.",
    examples: &["doctor", "doctor -format=json", "doctor -skip=failure-tolerance"],
    flags: &[
        FlagSpec::value("format", "string", "Output format: pretty or json. The default is pretty."),
        SKIP_CHECK_FLAG,
    ],
    flag_error_code: EXIT_UNKNOWN,
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

fn run(run: &mut Invocation) -> Result<(), Failure> {
    let report = print_report(run).map_err(|failure| Failure { code: EXIT_UNKNOWN, ..failure })?;
    match exit_code(report.problems.iter()) {
        0 => Ok(()),
        code => Err(Failure { code, ..Failure::new("") }),
    }
}

pub(crate) fn exit_code<'a>(problems: impl Iterator<Item = &'a Problem>) -> u8 {
    match problems.map(|problem| problem.severity).max() {
        None => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Critical) => 2,
    }
}

/// Returns the names in `-skip`, which must be known checks.
pub(crate) fn skipped_checks(run: &Invocation) -> Result<Vec<String>, Failure> {
    let omitted = run.flags.all("skip");
    let known = all_check_names();
    match omitted.iter().find(|name| !known.contains(&name.as_str())) {
        Some(name) => {
            Err(Failure::new(format!("unknown check {name:?} in -skip: expected one of {}", known.join(", "))))
        }
        None => Ok(omitted.to_vec()),
    }
}

fn print_report(run: &mut Invocation) -> Result<Report, Failure> {
    run.reject_positional_args()?;
    let is_json = match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => false,
        "json" => true,
        other => return Err(Failure::new(format!("Invalid format {other:?}: expected pretty or json"))),
    };
    let omitted = skipped_checks(run)?;
    let mut response = fetch_report(run)?;
    // The report itself says what ACLs have hidden.
    run.observations.take_filtered();
    response.report.problems.retain(|problem| !omitted.contains(&problem.check));
    response.report.skipped.retain(|skipped| !omitted.contains(&skipped.check));
    response.ended.retain(|finding| !omitted.contains(&finding.problem.check));
    let notes = std::mem::take(&mut response.notes);
    let output = match is_json {
        true => serde_json::to_string_pretty(&response).map_err(Failure::new)?,
        false => {
            response.ended.iter().rev().map(format_ended_finding).collect::<String>() + &format_report(&response.report)
        }
    };
    run.print_line(&output);
    if !omitted.iter().any(|check| check == "acl") {
        notes.iter().for_each(|note| run.eprint_line(&format!("Note: {note}")));
    }
    Ok(response.report)
}

fn format_ended_finding(Finding { problem, since_ms, ended_ms, count, .. }: &Finding) -> String {
    let since = timestamp(*since_ms);
    let until = ended_ms.map_or("just now".to_owned(), timestamp);
    let times = if *count > 1 { format!(", {count} times") } else { String::new() };
    let title = format!("ENDED {}: {}", problem.check, problem.message).replace(char::is_control, " ");
    format!("{title}\n  From {since} until {until}{times}\n\n")
}

fn fetch_report(run: &Invocation) -> Result<ReportWithNotes, Failure> {
    let client = run.client()?;
    let request = client.api().json::<ReportWithNotes>(Call::get("/v1/agent/doctor"));
    let response = client.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
    let cause = match response {
        Ok(Ok(report)) => return Ok(report),
        Ok(Err(error)) => match error.status() {
            Some(403) => {
                format!(
                    "{error}\nUse a token with agent:read, such as the acl.tokens.agent_recovery token. After `lictor init`, run the command as root, or with -token-file=/etc/lictor.d/agent.token."
                )
            }
            _ => error.to_string(),
        },
        Err(_) => format!("no response within {} seconds", TIMEOUT.as_secs()),
    };
    Err(Failure::new(format!("Error checking the agent: {cause}")))
}

pub(crate) fn format_report(Report { node, problems, skipped }: &Report) -> String {
    let mut lines = Vec::new();
    for Problem { check, severity, message, remedy, .. } in problems {
        let label = match severity {
            Severity::Warning => "WARNING",
            Severity::Critical => "CRITICAL",
        };
        lines.extend([format!("{label} {check}: {message}"), format!("  Remedy: {remedy}"), String::new()]);
    }
    lines.extend(skipped.iter().map(|SkippedCheck { check, reason }| format!("SKIPPED {check}: {reason}")));
    lines.push(match problems.len() {
        0 => format!("No problems found on {node}."),
        1 => format!("Found 1 problem on {node}."),
        count => format!("Found {count} problems on {node}."),
    });
    // Remove control characters, which could manipulate the terminal. They can occur in the member names and plugin
    // errors that the messages quote.
    lines.iter().map(|line| line.replace(char::is_control, " ")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_text_mentions_every_check() {
        for name in all_check_names() {
            assert!(COMMANDS[0].about.contains(name), "{name}");
        }
    }

    #[test]
    fn a_problem_is_printed_with_its_remedy_and_without_control_characters() {
        let [check, message, remedy, node] = ["disk", "a\n\x1b[2J", "Free space.", "n1"].map(str::to_owned);
        let problems =
            vec![Problem { check, severity: Severity::Warning, message, remedy, identity: Default::default() }];
        let expected = "WARNING disk: a  [2J\n  Remedy: Free space.\n\nFound 1 problem on n1.";
        assert_eq!(format_report(&Report { node, problems, skipped: Vec::new() }), expected);
    }
}
