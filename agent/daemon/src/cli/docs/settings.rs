//! `settings.md`: every configuration key.
//!
//! Names, types, flags and the lists of ignored keys come from the configuration schema. `settings.txt` adds defaults,
//! reloadability and descriptions. The tests verify the defaults and reloadability against the configuration loader.

use std::collections::BTreeSet;

use super::table;
use crate::config::schema::{self, KeySupport, ValueKind};
use crate::config::{REJECTED_SETTINGS, flag_for};

const TABLE: &str = include_str!("settings.txt");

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
    use serde_json::Value;

    use super::*;
    use crate::config::diff_for_reload;
    use crate::config::effect_tests::{load_config_with_setting, sample_values};

    /// Each key with its kind, default and reloadability.
    fn settings() -> impl Iterator<Item = (&'static str, ValueKind, &'static str, &'static str)> {
        table::rows(TABLE).flat_map(|[names, default, reloadable, about]| {
            assert!(about.ends_with('.'), "{names} has no description");
            names.split(' ').map(move |name| {
                let key = schema::find_key(name).filter(|key| key.tier != KeySupport::Ignored);
                (name, key.unwrap_or_else(|| panic!("{name} is not a working setting")).kind, default, reloadable)
            })
        })
    }

    #[test]
    fn every_supported_setting_is_documented() {
        assert_eq!(format_undescribed_keys(KeySupport::Used), "", "add these to settings.txt");
    }

    #[test]
    fn specifying_the_documented_default_is_equivalent_to_omitting_the_setting() {
        for (name, kind, default, _) in settings() {
            let Some(literal) = default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`')) else { continue };
            let value = match kind {
                ValueKind::Text | ValueKind::Size => Value::from(literal),
                _ => serde_json::from_str(literal).unwrap(),
            };
            let mut unset = load_config_with_setting(Some((name, &Value::Null))).unwrap();
            // Stating the WAN port also opens it.
            unset.0.wan.is_port_set |= name == "ports.serf_wan";
            assert!(
                load_config_with_setting(Some((name, &value))) == Some(unset),
                "the default of {name} is not {literal}"
            );
        }
    }

    #[test]
    fn a_reload_applies_exactly_the_reloadable_settings() {
        let old = load_config_with_setting(None).unwrap().0;
        for (name, kind, _, reloadable) in settings() {
            let mut changed =
                sample_values(kind).into_iter().filter_map(|value| load_config_with_setting(Some((name, &value))));
            let needs_restart = changed.any(|(new, ..)| !diff_for_reload(&old, &new).ignored.is_empty());
            assert_eq!(reloadable, if needs_restart { "no" } else { "yes" }, "{name}");
        }
    }
}
