//! These tests list where each kind of definition can come from. The corresponding table of each definition's fields
//! and effects is in `agent-api`.

use agent_core::fleet::desired::ItemKind;
use agent_endpoints::routes;

use super::schema::{self, KeySupport, Kind};

/// The configuration blocks. Each row has the block's names, its `ItemKind` if a hub can assign the block, and its HTTP
/// registration route if one exists. A block with neither an `ItemKind` nor a route comes only from the node's files,
/// so it may use all of the agent's permissions.
const BLOCKS: [(&str, Option<ItemKind>, Option<&str>); 14] = [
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
fn the_origins_table_lists_every_kind_of_definition() {
    let mut listed: Vec<&str> = BLOCKS.iter().flat_map(|(names, ..)| names.split(' ')).collect();
    listed.sort_unstable();
    let blocks = schema::all().filter(|(_, key)| key.kind == Kind::Any && key.tier == KeySupport::Used);
    assert_eq!(blocks.map(|(path, _)| path).collect::<Vec<_>>(), listed);

    let assigned: Vec<ItemKind> = BLOCKS.iter().filter_map(|(_, kind, _)| *kind).collect();
    // Enumerate `ItemKind` by decoding variant indexes until one fails, so that the loop also covers a newly added
    // kind.
    for kind in (0..).map_while(|index: u8| postcard::from_bytes::<ItemKind>(&[index]).ok()) {
        use ItemKind::{Key, PluginFile, PluginSignature, Policy, Prefix};
        let is_data = [Prefix, Key, Policy, PluginFile, PluginSignature].contains(&kind);
        assert!(is_data != assigned.contains(&kind), "{kind:?}");
    }

    let registering =
        routes::route_metric_names().iter().filter(|name| name.contains("agent") && name.ends_with("/register"));
    let registering: Vec<_> = registering.collect();
    assert_eq!(
        registering.len(),
        BLOCKS.iter().filter_map(|(.., route)| *route).filter(|route| route.contains("agent")).count()
    );
}
