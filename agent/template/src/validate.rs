//! Checks an agent's templates for `lictor validate`. Finds only the errors that can be detected without querying data.

use std::cell::Cell;

use agent_render::language::{FunctionError, Functions};
use agent_render::{Delimiters, Dialect, Template, Value};

use super::prepare::{load_template_source, read_template_text};
use super::settings::{Settings, TemplateSettings};

/// Returns one warning for each template that cannot be rendered as configured. Blocks while reading the source files.
pub fn collect_template_warnings(settings: &Settings) -> Vec<String> {
    let warning = |template: &TemplateSettings| {
        let mistake = check_template_is_renderable(template, settings.vault.is_some()).err()?;
        Some(format!("the template for {} cannot be rendered: {mistake}", template.destination))
    };
    settings.templates.iter().filter_map(warning).collect()
}

fn check_template_is_renderable(template: &TemplateSettings, has_vault: bool) -> Result<(), String> {
    let text = read_template_text(template)?;
    if !template.renderer.is_empty() {
        return Ok(());
    }
    load_template_source(template)?;
    let for_each = format!("{{{{ {} }}}}", template.for_each.trim().trim_matches(['{', '}']));
    if !has_vault && (calls_vault(text, &template.delimiters) || calls_vault(for_each, &Delimiters::default())) {
        return Err("it reads from Vault, which is not configured: add a vault block, and set its address or the \
                    agent's VAULT_ADDR"
            .to_owned());
    }
    Ok(())
}

fn calls_vault(text: String, delimiters: &Delimiters) -> bool {
    let calls = VaultCallDetector::default();
    Template::parse("", text, delimiters, &calls).is_ok() && calls.0.get()
}

/// Records whether the parser looks up a Vault function.
#[derive(Default)]
struct VaultCallDetector(Cell<bool>);

impl Functions for VaultCallDetector {
    fn knows(&self, name: &str) -> bool {
        self.0.set(self.0.get() || matches!(name, "secret" | "secrets" | "pkiCert"));
        Dialect::ConsulTemplate.knows(name)
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError> {
        Dialect::ConsulTemplate.call(name, arguments)
    }

    fn execute_template(&self) -> &'static str {
        Dialect::ConsulTemplate.execute_template()
    }
}
