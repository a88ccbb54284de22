//! Checks a table of where each kind of definition can come from: the node's files, a hub or the HTTP API.
//!
//! `agent/api/src/definition/origin_tests.rs` has the matching table of each definition's fields and their effects.

use agent_endpoints::routes;
use agent_fleet_records::desired::ItemKind;

use super::schema::{self, KeySupport, ValueKind};

/// Where each configuration block can come from, besides the node's files. Each row has:
///
/// - the block's configuration keys, separated by spaces
/// - its `ItemKind`, if a hub can assign the block
/// - its HTTP route, if the API can register the block
///
/// A block that comes only from the node's files may use all of the agent's permissions.
const CONFIG_BLOCK_ORIGINS: [(&str, Option<ItemKind>, Option<&str>); 14] = [
    ("service services", Some(ItemKind::Service), Some("/v1/agent/service/register")),
    ("check checks", Some(ItemKind::Check), Some("/v1/agent/check/register")),
    ("plugin plugins", Some(ItemKind::Plugin), None),
    ("template templates", Some(ItemKind::Template), None),
    ("config_entries.bootstrap", None, Some("/v1/config")),
    ("connect.ca_config", None, Some("/v1/connect/ca/configuration")),
    ("secret", None, None),
    ("audit.sink", None, None),
    ("notify", None, None),
    ("watches", None, None),
    ("replicate", None, None),
    ("discover", None, None),
    ("fleet.commands", None, None),
    ("fleet.plugin_allow", None, None),
];

#[test]
fn the_table_of_definition_origins_lists_every_config_block() {
    let mut listed: Vec<&str> = CONFIG_BLOCK_ORIGINS.iter().flat_map(|(names, ..)| names.split(' ')).collect();
    listed.sort_unstable();
    let blocks = schema::all().filter(|(_, key)| key.kind == ValueKind::Any && key.tier == KeySupport::Used);
    assert_eq!(blocks.map(|(path, _)| path).collect::<Vec<_>>(), listed);

    let assigned: Vec<ItemKind> = CONFIG_BLOCK_ORIGINS.iter().filter_map(|(_, kind, _)| *kind).collect();
    // Enumerate `ItemKind` by decoding variant indexes until one fails, so that the loop also covers a newly added
    // kind.
    for kind in (0..).map_while(|index: u8| postcard::from_bytes::<ItemKind>(&[index]).ok()) {
        use ItemKind::{Key, PluginFile, PluginSignature, Policy, Prefix, Query};
        let is_data = [Prefix, Key, Policy, Query, PluginFile, PluginSignature].contains(&kind);
        assert!(is_data != assigned.contains(&kind), "{kind:?}");
    }

    let registering =
        routes::route_metric_names().iter().filter(|name| name.contains("agent") && name.ends_with("/register"));
    let registering: Vec<_> = registering.collect();
    assert_eq!(
        registering.len(),
        CONFIG_BLOCK_ORIGINS.iter().filter_map(|(.., route)| *route).filter(|route| route.contains("agent")).count()
    );
}
