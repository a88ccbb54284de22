//! YAML filters. Ansible uses libyaml, so a port of that library quotes and folds strings in the same way.

mod read;
mod scalar;
mod write;

use crate::arguments::Function;

const OPTIONS: &[&str] = &["indent", "width", "sort_keys", "default_flow_style", "explicit_start", "explicit_end"];

pub const FILTERS: &[Function] = &[
    ("to_yaml", OPTIONS, |_, call| write::document(call, 2, None)),
    ("to_nice_yaml", OPTIONS, |_, call| write::document(call, 4, Some(false))),
    ("from_yaml", &[], |_, call| call.input.as_str().map_or(Ok(call.input.clone()), read::document)),
];
