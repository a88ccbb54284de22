//! Values as JSON, YAML and TOML, written as Go's libraries write them, since files must not change with the tool.

pub mod json;
pub mod toml;
pub mod yaml;
