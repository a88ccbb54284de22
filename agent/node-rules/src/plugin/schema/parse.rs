//! Parses a schema into rules, stopping at the first error.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::go;
use regex::Regex;
use serde_json::{Map, Value};

use super::{Bound, DEPTH_MAX, Rule, SCHEMA_ELEMENTS_MAX, SCHEMA_TEXT_BYTES_MAX, SchemaError, Type, child_pointer};

/// The maximum size of a compiled pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 256 << 10;
/// How much one `pattern` counts toward the schema's size limit, `SCHEMA_ELEMENTS_MAX`. A schema thus has at most 64
/// patterns, which take at most 16 MiB when compiled.
const PATTERN_COST_IN_ELEMENTS: usize = 16;

pub(super) fn parse(text: &str) -> Result<Rule, SchemaError> {
    if text.len() > SCHEMA_TEXT_BYTES_MAX {
        return Err(error("", format!("is longer than {} KiB", SCHEMA_TEXT_BYTES_MAX >> 10)));
    }
    if text.trim().is_empty() {
        return Ok(Rule { types: Some([Type::Object].into_iter().collect()), ..Rule::default() });
    }
    let value: Value = serde_json::from_str(text).map_err(|e| error("", format!("is not JSON: {e}")))?;
    let root = Parser { weight: 0 }.parse_subschema("", &value, 0)?;
    let allows_objects = root.types.as_ref().is_none_or(|types| types.contains(&Type::Object));
    match allows_objects && !root.never {
        true => Ok(root),
        false => Err(error("/type", "must allow an object, because a plugin config is always an object".to_owned())),
    }
}

fn error(pointer: &str, reason: String) -> SchemaError {
    SchemaError { pointer: pointer.to_owned(), reason }
}

struct Parser {
    weight: usize,
}

impl Parser {
    fn parse_subschema(&mut self, at: &str, value: &Value, depth: usize) -> Result<Rule, SchemaError> {
        self.add_to_element_count(at, 1)?;
        if depth > DEPTH_MAX {
            return Err(error(at, format!("is nested more than {DEPTH_MAX} levels deep")));
        }
        match value {
            Value::Bool(allowed) => Ok(Rule { never: !allowed, ..Rule::default() }),
            Value::Object(keywords) => self.parse_keywords(at, keywords, depth),
            _ => Err(error(at, "must be an object, true or false".to_owned())),
        }
    }

    fn add_to_element_count(&mut self, at: &str, weight: usize) -> Result<(), SchemaError> {
        self.weight += weight;
        match self.weight > SCHEMA_ELEMENTS_MAX {
            true => Err(error(
                at,
                format!(
                    "is too large: the limit is {SCHEMA_ELEMENTS_MAX} elements (subschemas, values and names). Each \
                     pattern counts as {PATTERN_COST_IN_ELEMENTS} elements"
                ),
            )),
            false => Ok(()),
        }
    }

    fn parse_keywords(&mut self, at: &str, keywords: &Map<String, Value>, depth: usize) -> Result<Rule, SchemaError> {
        let mut rule = Rule::default();
        for (keyword, value) in keywords {
            let at = &child_pointer(at, keyword);
            match keyword.as_str() {
                "title" | "description" | "default" | "examples" | "$schema" => {}
                "type" => rule.types = Some(parse_types(at, value)?),
                "properties" => rule.properties = self.parse_properties(at, value, depth)?,
                "required" => rule.required = self.parse_required_names(at, value)?,
                "additionalProperties" => {
                    rule.additional = Some(Box::new(self.parse_subschema(at, value, depth + 1)?))
                }
                "items" => rule.items = Some(Box::new(self.parse_subschema(at, value, depth + 1)?)),
                "minItems" => rule.min_items = Some(parse_non_negative_integer(at, value)?),
                "maxItems" => rule.max_items = Some(parse_non_negative_integer(at, value)?),
                "enum" => {
                    rule.one_of_values =
                        Some(intersect_values(rule.one_of_values.take(), self.parse_enum_values(at, value)?))
                }
                "const" => rule.one_of_values = Some(intersect_values(rule.one_of_values.take(), vec![value.clone()])),
                "minimum" => rule.minimum = Some(parse_bound(at, value)?),
                "maximum" => rule.maximum = Some(parse_bound(at, value)?),
                "exclusiveMinimum" => rule.exclusive_minimum = Some(parse_bound(at, value)?),
                "exclusiveMaximum" => rule.exclusive_maximum = Some(parse_bound(at, value)?),
                "minLength" => rule.min_length = Some(parse_non_negative_integer(at, value)?),
                "maxLength" => rule.max_length = Some(parse_non_negative_integer(at, value)?),
                "pattern" => rule.pattern = Some(self.compile_schema_pattern(at, value)?),
                "anyOf" => rule.any_of = self.parse_any_of(at, value, depth)?,
                _ => {
                    return Err(error(
                        at,
                        "uses a keyword that is not supported; see wit/about.wit for the supported keywords".into(),
                    ));
                }
            }
        }
        Ok(rule)
    }

