//! The `discover` blocks, which register the services that plugins find.

use agent_local::discovery::{DiscovererDeclarations, settings};
use agent_local::plugin::PluginDeclarations;

use super::build::SettingsReader;

/// Reads the `discover` blocks. Errors are collected in `reader`.
pub(super) fn read_discover_blocks(
    reader: &mut SettingsReader<'_>,
    plugins: &PluginDeclarations,
) -> DiscovererDeclarations {
    settings::parse_discover_blocks(&reader.document.definitions("discover"), plugins).unwrap_or_else(|error| {
        reader.mistakes.push(error.to_string());
        DiscovererDeclarations::new()
    })
}
