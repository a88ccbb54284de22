//! A renderer for Jinja templates. The request contains the template, and the config's `vars` are the template's
//! variables.
//!
//! A template gives the text that Jinja2 or Ansible gives, or an error that names the line. minijinja parses and runs
//! it. Where minijinja differs from Python, [`program`] redirects it to [`python`], and [`filters`] replaces filters.

mod arguments;
mod catalog;
mod config;
mod environment;
mod error;
mod files;
mod filters;
mod program;
mod python;
mod source;
mod template;
#[cfg(test)]
mod tests;
mod tokens;
mod variables;

use lictor_plugin::{Error, File, Rendering, Result};
use minijinja::context;

use crate::config::Config;

lictor_plugin::renderer! {
    summary: "Renders a Jinja template, with functions for services and keys.",
    schema: include_str!("../config.schema.json"),
    render: render,
}

lictor_plugin::validator! { validate: template::validate }

fn render(config: Config, rendering: Rendering) -> Result<Vec<File>> {
    let agent = context! { node => rendering.node, datacenter => rendering.datacenter };
    let text = template::render(config, &rendering.template, agent).map_err(|problem| match problem.line {
        Some(line) => Error::msg(format!("line {line}: {}", problem.message)),
        None => Error::msg(problem.message),
    })?;
    Ok(vec![File::destination(text)])
}
