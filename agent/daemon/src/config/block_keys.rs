//! The keys of the blocks whose content [`super::schema`] does not describe. These lists are used only to locate
//! unknown keys and to suggest corrections. Each block's decoder decides what is valid.

use agent_api::definition::PLUGIN_TLS_KEYS;
use agent_local::discovery::settings as discover;
use agent_local::plugin::settings as plugin;
use agent_mesh_rules::ca_config::CA_SETTING_NAMES;

use super::{audit, notify, shared};

/// The table of service and check definition fields. Each row starts with a field's name in files and its name in the
/// API, as in `weights.passing Weights.Passing | ...`.
pub const DEFINITION_FIELDS: &str = include_str!("definitions.txt");

const WATCH_KEYS: &str = "type datacenter token stale filter key prefix service service_id tag passingonly state name \
    failing handler handler_type args http_handler_config";

/// The valid keys of a block.
pub(super) struct BlockKeys {
    /// The dotted path. `*` stands for a block's name, and `a|b` for either key.
    pub path: String,
    pub keys: Vec<&'static str>,
    /// Whether case and underscores matter when keys are compared.
    pub is_exact: bool,
}

/// Returns the valid keys of every block, except for templates and config entries. The template decoder and the config
/// entry decoder have their own lists of keys.
pub(super) fn all_block_keys() -> Vec<BlockKeys> {
    let words = |keys: &'static str| keys.split(' ').collect::<Vec<_>>();
    let mut lenient = vec![
        ("plugin|plugins.*", plugin::BLOCK_KEYS.to_vec()),
        ("plugin|plugins.*.allow", plugin::GRANT_KEYS.to_vec()),
        ("plugin|plugins.*.limits", plugin::LIMIT_KEYS.to_vec()),
        ("fleet.plugin_allow", plugin::GRANT_KEYS.to_vec()),
        ("notify.*", [&notify::KEYS, PLUGIN_TLS_KEYS].concat()),
        ("discover.*", [discover::DISCOVER_BLOCK_KEYS, PLUGIN_TLS_KEYS].concat()),
        ("discover.*.allow", discover::ALLOW_BLOCK_KEYS.to_vec()),
        ("discover.*.check|checks", definition_keys("Check", "")),
        ("secret.*", shared::SECRET_BLOCK_KEYS.to_vec()),
        ("audit.sink.*", audit::sink_block_keys()),
        ("connect.ca_config", CA_SETTING_NAMES.to_vec()),
        ("check|checks", definition_keys("Check", "")),
    ]
    .into_iter()
    .map(|(path, keys)| (path.to_owned(), keys))
    .collect::<Vec<_>>();
    for service in ["service|services", "service|services.connect.sidecar_service"] {
        let blocks = [
            ("", definition_keys("Service", "")),
            (".ports", definition_keys("Service", "ports.")),
            (".tagged_addresses.*", definition_keys("Service", "tagged_addresses.NAME.")),
            (".weights", definition_keys("Service", "weights.")),
            (".connect", definition_keys("Service", "connect.")),
            (".locality", words("region zone")),
            (".check|checks", definition_keys("Check", "")),
            (".proxy", definition_keys("Proxy", "")),
            (".proxy.mesh_gateway", definition_keys("Proxy", "mesh_gateway.")),
            (".proxy.expose", words("checks paths")),
            (".proxy.expose.paths", words("path protocol local_path_port listener_port parsed_from_check")),
            (".proxy.upstreams", definition_keys("Upstream", "")),
            (".proxy.upstreams.mesh_gateway", definition_keys("Upstream", "mesh_gateway.")),
        ];
        lenient.extend(blocks.map(|(path, keys)| (format!("{service}{path}"), keys)));
    }
    let exact = [
        ("replicate", "datacenter source destination exclude"),
        ("watches", WATCH_KEYS),
        ("watches.http_handler_config", "path method timeout header tls_skip_verify"),
    ];
    let exact = exact.map(|(path, keys)| BlockKeys { path: path.to_owned(), keys: words(keys), is_exact: true });
    lenient.into_iter().map(|(path, keys)| BlockKeys { path, keys, is_exact: false }).chain(exact).collect()
}

/// Returns the keys of one block of a service or check definition. Keys of nested blocks are omitted.
///
/// The keys come from [`DEFINITION_FIELDS`]. `title` is the start of the section titles to search, such as `Service`.
/// `prefix` is the block's path, such as `weights.`.
fn definition_keys(title: &str, prefix: &str) -> Vec<&'static str> {
    let sections = DEFINITION_FIELDS.split("\n# ").filter(|section| section.starts_with(title));
    let rows = sections.flat_map(str::lines).filter(|line| line.contains('|'));
    rows.filter_map(|row| row.split(' ').next()?.strip_prefix(prefix)).filter(|key| !key.contains('.')).collect()
}
