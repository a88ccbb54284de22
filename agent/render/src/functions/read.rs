//! Functions that read keys, services, nodes and files.
//!
//! Each function records a dependency and returns the dependency's current value, if known.

use super::arguments::Arguments;
use super::{ANY_ARGUMENT_COUNT, Function, RenderScope, function, variadic_function};
use crate::api_query::field_str;
use crate::dependency::Dependency;
use crate::language::{FunctionError, Value};
use crate::secrecy::is_secret_name;

pub const FUNCTIONS: &[Function] = &[
    variadic_function("caLeaf", 0, 1, |scope, given| match given.count() {
        0 => Ok(Value::Nil),
        _ => Ok(scope.read(Dependency::Leaf { service: given.text(0)?.into_owned() }).unwrap_or(Value::Nil)),
    }),
    variadic_function("caRoots", 0, ANY_ARGUMENT_COUNT, |scope, _| {
        Ok(scope.read(Dependency::Roots).unwrap_or(Value::Nil))
    }),
    variadic_function("connect", 0, ANY_ARGUMENT_COUNT, |scope, given| read_service_instances(scope, given, true)),
    variadic_function("datacenters", 0, 1, |scope, given| {
        let only_reachable = match (given.count(), given.value(0)) {
            (0, _) => false,
            (_, Value::Bool(on)) => *on,
            (_, other) => return Err(super::arguments::wrong_type("bool", other)),
        };
        scope.read_list_or_empty(Dependency::Datacenters { only_reachable })
    }),
    function("file", 1, |scope, given| match given.text(0)?.trim() {
        "" => Ok(Value::from("")),
        path => {
            let file = Dependency::File { path: path.to_owned(), sandbox: scope.options.sandbox.clone() };
            Ok(scope.read(file).unwrap_or_else(|| Value::from("")))
        }
    }),
    function("key", 1, |scope, given| match &*given.text(0)? {
        "" => Ok(Value::from("")),
        path => {
            let key = Dependency::parse_key(path)?;
            // `Value::Nil` means that the key does not exist. Treat it like a value that has not arrived yet, so that
            // the template waits until the key exists.
            Ok(scope
                .read(key.clone())
                .filter(|value| *value != Value::Nil)
                .unwrap_or_else(|| scope.mark_dependency_missing(key)))
        }
    }),
    function("keyExists", 1, |scope, given| match &*given.text(0)? {
        "" => Ok(Value::Bool(false)),
        path => Ok(Value::Bool(scope.read(Dependency::parse_key(path)?).is_some_and(|value| value != Value::Nil))),
    }),
    function("keyOrDefault", 2, |scope, given| {
        let path = given.text(0)?;
        let otherwise = Value::Text(given.bytes(1)?.clone());
        if path.is_empty() {
            return Ok(otherwise);
        }
        Ok(scope.read(Dependency::parse_key(&path)?).filter(Value::is_true).unwrap_or(otherwise))
    }),
    function("ls", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_top_level_key, false)),
    variadic_function("node", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        let node = Dependency::parse_node(&given.strings_starting_at(0)?.concat())?;
        Ok(scope.read(node).unwrap_or(Value::Nil))
    }),
    variadic_function("nodes", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list_or_empty(Dependency::parse_nodes(&given.strings_starting_at(0)?.concat())?)
    }),
    variadic_function("peerings", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list_or_empty(Dependency::parse_peerings(&given.strings_starting_at(0)?.concat())?)
    }),
    function("safeLs", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_top_level_key, true)),
    function("safeTree", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_leaf_key, true)),
    variadic_function("service", 0, ANY_ARGUMENT_COUNT, |scope, given| read_service_instances(scope, given, false)),
    variadic_function("services", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list_or_empty(Dependency::parse_services(&given.strings_starting_at(0)?.concat())?)
    }),
    function("tree", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_leaf_key, false)),
    // Define the functions for Consul Enterprise and Nomad too, so that calling one returns a specific error instead of
    // an undefined-function error.
    variadic_function("exportedServices", 0, ANY_ARGUMENT_COUNT, |_, _| reject_enterprise_function()),
    variadic_function("importedServices", 0, ANY_ARGUMENT_COUNT, |_, _| reject_enterprise_function()),
    variadic_function("partitions", 0, ANY_ARGUMENT_COUNT, |_, _| reject_enterprise_function()),
    variadic_function("nomadService", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
    variadic_function("nomadServices", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
    variadic_function("nomadVar", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
    variadic_function("nomadVarExists", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
    variadic_function("nomadVarList", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
    variadic_function("nomadVarListSafe", 0, ANY_ARGUMENT_COUNT, |_, _| reject_nomad_function()),
];

fn reject_enterprise_function() -> Result<Value, FunctionError> {
    Err("admin partitions are a Consul Enterprise feature that lictor does not support".into())
}

fn reject_nomad_function() -> Result<Value, FunctionError> {
    Err("Nomad is not supported: render this template with consul-template".into())
}

impl RenderScope<'_> {
    /// Records that the template uses `dependency`, and returns the value fetched for it. If there is none yet, records
    /// the dependency as missing, which makes the render incomplete.
    pub(super) fn read(&mut self, dependency: Dependency) -> Option<Value> {
        if let Dependency::Key { path, .. } | Dependency::File { path, .. } = &dependency {
            self.rendering.uses_secrets |= is_secret_name(path);
        }
        let dependency = dependency.with_token(self.options.token);
        let known = self.facts.get(&dependency).cloned();
        if known.is_none() {
            self.rendering.missing.insert(dependency.clone());
        }
        self.rendering.used.insert(dependency);
        known
    }

    fn read_list_or_empty(&mut self, dependency: Dependency) -> Result<Value, FunctionError> {
        Ok(self.read(dependency).unwrap_or_else(|| Value::list([])))
    }

    /// Marks the render as incomplete until `dependency` changes.
    fn mark_dependency_missing(&mut self, dependency: Dependency) -> Value {
        self.rendering.missing.insert(dependency.with_token(self.options.token));
        Value::from("")
    }
}

fn read_service_instances(
    scope: &mut RenderScope<'_>,
    given: &Arguments<'_>,
    is_mesh: bool,
) -> Result<Value, FunctionError> {
    let written = given.strings_starting_at(0)?.join("|");
    if written.is_empty() {
        return Ok(Value::list([]));
    }
    scope.read_list_or_empty(Dependency::parse_service(&written, is_mesh)?)
}

/// Whether `key`, which is relative to the listed KV prefix, is directly under that prefix.
fn is_top_level_key(key: &str) -> bool {
    !key.is_empty() && !key.contains('/')
}

/// Whether a path names a key rather than a directory.
fn is_leaf_key(key: &str) -> bool {
    !key.is_empty() && !key.ends_with('/')
}

/// Returns the KV pairs under `prefix` whose keys match `wanted`. If there are none and `must_be_some` is set, marks
/// the render as incomplete, so that it waits for a pair.
fn read_kv_pairs(
    scope: &mut RenderScope<'_>,
    prefix: &str,
    wanted: fn(&str) -> bool,
    must_be_some: bool,
) -> Result<Value, FunctionError> {
    if prefix.is_empty() {
        return Ok(Value::list([]));
    }
    let keys = Dependency::parse_keys(prefix)?;
    let found = match scope.read(keys.clone()) {
        Some(Value::List(pairs)) => Value::list(pairs.iter().filter(|pair| wanted(&field_str(pair, "Key"))).cloned()),
        _ => Value::list([]),
    };
    if let Value::List(pairs) = &found {
        scope.rendering.uses_secrets |= pairs.iter().any(|pair| is_secret_name(&field_str(pair, "Key")));
    }
    if must_be_some && !found.is_true() {
        scope.mark_dependency_missing(keys);
    }
    Ok(found)
}
