//! confd's template functions. They read prefetched keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use agent_compat::go::{self, clean_path, matches, parse_bool};
use agent_compat::sort::CompactSort;

use super::arguments::{Arguments, wrong_type};
use super::sprig::convert::{path_base_name, path_directory};
use super::sprig::list::range_with_step;
use super::text::{join_strings, replace_occurrences};
use super::{ANY_ARGUMENT_COUNT, Function, RenderScope, function, variadic_function};
use crate::api_query::field_text;
use crate::data_formats::json::json_to_template_value;
use crate::language::{FunctionError, Key, RecordShape, Text, Value, is_record_of_type};

/// The keys that a template may read, with their values. Each key starts with a slash.
pub type Keys = BTreeMap<String, Text>;

static KV_PAIR_SHAPE: RecordShape = RecordShape { name: "memkv.KVPair", fields: &["Key", "Value"] };

static SRV_RECORD_SHAPE: RecordShape =
    RecordShape { name: "*net.SRV", fields: &["Target", "Port", "Priority", "Weight"] };

pub const FUNCTIONS: &[Function] = &[
    function("add", 2, |_, given| apply_integer_operation(given, i64::wrapping_add)),
    function("atoi", 1, |_, given| Ok(Value::Int(go::atoi(&given.text(0)?)?))),
    function("base", 1, |_, given| Ok(Value::from(path_base_name(&given.text(0)?)))),
    function("base64Decode", 1, |_, given| Ok(Value::from(go::base64::decode(given.bytes(0)?.bytes())?))),
    function("contains", 2, |_, given| Ok(Value::Bool(given.text(0)?.contains(&*given.text(1)?)))),
    function("datetime", 0, |scope, _| Ok(Value::Time(scope.host.now_ms()))),
    function("dir", 1, |_, given| Ok(Value::from(path_directory(&given.text(0)?)))),
    function("div", 2, |_, given| apply_integer_division(given, i64::wrapping_div)),
    function("exists", 1, |scope, given| Ok(Value::Bool(scope.keys.contains_key(&*given.text(0)?)))),
    function("fileExists", 1, |scope, given| Ok(Value::Bool(scope.host.file_exists(&given.text(0)?)))),
    function("get", 1, |scope, given| {
        let key = given.text(0)?;
        match scope.keys.get(&*key) {
            Some(value) => Ok(kv_pair_value(&key, value)),
            None => Err(format!("key does not exist: {key}").into()),
        }
    }),
    variadic_function("getenv", 1, 2, |scope, given| {
        let value = scope.host.variable(&given.text(0)?).filter(|value| !value.is_empty());
        match value {
            Some(value) => Ok(Value::from(value)),
            None if given.count() == 2 => Ok(Value::from(&*given.text(1)?)),
            None => Ok(Value::from("")),
        }
    }),
    function("gets", 1, |scope, given| {
        let pattern = given.text(0)?;
        Ok(Value::list(matching_keys(scope.keys, &pattern).map(|(key, value)| kv_pair_value(key, value))))
    }),
    variadic_function("getv", 1, 2, |scope, given| {
        let key = given.text(0)?;
        match scope.keys.get(&*key) {
            Some(value) => Ok(Value::Text(value.clone())),
            None if given.count() == 2 => Ok(Value::Text(given.bytes(1)?.clone())),
            None => Err(format!("key does not exist: {key}").into()),
        }
    }),
    function("getvs", 1, |scope, given| {
        let pattern = given.text(0)?;
        let mut values: Vec<Text> = matching_keys(scope.keys, &pattern).map(|(_, value)| value.clone()).collect();
        values.sort();
        Ok(Value::list(values.into_iter().map(Value::Text)))
    }),
    function("hostname", 0, |scope, _| Ok(Value::from(scope.host.name()))),
    function("join", 2, |_, given| Ok(Value::from(join_strings(given.list(0)?, given.bytes(1)?.bytes())?))),
    function("json", 1, |_, given| {
        parse_json_of_type(&given.text(0)?, "map[string]interface {}", serde_json::Value::is_object)
    }),
    function("jsonArray", 1, |_, given| {
        parse_json_of_type(&given.text(0)?, "[]interface {}", serde_json::Value::is_array)
    }),
    function("lookupIP", 1, |scope, given| Ok(Value::string_list(scope.host.resolve(&given.text(0)?)))),
    function("lookupIPV4", 1, |scope, given| {
        Ok(Value::string_list(scope.host.resolve(&given.text(0)?).into_iter().filter(|address| address.contains('.'))))
    }),
    function("lookupIPV6", 1, |scope, given| {
        Ok(Value::string_list(scope.host.resolve(&given.text(0)?).into_iter().filter(|address| address.contains(':'))))
    }),
    function("lookupIfaceIPV4", 1, |scope, given| address_of_interface(scope, &given.text(0)?, "IPv4")),
    function("lookupIfaceIPV6", 1, |scope, given| address_of_interface(scope, &given.text(0)?, "IPv6")),
    function("lookupSRV", 3, |scope, given| {
        let name = format!("_{}._{}.{}", given.text(0)?, given.text(1)?, given.text(2)?);
        let found = scope.host.resolve_service(&name).into_iter().map(|(target, [port, priority, weight])| {
            let numbers = [port, priority, weight].map(|number| Value::Int(i64::from(number)));
            Value::record(&SRV_RECORD_SHAPE, [Value::from(target)].into_iter().chain(numbers).collect())
        });
        Ok(Value::list(found))
    }),
    function("ls", 1, |scope, given| Ok(Value::string_list(child_names(scope, &given.text(0)?, false)))),
    function("lsdir", 1, |scope, given| Ok(Value::string_list(child_names(scope, &given.text(0)?, true)))),
    variadic_function("map", 0, ANY_ARGUMENT_COUNT, |_, given| {
        if !given.count().is_multiple_of(2) {
            return Err("invalid map call".into());
        }
        let mut entries = BTreeMap::new();
        for pair in given.0.chunks(2) {
            let Value::Text(key) = &pair[0] else { return Err("map keys must be strings".into()) };
            entries.insert(Key::Text(key.clone()), pair[1].clone());
        }
        Ok(Value::map(entries))
    }),
    function("mod", 2, |_, given| apply_integer_division(given, i64::wrapping_rem)),
    function("mul", 2, |_, given| apply_integer_operation(given, i64::wrapping_mul)),
    function("parseBool", 1, |_, given| {
        let text = given.text(0)?;
        match parse_bool(&text) {
            Some(on) => Ok(Value::Bool(on)),
            None => Err(go::strconv_error("ParseBool", &text, go::StrconvError::Syntax).into()),
        }
    }),
    function("replace", 4, |_, given| {
        let count = usize::try_from(given.integer(3)?).unwrap_or(usize::MAX);
        Ok(Value::from(replace_occurrences(&given.text(0)?, &given.text(1)?, &given.text(2)?, count)?))
    }),
    // If the list holds KV pairs, return it unchanged. confd does the same, although its documentation says that such
    // lists are reversed.
    function("reverse", 1, |_, given| match given.list(0)? {
        [Value::Record(_), ..] => Ok(given.value(0).clone()),
        items => Ok(Value::list(items.iter().rev().cloned())),
    }),
    function("seq", 2, |_, given| {
        Ok(Value::list(range_with_step(given.integer(0)?, given.integer(1)?.saturating_add(1), 1)?))
    }),
    function("sortByLength", 1, |_, given| {
        let length = |item: &Value| if let Value::Text(text) = item { text.bytes().len() } else { 0 };
        let mut items = given.list(0)?.to_vec();
        items.compact_sort_by_key(length);
        Ok(Value::list(items))
    }),
    function("sortKVByLength", 1, |_, given| {
        let mut items = given.list(0)?.to_vec();
        if items.iter().any(|item| !is_record_of_type(item, &KV_PAIR_SHAPE)) {
            return Err(wrong_type("[]memkv.KVPair", given.value(0)));
        }
        items.compact_sort_by_cached_key(|item| field_text(item, "Key").len());
        Ok(Value::list(items))
    }),
    function("split", 2, |_, given| {
        let text = given.text(0)?;
        let separator = given.text(1)?;
        Ok(match separator.is_empty() {
            true => Value::string_list(text.chars().map(String::from)),
            false => Value::string_list(text.split(&*separator)),
        })
    }),
    function("sub", 2, |_, given| apply_integer_operation(given, i64::wrapping_sub)),
    function("trimSuffix", 2, |_, given| {
        let text = given.text(0)?;
        Ok(Value::from(text.strip_suffix(&*given.text(1)?).unwrap_or(&text)))
    }),
    variadic_function("cget", 0, ANY_ARGUMENT_COUNT, |_, _| reject_encrypted_values()),
    variadic_function("cgets", 0, ANY_ARGUMENT_COUNT, |_, _| reject_encrypted_values()),
    variadic_function("cgetv", 0, ANY_ARGUMENT_COUNT, |_, _| reject_encrypted_values()),
    variadic_function("cgetvs", 0, ANY_ARGUMENT_COUNT, |_, _| reject_encrypted_values()),
];

