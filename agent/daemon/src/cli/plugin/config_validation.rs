//! For `lictor validate`: checks the `config` of each plugin check against the plugin's schema, as a reload does.
//!
//! Validation loads the plugin, because only the plugin can report its schema. The plugin runs in the sandbox without
//! grants. Precompiled files are skipped, because they are native code.
//!
//! For a plugin with `PluginOrigin::Published`, the servers select the version to run. Validation uses the bundled
//! plugin of the same name instead. That may be a different version, so a schema violation is only a warning.

use agent_core::local::Definitions;
use agent_core::plugin::Schema;
use agent_local::plugin::CheckRunParameters;
use agent_local::plugin::settings::PluginOrigin;
use agent_wasm::Host;

use crate::config::Config;

/// The size limit of a plugin file, in bytes. Larger files are not loaded.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Validates the config of each plugin check. Returns the errors, and adds the warnings to `warnings`.
pub fn plugin_config_errors(config: &Config, definitions: &Definitions, warnings: &mut Vec<String>) -> Vec<String> {
    let checks = definitions.services.iter().flat_map(|service| &service.checks).chain(&definitions.checks);
    let runs: Vec<CheckRunParameters> = checks.filter_map(CheckRunParameters::from_spec).collect();
    let mut errors = Vec::new();
    for (name, settings) in
        config.plugins.declared.iter().filter(|(name, _)| runs.iter().any(|run| run.plugin == *name))
    {
        let Some(schema) = load_config_schema(config, name, &settings.origin) else { continue };
        for run in runs.iter().filter(|run| run.plugin == name) {
            if let Err(violations) = schema.check(&serde_json::from_str(run.config).unwrap_or_default()) {
                let check = run.check;
                let message =
                    format!("check {check:?}: config does not match the schema of plugin {name:?}: {violations}");
                match settings.origin {
                    PluginOrigin::Published => {
                        warnings.push(format!("{message} (checked against the bundled version)"))
                    }
                    _ => errors.push(message),
                }
            }
        }
    }
    errors
}

/// Loads a plugin and returns its config schema. `None` if the plugin has no local WebAssembly file that this binary
/// can load.
fn load_config_schema(config: &Config, name: &str, origin: &PluginOrigin) -> Option<Schema> {
    let bundled = |stem: &str| config.plugins.directory.join(format!("{stem}.wasm"));
    let paths = match origin {
        PluginOrigin::File(path) => vec![path.clone()],
        PluginOrigin::Bundled | PluginOrigin::Published => vec![bundled(name), bundled(&name.replace('-', "_"))],
        PluginOrigin::Digest(_) | PluginOrigin::Hub { .. } => return None,
    };
    let file = paths.iter().find_map(|path| super::read_bounded_file(path.to_str()?, FILE_BYTES_MAX).ok())?;
    if Host::is_compiled(&file) || !config.plugins.compile {
        return None;
    }
    super::block_on(async { Ok(super::load_trusted_plugin(file).await?.description().schema.clone()) }).ok()
}
