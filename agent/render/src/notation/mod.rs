//! JSON, YAML and TOML output that matches Go's libraries, so rendered files do not change after a migration.

pub mod json;
pub mod toml;
pub mod yaml;
