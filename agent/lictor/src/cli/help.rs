//! Builds the help texts from the command table, in Consul's layout. Prints nothing itself.

use std::collections::BTreeMap;

use agent_cli::command::Command;
use agent_cli::options;
use agent_compat::goflag::{self, FlagSpec};
use agent_daemon::config;

use super::commands;

/// The top-level commands by topic, in the order in which a new user needs them.
const TOPICS: [(&str, &[&str]); 8] = [
    ("Get started", &["agent", "init", "members", "services", "catalog", "kv", "doctor"]),
    ("Checks, templates and automation", &["plugin", "template", "confd", "watch", "lock", "event", "notify"]),
    ("One agent", &["validate", "grant", "reload", "maint", "monitor", "top", "info", "debug"]),
    ("Clusters", &["invite", "join", "leave", "force-leave", "operator", "snapshot", "import-consul", "rtt"]),
    ("Security", &["acl", "login", "logout", "tls", "keygen", "keyring", "revoke"]),
    ("Service mesh", &["connect", "intention", "config", "peering"]),
    ("Fleets", &["site", "fleet", "rollout", "release"]),
    ("Other", &["docs", "systemd-hook", "version"]),
];

/// Returns every flag of a command: the shared flags, then the command's own flags.
pub fn flags(command: &Command) -> Vec<FlagSpec> {
    [command.http.flags(), command_specific_flags(command)].concat()
}

/// Returns a command's flags other than the shared HTTP flags. The flags of `agent` come from the table of
/// configuration keys.
fn command_specific_flags(command: &Command) -> Vec<FlagSpec> {
    let namespaces = if command.namespaced { options::NAMESPACE_FLAGS } else { &[] };
    match command.name {
        "agent" => config::agent_flags(),
        _ => [command.flags, namespaces].concat(),
    }
}

/// The listing of top-level commands.
pub(crate) fn top_level_help(program: &str) -> String {
    let all = subcommand_rows("");
    let mut rows = String::new();
    for (topic, names) in TOPICS {
        rows.push_str(&format!("\n  {topic}\n"));
        rows.extend(names.iter().filter_map(|name| all.get(name)).map(String::as_str));
    }
    let more = format!("For help on a command, run: {program} <command> -h");
    format!("Usage: {program} [--version] [--help] <command> [<args>]\n\nAvailable commands are:\n{rows}\n{more}\n")
}

/// Returns the help text of a command. For a group, it lists the subcommands.
pub(crate) fn command_help(program: &str, command: &Command) -> String {
    let usage = format!("Usage: {program} {} {}", command.name, command.arguments);
    let mut text =
        format!("{}\n\n  {}\n\n", usage.trim_end(), command.about.replace('\n', "\n  ").replace("\n  \n", "\n\n"));
    for line in command.examples {
        text.push_str(&format!("      $ {program} {line}\n"));
    }
    if !command.examples.is_empty() {
        text.push('\n');
    }
    if command.run.is_none() {
        text.push_str("Subcommands:\n");
        text.extend(subcommand_rows(command.name).into_values());
    }
    text.push_str(&goflag::help_section("HTTP API Options", &command.http.flags()));
    text.push_str(&goflag::help_section("Command Options", &command_specific_flags(command)));
    text.trim_end().to_owned()
}

/// Returns the error for flags that precede the command name.
pub(crate) fn misplaced_flags_error(program: &str, command: &Command) -> String {
    let complaint = "Invalid flags before the subcommand. If these flags are for\nthe subcommand, please put them after the subcommand.";
    format!("{complaint}\n\n{}", command_help(program, command))
}

/// Formats the name and synopsis of each direct subcommand of `group`, or of each top-level command if `group` is
/// empty.
fn subcommand_rows(group: &str) -> BTreeMap<&'static str, String> {
    let prefix = if group.is_empty() { String::new() } else { format!("{group} ") };
    let below: Vec<(&str, &str)> = commands::all()
        .into_iter()
        .filter_map(|command| Some((command.name.strip_prefix(&prefix)?, command.synopsis)))
        .filter(|(name, _)| !name.contains(' '))
        .collect();
    let width = below.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    below.into_iter().map(|(name, synopsis)| (name, format!("    {name:width$}    {synopsis}\n"))).collect()
}