/// Functions that newer versions of confd adopted from Sprig.
pub const SPRIG_FUNCTION_NAMES: &[&str] = &[
    "append",
    "camelcase",
    "coalesce",
    "default",
    "dict",
    "empty",
    "fromJson",
    "hasKey",
    "indent",
    "kebabcase",
    "keys",
    "list",
    "nindent",
    "nospace",
    "pluck",
    "quote",
    "regexFind",
    "regexMatch",
    "regexReplaceAll",
    "repeat",
    "sha256sum",
    "snakecase",
    "squote",
    "ternary",
    "toJson",
    "toPrettyJson",
    "trimPrefix",
    "values",
];

/// confd functions with the same name and behavior as in consul-template.
pub const CONSUL_TEMPLATE_FUNCTION_NAMES: &[&str] = &["base64Encode", "toLower", "toUpper"];

/// Parses JSON that must have a given type. `go_type` is that type's name in errors.
fn parse_json_of_type(
    text: &str,
    go_type: &str,
    is_of_type: fn(&serde_json::Value) -> bool,
) -> Result<Value, FunctionError> {
    let json: serde_json::Value = serde_json::from_str(text).map_err(|error| go::json_error(text, &error))?;
    match is_of_type(&json) {
        true => Ok(json_to_template_value(&json)),
        false => Err(go::json_type_error(&json, go_type).into()),
    }
}

