//! For `lictor validate`: checks what each check and template passes to its plugin. Only a mistake that would fail a
//! reload is an error.
//!
//! Precompiled files are skipped, because they are native code.
//!
//! For a plugin with `PluginOrigin::Published`, the servers select the version to run. Validation uses the bundled
//! plugin of the same name instead. That may be a different version, so a schema violation is only a warning.

use agent_daemon::config::Config;
use agent_local::plugin::CheckRunParameters;
use agent_local::plugin::settings::PluginOrigin;
use agent_node_rules::local::Definitions;
use agent_template::settings::TemplateSettings;
use agent_wasm::{Host, WitWorld};

use super::validation::{Mistake, PluginInput, find_mistakes};

/// The size limit of a plugin file, in bytes. Larger files are not loaded.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Validates each plugin check and template. Returns the errors, and adds the warnings to `warnings`.
pub fn plugin_config_errors(
    config: &Config,
    definitions: &Definitions,
    templates: &[TemplateSettings],
    warnings: &mut Vec<String>,
) -> Vec<String> {
    let mut errors = Vec::new();
    for (name, settings) in &config.plugins.declared {
        let uses = uses_of_plugin(name, definitions, templates);
        let Some(file) = uses.first().and_then(|_| read_component(config, name, &settings.origin)) else { continue };
        let inputs: Vec<_> = uses.iter().map(|(_, input)| input).collect();
        for ((user, input), mistake) in uses.iter().zip(find_mistakes(file, &inputs).unwrap_or_default()) {
            let message = match &mistake {
                None => continue,
                Some(Mistake::Schema(violations)) => {
                    format!("{user}: config does not match the schema of plugin {name:?}: {violations}")
                }
                Some(other) => format!("{user}: {other}"),
            };
            match (&settings.origin, mistake, input.world) {
                (PluginOrigin::Published, ..) => {
                    warnings.push(format!("{message} (checked against the bundled version)"))
                }
                (_, Some(Mistake::Schema(_)), WitWorld::HealthCheck) => errors.push(message),
                _ => warnings.push(message),
            }
        }
    }
    errors
}

/// Returns a description and the input of each definition that uses the plugin `name`.
fn uses_of_plugin(name: &str, definitions: &Definitions, templates: &[TemplateSettings]) -> Vec<(String, PluginInput)> {
    let input = |world, config: &str, template| PluginInput {
        world,
        config: serde_json::from_str(config).unwrap_or_default(),
        template,
    };
    let checks = definitions.services.iter().flat_map(|service| &service.checks).chain(&definitions.checks);
    let runs = checks.filter_map(CheckRunParameters::from_spec).filter(|run| run.plugin == name);
    let checks =
        runs.map(|run| (format!("check {:?}", run.check), input(WitWorld::HealthCheck, run.config, String::new())));
    let templates = templates.iter().filter(|template| template.renderer == name).map(|template| {
        let text = super::read_text_file(&template.source).unwrap_or_else(|_| template.contents.clone());
        (format!("template {:?}", template.destination), input(WitWorld::TemplateRenderer, &template.config, text))
    });
    checks.chain(templates).collect()
}

/// Returns `None` if the plugin has no local WebAssembly file that the agent may compile.
fn read_component(config: &Config, name: &str, origin: &PluginOrigin) -> Option<Vec<u8>> {
    let bundled = |stem: &str| config.plugins.directory.join(format!("{stem}.wasm"));
    let paths = match origin {
        PluginOrigin::File(path) => vec![path.clone()],
        PluginOrigin::Bundled | PluginOrigin::Published => vec![bundled(name), bundled(&name.replace('-', "_"))],
        PluginOrigin::Digest(_) | PluginOrigin::Hub { .. } => return None,
    };
    let file = paths.iter().find_map(|path| super::read_bounded_file(path.to_str()?, FILE_BYTES_MAX).ok())?;
    (config.plugins.compile && !Host::is_compiled(&file)).then_some(file)
}
