//! Decides which `plugin` block a definition uses if a site gets several blocks for one plugin. See
//! [`agent_fleet_records::desired::plugin_scope`].

use std::collections::{BTreeMap, BTreeSet};

use agent_fleet_records::desired::check::{LabelsBySite, Violation, distinct_selections};
use agent_fleet_records::desired::plugin_scope::{DIFFERENT_PLUGIN_SOURCES_MESSAGE, ScopedPlugin};
use agent_fleet_records::desired::{Assignment, Definition, ItemKind};

use super::items::to_json;
use super::{Diagnostic, Directory};

type ItemName = (ItemKind, String);

impl Directory {
    /// Sets `plugin_scopes` in the definitions that use a plugin with different blocks. Others stay as they are.
    pub(super) fn assign_plugin_scopes(&mut self) {
        let contested = self.plugins_with_different_blocks();
        let mut changes = Vec::new();
        for (position, assignment) in self.revision.assignments.iter().enumerate() {
            for (index, item) in assignment.items.iter().enumerate() {
                let name = (item.kind, item.name.clone());
                let plugins = self.origins[position].used_plugins.get(&name).into_iter().flatten();
                let owners = plugins
                    .filter(|plugin| contested.contains(plugin))
                    .flat_map(|plugin| self.block_owners(position, &name, plugin));
                let plugin_scopes: BTreeSet<_> =
                    owners.map(|owner| self.revision.assignments[owner].name.clone()).collect();
                if !plugin_scopes.is_empty()
                    && let Some(definition) = self.definition(&item.content)
                {
                    changes.push((position, index, Definition { plugin_scopes, ..definition }));
                }
            }
        }
        for (position, index, definition) in changes {
            self.revision.assignments[position].items[index].content = self.contents.add(to_json(&definition));
        }
    }

    fn plugins_with_different_blocks(&self) -> BTreeSet<&String> {
        let mut blocks = BTreeMap::<_, BTreeSet<_>>::new();
        for assignment in self.revision.shared_assignments() {
            for item in assignment.items.iter().filter(|item| item.kind == ItemKind::Plugin) {
                blocks.entry((assignment.tier, &item.name)).or_default().insert(item.content);
            }
        }
        blocks.into_iter().filter(|(_, contents)| contents.len() > 1).map(|((_, name), _)| name).collect()
    }

    /// Returns the assignments whose block for `plugin` applies to a definition of the assignment at `position`.
    ///
    /// That is the assignment itself, and any other with the same definition and block, so that equal definitions stay
    /// equal. An override without a block inherits the block of the definition that it replaces.
    fn block_owners(&self, position: usize, (kind, name): &ItemName, plugin: &str) -> Vec<usize> {
        let contents = |of: &Assignment| Some((of.content_of(ItemKind::Plugin, plugin)?, of.content_of(*kind, name)?));
        let own = contents(&self.revision.assignments[position]);
        let shared = self.revision.shared_assignments();
        let is_owner =
            |other: &usize| contents(&shared[*other]).is_some_and(|other| own.is_none_or(|own| own == other));
        (0..shared.len()).filter(is_owner).collect()
    }

    /// Warns about each override that declares a plugin for a definition of its own. Its author probably means to add
    /// grants, but the block also replaces those of other definitions.
    pub(super) fn replaced_grant_warnings(&self) -> Vec<Diagnostic> {
        let assignments = &self.revision.assignments;
        let mut warnings = Vec::new();
        for (assignment, origin) in assignments.iter().zip(&self.origins) {
            for plugin in origin.used_plugins.values().flatten().collect::<BTreeSet<_>>() {
                let Some(block) = assignment.content_of(ItemKind::Plugin, plugin) else { continue };
                let mut lower = assignments.iter().zip(&self.origins).take_while(|(it, _)| it.tier < assignment.tier);
                let replaced = lower.find(|(other, its)| {
                    let mut kept = its.used_plugins.iter().filter(|(item, _)| !origin.lines.contains_key(*item));
                    other.content_of(ItemKind::Plugin, plugin).is_some_and(|other| other != block)
                        && kept.any(|(_, plugins)| plugins.contains(plugin))
                });
                warnings.extend(replaced.map(|(other, _)| {
                    origin.location.diagnostic(format!(
                        "the block for the plugin {plugin:?} also replaces the grants of {}: to keep both, use an \
                         assignment without override",
                        other.title()
                    ))
                }));
            }
        }
        warnings
    }

    /// Finds blocks that cannot share a loaded plugin, and definitions that could mean any of several blocks.
    pub(super) fn check_plugin_scopes(&self, sites: &LabelsBySite) -> Vec<Violation> {
        let current = sites.iter().map(|(name, labels)| self.revision.matching_assignment_positions(name, labels));
        let selections: BTreeSet<_> =
            current.chain(distinct_selections(&self.revision, &LabelsBySite::new())).collect();
        let mut found = BTreeMap::new();
        for selection in &selections {
            for scoped in self.revision.scoped_plugins(selection) {
                for &position in selection {
                    let problems = self.scope_problems(selection, position, &scoped).into_iter();
                    found.extend(problems.map(|(item, message)| ((position, item), (scoped.position, message))));
                }
            }
        }
        let violation = |((position, item), (other, message))| Violation {
            assignment: Some(position),
            item: Some(item),
            other: Some(other),
            message,
        };
        found.into_iter().map(violation).collect()
    }

    fn scope_problems(
        &self,
        selection: &[usize],
        position: usize,
        scoped: &ScopedPlugin<'_>,
    ) -> Vec<(ItemName, String)> {
        let plugin = &scoped.item.name;
        if let Some(source) = self.plugin_source(position, plugin) {
            let differs = position > scoped.position && self.plugin_source(scoped.position, plugin) != Some(source);
            let problem = ((ItemKind::Plugin, plugin.clone()), DIFFERENT_PLUGIN_SOURCES_MESSAGE.to_owned());
            return differs.then_some(problem).into_iter().collect();
        }
        let message = format!(
            "a site gets different blocks for the plugin {plugin:?}, and none belongs to this definition: put the \
             definition into an assignment with its own plugin block"
        );
        let has_owner = |item| self.block_owners(position, item, plugin).iter().any(|owner| selection.contains(owner));
        let users = self.origins[position]
            .used_plugins
            .iter()
            .filter(|(item, plugins)| plugins.contains(plugin) && !has_owner(*item));
        users.map(|(item, _)| (item.clone(), message.clone())).collect()
    }
}
