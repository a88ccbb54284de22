//! Reads and parses the templates of a runner. All functions block.

use std::sync::Arc;

use agent_compat::go::format_io_error;
use agent_compat::text;
use agent_node_rules::plugin::render::RenderRequest;
use agent_render::{Dialect, ForEach, Renderer, Template, TemplateError, TemplateSpec};
use agent_runtime::unit_sandbox::explain_failed_read;

use super::input_file::read_input_file;
use super::key_names::KeyNames;
use super::plugin::PluginTemplate;
use super::quarantine::TemplateQuarantines;
use super::settings::{Settings, TemplateSettings};

/// The parsed templates, ready to run.
pub(crate) struct PreparedTemplates {
    pub renderer: Renderer,
    /// For each template in `renderer`, its index in `Settings::templates`.
    pub places: Vec<usize>,
    pub by_plugin: Vec<PluginTemplate>,
    /// Templates that failed to load with a non-fatal error, and the errors.
    pub unusable: Vec<(usize, String)>,
    pub quarantines: TemplateQuarantines,
    /// Quarantined templates, and the reasons.
    pub disabled: Vec<(usize, String)>,
    pub key_names: Arc<KeyNames>,
}

/// Reads and parses the templates as a runner without plugins would. This function blocks.
///
/// # Errors
/// Returns the error that would stop the runner at startup.
pub fn check_templates(settings: &Settings) -> Result<(), String> {
    prepare_templates(settings, None).map(drop)
}

/// Reads all templates. `identity` is the node and datacenter that are passed to plugins.
pub(crate) fn prepare_templates(
    settings: &Settings,
    identity: Option<(String, String)>,
) -> Result<PreparedTemplates, String> {
    let renderer = Renderer::new(Vec::new());
    let (places, unusable, quarantines, disabled, key_names) = Default::default();
    let mut prepared =
        PreparedTemplates { renderer, places, by_plugin: Vec::new(), unusable, quarantines, disabled, key_names };
    let mut key_names = KeyNames::default();
    let mut sources = Vec::new();
    for (place, template) in settings.templates.iter().enumerate() {
        let mut add_key_names = |text: &str| {
            if template.options.hides_values {
                [text, &template.for_each, &template.config].into_iter().for_each(|it| key_names.add_template_text(it));
            }
        };
        let read = match template.renderer.as_str() {
            "" => read_template_text(template).and_then(|text| {
                add_key_names(&text);
                sources.push(parse(template, &text)?);
                prepared.places.push(place);
                if let Some(quarantine) = prepared.quarantines.add_template(&text) {
                    prepared.disabled.push((place, format!("{}: the template is {quarantine}", template.name())));
                }
                Ok(())
            }),
            _ => prepare_plugin_template(place, template, identity.clone())
                .inspect(|template| add_key_names(&template.request.template))
                .map(|template| prepared.by_plugin.push(template)),
        };
        match read {
            Err(reason) if template.error_fatal => return Err(reason),
            Err(reason) => prepared.unusable.push((place, reason)),
            Ok(()) => {}
        }
    }
    prepared.renderer = Renderer::new(sources);
    prepared.key_names = Arc::new(key_names);
    Ok(prepared)
}

/// Reads and parses a template for the renderer.
pub(crate) fn load_template_source(settings: &TemplateSettings) -> Result<TemplateSpec, String> {
    parse(settings, &read_template_text(settings)?)
}

fn parse(settings: &TemplateSettings, text: &str) -> Result<TemplateSpec, String> {
    let said = |error: TemplateError| error.to_string();
    let template = Template::parse(settings.name(), text, &settings.delimiters, &Dialect::ConsulTemplate);
    let for_each = match settings.for_each.as_str() {
        "" => None,
        elements => Some(ForEach::parse(elements, &settings.destination).map_err(said)?),
    };
    Ok(TemplateSpec {
        template: template.map_err(said)?,
        for_each,
        options: settings.options.clone(),
        wait: settings.wait,
    })
}

/// Prepares a template that a plugin renders.
fn prepare_plugin_template(
    place: usize,
    settings: &TemplateSettings,
    identity: Option<(String, String)>,
) -> Result<PluginTemplate, String> {
    let plugin = settings.renderer.clone();
    let Some((node, datacenter)) = identity else {
        return Err(format!(
            "template.renderer: plugin {plugin:?} can only run inside an agent; move this template \
             block to an agent's configuration file"
        ));
    };
    let config = settings.config.clone();
    let template = read_template_text(settings)?;
    let request = RenderRequest { config, template, node, datacenter };
    Ok(PluginTemplate {
        place,
        plugin,
        subject: settings.destination.clone(),
        request,
        hides_values: settings.options.hides_values,
    })
}

/// Returns the text of a template, from its file or from the configuration.
pub(crate) fn read_template_text(settings: &TemplateSettings) -> Result<String, String> {
    if settings.source.is_empty() {
        return Ok(settings.contents.clone());
    }
    let path = &settings.source;
    let said = |reason: String| format!("failed to read template: {reason}");
    let failed = |error| said(explain_failed_read(format!("open {path}: {}", format_io_error(&error)), path.as_ref()));
    let bytes = read_input_file(path).map_err(failed)?;
    text::decode(&bytes).map(|text| text.into_owned()).map_err(|error| said(format!("{path}: {error}")))
}
