//! Functions that read keys, services, nodes and files.
//!
//! Each function records a dependency and returns the dependency's current value, if known.

use super::arguments::Arguments;
use super::{ANY_ARGUMENT_COUNT, Function, Scope, function, variadic};
use crate::answer::field_text;
use crate::dependency::Dependency;
use crate::language::{FunctionError, Value};

pub const FUNCTIONS: &[Function] = &[
    variadic("caLeaf", 0, 1, |scope, given| match given.count() {
        0 => Ok(Value::Nil),
        _ => Ok(scope.read(Dependency::Leaf { service: given.text(0)?.into_owned() }).unwrap_or(Value::Nil)),
    }),
    variadic("caRoots", 0, ANY_ARGUMENT_COUNT, |scope, _| Ok(scope.read(Dependency::Roots).unwrap_or(Value::Nil))),
    variadic("connect", 0, ANY_ARGUMENT_COUNT, |scope, given| read_service_instances(scope, given, true)),
    variadic("datacenters", 0, 1, |scope, given| {
        let only_reachable = match (given.count(), given.value(0)) {
            (0, _) => false,
            (_, Value::Bool(on)) => *on,
            (_, other) => return Err(super::arguments::wrong_type("bool", other)),
        };
        scope.read_list(Dependency::Datacenters { only_reachable })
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
            let key = Dependency::key(path)?;
            // Treat a nonexistent key as a missing dependency, so that the template waits until the key exists.
            Ok(scope
                .read(key.clone())
                .filter(|value| *value != Value::Nil)
                .unwrap_or_else(|| scope.mark_dependency_missing(key)))
        }
    }),
    function("keyExists", 1, |scope, given| match &*given.text(0)? {
        "" => Ok(Value::Bool(false)),
        path => Ok(Value::Bool(scope.read(Dependency::key(path)?).is_some_and(|value| value != Value::Nil))),
    }),
    function("keyOrDefault", 2, |scope, given| {
        let (path, otherwise) = (given.text(0)?, Value::Text(given.bytes(1)?.clone()));
        if path.is_empty() {
            return Ok(otherwise);
        }
        Ok(scope.read(Dependency::key(&path)?).filter(Value::is_true).unwrap_or(otherwise))
    }),
    function("ls", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_direct_child, false)),
    variadic("node", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        let node = Dependency::node(&given.strings_from(0)?.concat())?;
        Ok(scope.read(node).unwrap_or(Value::Nil))
    }),
    variadic("nodes", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list(Dependency::nodes(&given.strings_from(0)?.concat())?)
    }),
    variadic("peerings", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list(Dependency::peerings(&given.strings_from(0)?.concat())?)
    }),
    function("safeLs", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_direct_child, true)),
    function("safeTree", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_non_directory_key, true)),
    variadic("service", 0, ANY_ARGUMENT_COUNT, |scope, given| read_service_instances(scope, given, false)),
    variadic("services", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        scope.read_list(Dependency::services(&given.strings_from(0)?.concat())?)
    }),
    function("tree", 1, |scope, given| read_kv_pairs(scope, &given.text(0)?, is_non_directory_key, false)),
    // Define the functions for Consul Enterprise and Nomad too, so that calling one returns a specific error instead of
    // an undefined-function error.
    variadic("exportedServices", 0, ANY_ARGUMENT_COUNT, |_, _| enterprise_unsupported()),
    variadic("importedServices", 0, ANY_ARGUMENT_COUNT, |_, _| enterprise_unsupported()),
    variadic("partitions", 0, ANY_ARGUMENT_COUNT, |_, _| enterprise_unsupported()),
    variadic("nomadService", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
    variadic("nomadServices", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
    variadic("nomadVar", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
    variadic("nomadVarExists", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
    variadic("nomadVarList", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
    variadic("nomadVarListSafe", 0, ANY_ARGUMENT_COUNT, |_, _| nomad_unsupported()),
];

fn enterprise_unsupported() -> Result<Value, FunctionError> {
    Err("admin partitions are a Consul Enterprise feature that lictor does not support".into())
}

fn nomad_unsupported() -> Result<Value, FunctionError> {
    Err("Nomad is not supported: render this template with consul-template".into())
}

impl Scope<'_> {
    /// Records a dependency and returns its value. If there is no value yet, marks the render as incomplete.
    pub(super) fn read(&mut self, dependency: Dependency) -> Option<Value> {
        let known = self.facts.get(&dependency).cloned();
        if known.is_none() {
            self.rendering.missing.insert(dependency.clone());
        }
        self.rendering.used.insert(dependency);
        known
    }

    fn read_list(&mut self, dependency: Dependency) -> Result<Value, FunctionError> {
        Ok(self.read(dependency).unwrap_or_else(|| Value::list([])))
    }

    /// Marks the render as incomplete until `dependency` changes.
    fn mark_dependency_missing(&mut self, dependency: Dependency) -> Value {
        self.rendering.missing.insert(dependency);
        Value::from("")
    }
}

fn read_service_instances(scope: &mut Scope<'_>, given: &Arguments<'_>, is_mesh: bool) -> Result<Value, FunctionError> {
    let written = given.strings_from(0)?.join("|");
    if written.is_empty() {
        return Ok(Value::list([]));
    }
    scope.read_list(Dependency::service(&written, is_mesh)?)
}

/// Whether a key is a direct child of the prefix.
fn is_direct_child(key: &str) -> bool {
    !key.is_empty() && !key.contains('/')
}

/// Whether a path names a key rather than a directory.
fn is_non_directory_key(key: &str) -> bool {
    !key.is_empty() && !key.ends_with('/')
}

/// Returns the KV pairs under a prefix. With `must_be_some`, the render waits until there is at least one pair.
fn read_kv_pairs(
    scope: &mut Scope<'_>,
    prefix: &str,
    wanted: fn(&str) -> bool,
    must_be_some: bool,
) -> Result<Value, FunctionError> {
    if prefix.is_empty() {
        return Ok(Value::list([]));
    }
    let keys = Dependency::keys(prefix)?;
    let found = match scope.read(keys.clone()) {
        Some(Value::List(pairs)) => Value::list(pairs.iter().filter(|pair| wanted(&field_text(pair, "Key"))).cloned()),
        _ => Value::list([]),
    };
    if must_be_some && !found.is_true() {
        scope.mark_dependency_missing(keys);
    }
    Ok(found)
}
