//! `commands.md`: the help of every command.

use agent_cli::command::Command;
use agent_cli::options::RequestScope;
use agent_compat::goflag::{FlagArgument, FlagSpec};

use super::table;
use crate::cli::help;

const INTRODUCTION: &str = "\
# Commands

`lictor COMMAND -h` prints the same help. Write flags as `-name=value` or `-name value`, before the other arguments.
A boolean flag takes a value only as `-name=false`. Unless a command documents other exit codes, it exits with 0 on
success and 1 on failure. Flags marked \"Ignored\" are accepted for compatibility and have no effect.
";

pub(super) fn page(commands: &[&Command]) -> String {
    let shared = flag_table(&RequestScope::Servers.flags());
    let sections: String = commands.iter().map(|command| command_section(command, commands)).collect();
    format!("{INTRODUCTION}\n{}\n## HTTP API options\n\n{shared}{sections}", command_index_table(commands, ""))
}

/// Returns an index that links to the commands directly below `group`, or to the top-level commands if `group` is
/// empty.
fn command_index_table(commands: &[&Command], group: &str) -> String {
    let children = commands.iter().filter(|command| command.name.rsplit_once(' ').unwrap_or_default().0 == group);
    let rows = children.map(|Command { name, synopsis, .. }| {
        [format!("[`{name}`](#lictor-{})", name.replace(' ', "-")), escape(synopsis)]
    });
    table::format_markdown_table(["Command", "Purpose"], rows)
}

fn command_section(command: &Command, commands: &[&Command]) -> String {
    let Command { name, arguments, about, examples, .. } = command;
    let level = if name.contains(' ') { "###" } else { "##" };
    let mut blocks =
        vec![format!("{level} lictor {name}"), fenced_code_block(format!("lictor {name} {arguments}").trim_end())];
    blocks.extend(
        about.split("\n\n").map(|text| if text.starts_with(' ') { fenced_code_block(text) } else { escape(text) }),
    );
    if command.run.is_none() {
        blocks.push(command_index_table(commands, name));
    }
    let shared = command.http.flags();
    let own = help::flags(command).split_off(shared.len());
    if !own.is_empty() {
        blocks.push(flag_table(&own));
    }
    if !shared.is_empty() {
        let has_all = shared.iter().any(|flag| flag.name == "stale");
        let except = if has_all { "" } else { ", except `-datacenter` and `-stale`" };
        blocks.push(format!("Accepts the [HTTP API options](#http-api-options){except}."));
    }
    if !examples.is_empty() {
        let lines: Vec<_> = examples.iter().map(|example| format!("lictor {example}")).collect();
        blocks.push(format!("Examples:\n\n{}", fenced_code_block(&lines.join("\n"))));
    }
    blocks.iter().map(|block| format!("\n{}\n", block.trim_end())).collect()
}

fn flag_table(flags: &[FlagSpec]) -> String {
    let row = |flag: &FlagSpec| match flag.takes {
        FlagArgument::Bool => [format!("`-{}`", flag.name), escape(flag.help)],
        _ => [format!("`-{}=<{}>`", flag.name, flag.value_name), escape(flag.help)],
    };
    table::format_markdown_table(["Flag", "Description"], flags.iter().map(row))
}

fn fenced_code_block(text: &str) -> String {
    format!("```text\n{text}\n```")
}

/// Escapes help text, so that Markdown does not interpret it as HTML or emphasis.
fn escape(text: &str) -> String {
    text.replace('<', "&lt;").replace('*', "\\*")
}
