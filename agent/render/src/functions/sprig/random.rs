//! Sprig's random functions. Their results change at every render, so each render rewrites the template's output file.

use agent_compat::sort::CompactSort;

use super::super::{Function, function};
use crate::language::Value;

pub const FUNCTIONS: &[Function] = &[
    function("randInt", 2, |scope, given| {
        let min = given.integer(0)?;
        let max = given.integer(1)?;
        if max <= min {
            return Err("the maximum must be greater than the minimum".into());
        }
        Ok(Value::Int(min.wrapping_add_unsigned(scope.host.random() % max.abs_diff(min))))
    }),
    function("shuffle", 1, |scope, given| {
        let mut letters: Vec<char> = given.text(0)?.chars().collect();
        letters.compact_sort_by_cached_key(|_| scope.host.random());
        Ok(Value::from(String::from_iter(letters)))
    }),
];
