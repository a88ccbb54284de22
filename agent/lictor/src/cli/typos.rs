//! Hints for mistyped commands and flags. A hint is printed after the usage text, so that the first lines of the output
//! still match Consul's and the hint does not scroll off the screen.

use agent_compat::goflag::{FlagError, FlagSpec};
use agent_compat::spelling;

use super::commands;

/// Appends a hint to `help` if `args` name an unknown subcommand of `group`. For top-level commands, `group` is `""`.
pub(super) fn with_command_hint(help: String, group: &str, args: &[String]) -> String {
    let prefix = if group.is_empty() { String::new() } else { format!("{group} ") };
    let mut words = args.iter().filter(|arg| !arg.starts_with('-') && !arg.is_empty());
    let Some(word) = words.nth(group.split_whitespace().count()) else { return help };
    let siblings = commands::all().into_iter().filter_map(|command| command.name.strip_prefix(&prefix));
    let advice = spelling::closest(word, siblings.filter(|name| !name.contains(' ')))
        .map(|closest| format!(" Did you mean `{prefix}{closest}`?"))
        .unwrap_or_default();
    format!("{}\n\nUnknown command `{prefix}{}`.{advice}", help.trim_end(), word.escape_debug())
}

/// Returns a hint to print after the usage text. The hint is empty unless `error` reports an unknown flag.
pub(super) fn flag_hint(error: &FlagError, flags: &[FlagSpec]) -> String {
    let FlagError::Undefined(name) = error else { return String::new() };
    let advice = spelling::closest(name, flags.iter().map(|flag| flag.name))
        .map(|closest| format!(" Did you mean `-{closest}`?"))
        .unwrap_or_default();
    format!("\n\nUnknown flag `-{name}`.{advice}")
}
