//! Validates the checks and templates of a directory with the plugins that they use.
//!
//! A mistake is an error if every plugin that the directory assigns under that name finds it. If this machine lacks a
//! plugin, or the sites may run another one, there is only a warning.

use std::collections::BTreeMap;
use std::path::Path;

use agent_core::state::blob::BlobRef;
use agent_daemon::plugin_updates::bundled;
use agent_fleet_records::desired::ItemKind;
use agent_wasm::{Host, PLATFORM};

use super::plugin_uses::PluginUse;
use super::{Diagnostic, Directory, SourceLocation};
use crate::cli::plugin::validation::{Mistake, find_mistakes};
use crate::cli::plugin::{missing_bundled_plugin_message, script_file};

/// Where the sites get a plugin.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PluginSource {
    /// A file of the directory.
    File(BlobRef),
    Bundled,
    /// The site's plugin store or own configuration, or else the bundled plugin. Holds the block's `digest`.
    Site(Option<String>),
}

/// The results of [`Directory::validate_with_plugins`], sorted by file and line.
#[derive(Default)]
pub struct Findings {
    /// The mistakes that would fail at the sites.
    pub errors: Vec<Diagnostic>,
    /// The possible mistakes, and the plugins that could not be asked.
    pub warnings: Vec<Diagnostic>,
}

impl Directory {
    /// Returns the source in the `plugin` block of the assignment at `position`, if it has such a block.
    pub(super) fn plugin_source(&self, position: usize, plugin: &str) -> Option<PluginSource> {
        let assignment = &self.revision.assignments[position];
        let block = self.definition(&assignment.content_of(ItemKind::Plugin, plugin)?)?.body;
        Some(match assignment.content_of(ItemKind::PluginFile, plugin) {
            Some(file) => PluginSource::File(file),
            None if block["bundled"] == true || block["bundled"] == "true" => PluginSource::Bundled,
            None => PluginSource::Site(block["digest"].as_str().map(str::to_owned)),
        })
    }

    /// Validates all uses of plugins. `installed` is the directory of this machine's bundled plugins.
    pub fn validate_with_plugins(&self, installed: &Path) -> Findings {
        let mut findings = Findings::default();
        for (name, sources) in self.sources_by_plugin() {
            let uses: Vec<_> = self.plugin_uses.iter().filter(|one| one.plugin == name).collect();
            let mut results = Vec::new();
            for (source, location) in &sources {
                match self.ask_plugin(name, source, installed, &uses) {
                    Ok(mistakes) => results.push((source, mistakes)),
                    Err(reason) => findings
                        .warnings
                        .push(location.diagnostic(format!("plugin {name:?} and its uses were not checked: {reason}"))),
                }
            }
            for (index, plugin_use) in uses.iter().enumerate() {
                let found: Vec<_> = results
                    .iter()
                    .filter_map(|(source, mistakes)| Some((*source, mistakes[index].as_ref()?)))
                    .collect();
                let is_uncertain = |one: &(&PluginSource, &Mistake)| {
                    matches!(one, (PluginSource::Site(_), Mistake::Kind(_) | Mistake::Schema(_)))
                };
                let is_error = found.len() == sources.len() && !found.iter().any(is_uncertain);
                let list = if is_error { &mut findings.errors } else { &mut findings.warnings };
                list.extend(found.iter().map(|(_, mistake)| plugin_use.diagnose(mistake)));
            }
        }
        for list in [&mut findings.errors, &mut findings.warnings] {
            list.sort();
            list.dedup();
        }
        findings
    }

    /// Returns the distinct sources of each plugin that is declared or used, with a line that names the plugin.
    fn sources_by_plugin(&self) -> BTreeMap<&str, BTreeMap<PluginSource, SourceLocation>> {
        let mut plugins = BTreeMap::<&str, BTreeMap<_, _>>::new();
        for (position, origin) in self.origins.iter().enumerate() {
            for ((_, name), line) in origin.lines.iter().filter(|((kind, _), _)| *kind == ItemKind::Plugin) {
                let source = self.plugin_source(position, name);
                plugins.entry(name).or_default().extend(source.map(|source| (source, origin.location.at(*line))));
            }
        }
        for PluginUse { plugin, location, .. } in &self.plugin_uses {
            plugins.entry(plugin).or_insert_with(|| [(PluginSource::Site(None), location.clone())].into());
        }
        plugins
    }

    fn ask_plugin(
        &self,
        name: &str,
        source: &PluginSource,
        installed: &Path,
        uses: &[&PluginUse],
    ) -> Result<Vec<Option<Mistake>>, String> {
        let file = match source {
            PluginSource::File(blob) => {
                let component = self.content(blob).filter(|file| !Host::is_compiled(file));
                component.ok_or("a precompiled file is native code, which only the sites run")?.to_vec()
            }
            // A site can declare the plugin that runs scripts under any name.
            PluginSource::Site(_) if uses.iter().any(|one| one.has_script_file()) => {
                read_bundled(installed, script_file::PLUGIN_NAME)?
            }
            PluginSource::Site(_) | PluginSource::Bundled => read_bundled(installed, name)?,
        };
        let inputs: Vec<_> = uses.iter().map(|one| &one.input).collect();
        if inputs.is_empty() { Ok(Vec::new()) } else { find_mistakes(file, &inputs) }
    }
}

fn read_bundled(directory: &Path, name: &str) -> Result<Vec<u8>, String> {
    agent_core::state::plugin::check_name(name).map_err(|error| error.to_string())?;
    let offer = bundled::find(directory, name, &PLATFORM).map_err(|error| error.to_string())?;
    Ok(offer.ok_or_else(|| missing_bundled_plugin_message(directory, name))?.files.swap_remove(0).into())
}
