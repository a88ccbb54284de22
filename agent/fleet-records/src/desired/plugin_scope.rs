//! Lets several assignments declare one plugin, each with its own grants and limits.
//!
//! A bundle has one item for each name, so the block of the last assignment becomes the item `NAME`. Each different
//! block of the same tier becomes a *scoped* item, `NAME/ASSIGNMENT`. A definition uses a scoped block if its
//! `plugin_scopes` list that assignment. A higher tier replaces all blocks of the lower tiers.
//!
//! Scoped items are derived for each site, and are not in the manifest. A site that gets only one of the blocks has
//! none.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use agent_core::state::plugin::check_name;

use super::{Assignment, Item, ItemKind, Revision};

/// The error for blocks that cannot share one loaded version.
pub const DIFFERENT_PLUGIN_SOURCES_MESSAGE: &str =
    "another assignment gives the same site this plugin from another source: set bundled or digest alike in both";

/// A `plugin` block that applies only to the definitions of its own assignment.
pub struct ScopedPlugin<'a> {
    /// The index of the assignment in `Revision::assignments`.
    pub position: usize,
    /// The block in that assignment.
    pub item: &'a Item,
    /// The name of the item in the bundle.
    pub name: String,
}

/// Returns the item name of a scoped block, which is also the name of its alias on a node.
pub fn scoped_name(plugin: &str, assignment: &str) -> String {
    match check_name(assignment) {
        Ok(()) => format!("{plugin}/{assignment}"),
        Err(_) => format!("{plugin}/{}", &Digest::of(assignment.as_bytes()).hex()[..12]),
    }
}

/// Returns the plugin that a scoped or ordinary `plugin` item declares.
pub fn declared_plugin(item: &str) -> &str {
    item.split_once('/').filter(|(_, scope)| check_name(scope).is_ok()).map_or(item, |(plugin, _)| plugin)
}

/// Whether the block of `earlier` can be scoped. Its grants must not go to a file that only the other block names.
pub(super) fn can_share(plugin: &str, earlier: &Assignment, later: &Assignment) -> bool {
    let file = |assignment: &Assignment| assignment.content_of(ItemKind::PluginFile, plugin);
    earlier.tier == later.tier && file(earlier) == file(later)
}

impl Revision {
    /// Returns the scoped blocks of a site. `selection` has the sorted indexes of the site's assignments.
    pub fn scoped_plugins(&self, selection: &[usize]) -> Vec<ScopedPlugin<'_>> {
        let mut last_blocks = BTreeMap::new();
        let mut scoped = Vec::new();
        for &position in selection.iter().rev() {
            let assignment = &self.assignments[position];
            for item in assignment.items.iter().filter(|item| item.kind == ItemKind::Plugin) {
                let (last, content) = *last_blocks.entry(&item.name).or_insert((assignment, item.content));
                if content != item.content && can_share(&item.name, assignment, last) {
                    let name = scoped_name(&item.name, &assignment.name);
                    scoped.push(ScopedPlugin { position, item, name });
                }
            }
        }
        scoped
    }
}
