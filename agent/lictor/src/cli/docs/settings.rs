//! `settings.md`: every configuration key.
//!
//! Names, types, flags and the lists of ignored keys come from the configuration schema. `settings.txt` adds defaults,
//! reloadability and descriptions.

use std::collections::BTreeSet;

use agent_daemon::config::schema::{self, KeySupport, ValueKind};
use agent_daemon::config::{REJECTED_SETTINGS, SETTING_DESCRIPTIONS as TABLE, flag_for};

use super::table;

const INTRODUCTION: &str = "\
# Settings

The agent reads HCL or JSON from `-config-file`, then `-config-dir`, then its other flags, and finally `-hcl`. Later
values override earlier ones, and lists are appended. A dotted name is a key in a block: write `ports.http` as
`ports { http = 8500 }`. A duration is a string such as `\"30s\"`, and a size is a number of bytes or a string such as
`\"64MiB\"`. Check files with `lictor validate`; an unknown key is an error.

`lictor reload` and SIGHUP apply the reloadable settings. The others require a restart. Some of Consul's settings are
[rejected](#rejected-settings) or [ignored](#ignored-settings).
";

pub(super) fn page() -> String {
    let working = table::render(TABLE, ["Setting", "Type", "Default", "Reloadable", "Description"], setting_row_cells);
    let rejected = REJECTED_SETTINGS.iter().map(|(key, when)| [format!("`{key}`"), (*when).to_owned()]);
    format!(
        "{INTRODUCTION}{working}\n## Rejected settings\n\n\
         These settings request a restriction that lictor does not implement. The agent refuses to start in the\n\
         listed cases, and otherwise ignores them.\n\n{}\n## Ignored settings\n\n\
         These settings have no effect. The log, `lictor validate` and `lictor doctor` warn if one differs from its\n\
         default.\n\n{}\nThese settings are ignored without a warning:\n\n{}",
        table::format_markdown_table(["Setting", "Rejected"], rejected),
        format_undescribed_keys(KeySupport::Ignored),
        format_undescribed_keys(KeySupport::NotApplicable),
    )
}

fn setting_row_cells([names, default, reloadable, about]: [&str; 4]) -> [String; 5] {
    let (name, aliases) = names.split_once(' ').unwrap_or((names, ""));
    let mut about = about.to_owned();
    let flags: Vec<_> = names.split(' ').filter_map(flag_for).collect();
    if !flags.is_empty() {
        about.push_str(&format!(" Flag: `-{}`.", flags.join("`, `-")));
    }
    if !aliases.is_empty() {
        about.push_str(&format!(" Also accepted as `{}`.", aliases.replace(' ', "`, `")));
    }
    let default = if default.is_empty() { "none" } else { default };
    [format!("`{name}`"), type_name(name).to_owned(), default.to_owned(), reloadable.to_owned(), about]
}

fn type_name(path: &str) -> &'static str {
    match schema::find_key(path).map(|key| key.kind) {
        Some(ValueKind::Text) if schema::is_duration(path) => "duration",
        Some(ValueKind::Text) => "string",
        Some(ValueKind::Bool) => "boolean",
        Some(ValueKind::Int) => "integer",
        Some(ValueKind::Float) => "number",
        Some(ValueKind::Size) => "size",
        Some(ValueKind::List) => "list of strings",
        Some(ValueKind::Map) => "map of strings",
        Some(ValueKind::Any) | None => "block",
    }
}

/// Returns a Markdown list of the configuration keys in `tier` that appear in no table on the page.
fn format_undescribed_keys(tier: KeySupport) -> String {
    let mut described: BTreeSet<_> = table::rows(TABLE).flat_map(|[names, _]| names.split(' ')).collect();
    described.extend(REJECTED_SETTINGS.map(|(key, _)| key));
    let keys = schema::all().filter(|(path, key)| key.tier == tier && !described.contains(path));
    keys.map(|(path, _)| format!("- `{path}`\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_supported_setting_is_documented() {
        assert_eq!(format_undescribed_keys(KeySupport::Used), "", "add these to settings.txt");
    }
}
