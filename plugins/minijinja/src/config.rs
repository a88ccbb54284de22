//! The plugin's config, which `config.schema.json` describes.

use std::collections::BTreeMap;

use minijinja::Value;
use serde::Deserialize;

#[derive(Default, Deserialize)]
pub struct Config {
    /// Not a `serde_json::Value`, which would sort the keys of maps.
    pub vars: Option<Value>,
    /// The text of each file that the template can include or import, by name.
    #[serde(default)]
    pub files: BTreeMap<String, String>,
    pub dialect: Option<Dialect>,
    pub trim_blocks: Option<bool>,
    pub lstrip_blocks: Option<bool>,
    pub keep_trailing_newline: Option<bool>,
}

/// The program that a template was written for.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dialect {
    Lictor,
    Jinja2,
    Ansible,
}