    fn parse_properties(
        &mut self,
        at: &str,
        value: &Value,
        depth: usize,
    ) -> Result<BTreeMap<String, Rule>, SchemaError> {
        let Value::Object(properties) = value else {
            return Err(error(at, "must be an object that maps each field name to its schema".to_owned()));
        };
        properties
            .iter()
            .map(|(name, value)| Ok((name.clone(), self.parse_subschema(&child_pointer(at, name), value, depth + 1)?)))
            .collect::<Result<_, _>>()
    }

    fn parse_any_of(&mut self, at: &str, value: &Value, depth: usize) -> Result<Vec<Rule>, SchemaError> {
        let schemas = parse_list(at, value)?.iter().enumerate();
        schemas.map(|(i, value)| self.parse_subschema(&child_pointer(at, &i.to_string()), value, depth + 1)).collect()
    }

    fn parse_enum_values(&mut self, at: &str, value: &Value) -> Result<Vec<Value>, SchemaError> {
        let values = parse_list(at, value)?;
        self.add_to_element_count(at, values.len())?;
        Ok(values.clone())
    }

    fn parse_required_names(&mut self, at: &str, value: &Value) -> Result<Vec<String>, SchemaError> {
        let wrong = || error(at, "must be a list of strings".to_owned());
        let names = value.as_array().ok_or_else(wrong)?;
        self.add_to_element_count(at, names.len())?;
        names.iter().map(|name| name.as_str().map(str::to_owned).ok_or_else(wrong)).collect()
    }

    fn compile_schema_pattern(&mut self, at: &str, value: &Value) -> Result<Regex, SchemaError> {
        let text = value.as_str().ok_or_else(|| error(at, "must be a string".to_owned()))?;
        self.add_to_element_count(at, PATTERN_COST_IN_ELEMENTS)?;
        let built = go::RegexCompiler::new(PATTERN_BYTES_MAX).compile(text);
        built.map_err(|why| error(at, format!("is not a valid pattern: {why}")))
    }
}

/// Intersects the values of `enum` and `const` if a schema has both.
fn intersect_values(before: Option<Vec<Value>>, now: Vec<Value>) -> Vec<Value> {
    match before {
        None => now,
        Some(before) => {
            before.into_iter().filter(|v| now.iter().any(|n| super::check::json_values_equal(v, n))).collect()
        }
    }
}

fn parse_types(at: &str, value: &Value) -> Result<BTreeSet<Type>, SchemaError> {
    let one = |value: &Value| {
        value.as_str().and_then(Type::parse).ok_or_else(|| {
            let words: Vec<&str> = Type::ALL.iter().map(|(_, word, _)| *word).collect();
            error(at, format!("must be one of {}, or a list of them", words.join(", ")))
        })
    };
    match value {
        Value::Array(types) if !types.is_empty() => types.iter().map(one).collect::<Result<_, _>>(),
        value => [one(value)].into_iter().collect::<Result<_, _>>(),
    }
}

fn parse_list<'a>(at: &str, value: &'a Value) -> Result<&'a Vec<Value>, SchemaError> {
    match value {
        Value::Array(values) if !values.is_empty() => Ok(values),
        _ => Err(error(at, "must be a list with at least one element".to_owned())),
    }
}

fn parse_non_negative_integer(at: &str, value: &Value) -> Result<u64, SchemaError> {
    value.as_u64().ok_or_else(|| error(at, "must be a non-negative integer".to_owned()))
}

fn parse_bound(at: &str, value: &Value) -> Result<Bound, SchemaError> {
    match value {
        Value::Number(number) => Ok(number.clone()),
        _ => Err(error(at, "must be a number".to_owned())),
    }
}
