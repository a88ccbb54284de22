//! JSON, YAML and TOML output that matches Go's libraries, so that rendered files do not change when a user migrates
//! from consul-template.

pub mod json;
pub mod toml;
pub mod yaml;
