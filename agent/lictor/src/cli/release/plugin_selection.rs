//! The `-plugins` flag, which has the same values as that of `install.sh`.

use std::collections::BTreeSet;

use agent_cli::command::Failure;

/// The bundled plugins that a release includes.
pub(super) enum PluginSelection {
    All,
    Only(BTreeSet<String>),
}

impl PluginSelection {
    /// Parses the comma-separated values of all `-plugins` flags.
    pub(super) fn parse(lists: &[String]) -> Result<PluginSelection, Failure> {
        let names: Vec<&str> = lists.iter().flat_map(|list| list.split(',')).map(str::trim).collect();
        match names[..] {
            [] | ["all"] => Ok(PluginSelection::All),
            ["none"] => Ok(PluginSelection::Only(BTreeSet::new())),
            _ if names.iter().any(|name| matches!(*name, "" | "all" | "none")) => {
                Err(Failure::new("-plugins must be all, none, or a list of names such as script,ping"))
            }
            _ => Ok(PluginSelection::Only(names.into_iter().map(str::to_owned).collect())),
        }
    }

    pub(super) fn includes(&self, plugin: &str) -> bool {
        match self {
            PluginSelection::All => true,
            PluginSelection::Only(names) => names.contains(plugin),
        }
    }

    /// Fails if a plugin that was selected by name is not among those that `platform` can load.
    pub(super) fn check_available(&self, platform: &str, loadable: &BTreeSet<&str>) -> Result<(), Failure> {
        let PluginSelection::Only(names) = self else { return Ok(()) };
        let Some(missing) = names.iter().find(|name| !loadable.contains(name.as_str())) else { return Ok(()) };
        let remedy = match loadable.is_empty() {
            true => "add its support archive to the -binaries directory".to_owned(),
            false => format!("choose from {}", Vec::from_iter(loadable.iter().copied()).join(", ")),
        };
        Err(Failure::new(format!("-plugins: there is no plugin {missing:?} for {platform}: {remedy}")))
    }
}
