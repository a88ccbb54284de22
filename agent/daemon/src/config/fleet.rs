//! The `fleet` block: the actions that a site's hub is allowed to trigger on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, PathBuf};

use agent_core::ca::invitation::Invitation;
use agent_core::labels::is_valid_name;
use agent_core::state::plugin::check_name;
use agent_fleet_records::forward::TargetPattern;
use agent_fleet_records::release::ReleaseKey;
use agent_local::plugin::settings::{Grants, parse_grants};
use serde_json::{Map, Value};

use super::build::SettingsReader;

/// The limits on definitions that come from a hub. By default, such definitions may not write files, run commands or
/// use plugin grants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FleetLimits {
    /// The hub that provides the desired state.
    pub hub: Option<String>,
    /// The directories in which templates may write.
    pub template_directories: Vec<PathBuf>,
    /// The commands that templates and checks may run, by name. Each command is either a shell command line or a
    /// program with its arguments.
    pub commands: BTreeMap<String, Vec<String>>,
    /// The widest grants that a plugin from the hub may have.
    pub plugin_allow: Grants,
    /// The `plugin_allow` block as it is written.
    pub plugin_allow_block: Map<String, Value>,
    /// The locally declared plugins that the hub's checks and templates may use, even if their grants exceed
    /// `plugin_allow`.
    pub usable_plugins: BTreeSet<String>,
    /// The locally declared plugins whose file the hub may replace.
    pub replaceable_plugins: BTreeSet<String>,
    /// The targets that the hub may connect to with `lictor site forward`.
    pub forward: Vec<TargetPattern>,
    /// The methods that HTTP checks may use in addition to GET and HEAD.
    pub http_methods: BTreeSet<String>,
    /// Whether services may be mesh proxies or have sidecars.
    pub allow_proxies: bool,
    /// Whether HTTP checks from the hub may call the API of agents. Such requests do not get the agent's default token.
    pub allow_agent_api: bool,
    /// Whether the hub may read the node's recent log and crashes, and run `doctor` on it.
    pub allow_diagnostics: bool,
    /// Whether the hub may repair this server while it cannot start or has no leader.
    pub allow_repair: bool,
    /// The ACL policy with which this node answers DNS queries. This is the name of a policy from the hub, or empty for
    /// none.
    pub dns_policy: String,
    /// On a client agent: identifies the hub at which the node applies again if it has lost its data directory.
    pub invitation: Option<Invitation>,
}

pub(super) fn read_fleet_limits(reader: &mut SettingsReader<'_>) -> FleetLimits {
    let document = reader.document;
    let mut report = |key: &str, error: &str| reader.mistakes.push(format!("fleet.{key}: {error}"));
    let hub = document.text("fleet.hub").filter(|name| !name.is_empty()).map(str::to_ascii_lowercase);
    if hub.as_deref().is_some_and(|name| !is_valid_name(name)) {
        report("hub", "must be the datacenter name of a hub");
    }
    let invitation =
        document.text("fleet.invitation").filter(|text| !text.is_empty()).map(Invitation::parse_site_invitation);
    if invitation == Some(None) {
        report("invitation", "must be the output of `lictor invite -site`");
    }
    let dns_policy = document.text("fleet.dns_policy").unwrap_or_default().to_owned();
    if !dns_policy.is_empty() && !is_valid_name(&dns_policy) {
        report("dns_policy", "must be the name of a policy in the hub's fleet directory");
    }
    let template_directories: Vec<_> =
        document.list("fleet.template_directories").into_iter().map(PathBuf::from).collect();
    for path in &template_directories {
        if !path.is_absolute() || path.parent().is_none() || path.components().any(|part| part == Component::ParentDir)
        {
            report("template_directories", &format!("{path:?} must be an absolute path without .., other than /"));
        }
    }
    let forward = document.list("fleet.forward");
    let forward = forward.iter().map(|entry| entry.parse::<TargetPattern>()).collect::<Result<Vec<_>, _>>();
    let forward = forward.inspect_err(|error| report("forward", &error.to_string())).unwrap_or_default();
    let mut plugins = |key: &str| {
        let names = document.list(&format!("fleet.{key}"));
        names.iter().filter_map(|name| check_name(name).err()).for_each(|error| report(key, &error.to_string()));
        names.into_iter().collect()
    };
    let usable_plugins = plugins("usable_plugins");
    let replaceable_plugins = plugins("replaceable_plugins");
    let plugin_allow_blocks = document.definitions("fleet.plugin_allow");
    let plugin_allow = match &plugin_allow_blocks[..] {
        [] => Ok(Grants::default()),
        [block] => parse_grants(block).map_err(|error| error.to_string()),
        _ => Err("only one block is allowed: merge them".to_owned()),
    };
    FleetLimits {
        hub,
        template_directories,
        commands: parse_fleet_commands(&document.definitions("fleet.commands"))
            .inspect_err(|error| report("commands", error))
            .unwrap_or_default(),
        plugin_allow: plugin_allow.inspect_err(|error| report("plugin_allow", error)).unwrap_or_default(),
        plugin_allow_block: plugin_allow_blocks.first().and_then(Value::as_object).cloned().unwrap_or_default(),
        usable_plugins,
        replaceable_plugins,
        forward,
        http_methods: document.list("fleet.http_methods").iter().map(|method| method.to_ascii_uppercase()).collect(),
        allow_proxies: document.bool("fleet.allow_proxies").unwrap_or(false),
        allow_agent_api: document.bool("fleet.allow_agent_api").unwrap_or(false),
        allow_diagnostics: document.bool("fleet.allow_diagnostics").unwrap_or(false),
        allow_repair: document.bool("fleet.allow_repair").unwrap_or(false),
        dns_policy,
        invitation: invitation.flatten(),
    }
}

pub(super) fn read_release_keys(reader: &mut SettingsReader<'_>) -> Vec<ReleaseKey> {
    let texts = reader.document.list("fleet.release_keys");
    if !texts.is_empty() && reader.document.text("data_dir").is_none_or(str::is_empty) {
        reader.mistakes.push("fleet.release_keys: releases are stored on disk, so set data_dir".to_owned());
    }
    let keys: Result<BTreeSet<ReleaseKey>, _> = texts.iter().map(|text| text.parse()).collect();
    let keys = keys.inspect_err(|error| reader.mistakes.push(format!("fleet.release_keys: {error}")));
    keys.unwrap_or_default().into_iter().collect()
}

fn parse_fleet_commands(blocks: &[Value]) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut commands = BTreeMap::new();
    for block in blocks {
        for (name, command) in block.as_object().ok_or("must map names to commands")? {
            if !is_valid_name(name) {
                return Err(format!(
                    "the name {name:?} must have 1 to 63 lowercase letters, digits, dashes or underscores"
                ));
            }
            let words = match command {
                Value::Array(words) => words.iter().map(|word| word.as_str().map(str::to_owned)).collect(),
                line => line.as_str().map(|line| vec![line.to_owned()]),
            };
            let words = words.filter(|words: &Vec<String>| words.first().is_some_and(|program| !program.is_empty()));
            let words = words
                .ok_or_else(|| format!("{name} must be a shell line, or a list of a program and its arguments"))?;
            commands.insert(name.clone(), words);
        }
    }
    Ok(commands)
}
