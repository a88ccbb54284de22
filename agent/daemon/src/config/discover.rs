//! The `discover` blocks, which register the services that plugins find.

use agent_local::discovery::{DiscoverDeclarations, settings};
use agent_local::plugin::PluginDeclarations;

use super::build::Reader;

/// Reads the `discover` blocks. Errors are collected in `reader`.
pub(super) fn read_discover_blocks(reader: &mut Reader<'_>, plugins: &PluginDeclarations) -> DiscoverDeclarations {
    settings::parse_discover_blocks(&reader.document.definitions("discover"), plugins).unwrap_or_else(|error| {
        reader.mistakes.push(error.to_string());
        DiscoverDeclarations::new()
    })
}