/// Returns a network interface's first address of the given type.
fn address_of_interface(scope: &RenderScope<'_>, name: &str, address_type: &str) -> Result<Value, FunctionError> {
    let pattern = go::quote(&format!("^{}$", regex::escape(name)));
    let expression = format!(
        "GetAllInterfaces | include \"name\" {pattern} | include \"type\" \"{address_type}\" | limit 1 | attr \"address\""
    );
    match scope.host.addresses(&expression)? {
        none if none.is_empty() => Err(format!("network interface {name} has no {address_type} address").into()),
        address => Ok(Value::from(address)),
    }
}

fn reject_encrypted_values() -> Result<Value, FunctionError> {
    Err("values encrypted with OpenPGP are not supported".into())
}

fn kv_pair_value(key: &str, value: &Text) -> Value {
    Value::record(&KV_PAIR_SHAPE, vec![Value::from(key), Value::Text(value.clone())])
}

fn apply_integer_operation(given: &Arguments<'_>, with: fn(i64, i64) -> i64) -> Result<Value, FunctionError> {
    Ok(Value::Int(with(given.integer(0)?, given.integer(1)?)))
}

fn apply_integer_division(given: &Arguments<'_>, with: fn(i64, i64) -> i64) -> Result<Value, FunctionError> {
    match given.integer(1)? {
        0 => Err("runtime error: integer divide by zero".into()),
        _ => apply_integer_operation(given, with),
    }
}

/// Returns the names directly under a directory. If `only_folders` is set, names without children are omitted. As in
/// confd, no subdirectories are listed for the root directory.
fn child_names(scope: &RenderScope<'_>, folder: &str, only_folders: bool) -> BTreeSet<String> {
    let folder = clean_path(folder);
    let start = if folder == "/" { folder.clone() } else { format!("{folder}/") };
    let mut found = BTreeSet::new();
    if !only_folders && scope.keys.contains_key(&folder) {
        found.insert(path_base_name(&folder));
    }
    for (key, _) in keys_with_prefix(scope.keys, &start).filter(|(key, _)| **key != folder) {
        match key[start.len()..].split_once('/') {
            Some((name, _)) if folder != "/" => _ = found.insert(name.to_owned()),
            None if !only_folders => _ = found.insert(key[start.len()..].to_owned()),
            _ => {}
        }
    }
    found
}

/// Returns the keys that match a glob pattern.
fn matching_keys<'a>(keys: &'a Keys, pattern: &'a str) -> impl Iterator<Item = (&'a String, &'a Text)> {
    let literal_start = pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default();
    keys_with_prefix(keys, literal_start).filter(move |(key, _)| matches(pattern, key))
}

fn keys_with_prefix<'a>(keys: &'a Keys, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Text)> {
    let from_prefix = keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    from_prefix.inspect(|_| crate::count_work()).take_while(move |(key, _)| key.starts_with(prefix))
}
