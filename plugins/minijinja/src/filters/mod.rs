//! Ansible's filters and tests, and those of Jinja2 that minijinja lacks or implements differently.

mod collections;
mod jinja;
mod json;
pub mod missing;
mod predicates;
mod regex;
mod scalars;
mod yaml;

use minijinja::value::{Rest, ValueOrKwargs};
use minijinja::{Environment, State, Value};

use crate::arguments;
use crate::config::Dialect;

pub fn all() -> impl Iterator<Item = &'static arguments::Function> {
    [collections::FILTERS, jinja::FILTERS, json::FILTERS, regex::FILTERS, scalars::FILTERS, yaml::FILTERS]
        .into_iter()
        .flatten()
}

pub fn register(environment: &mut Environment, dialect: Dialect) {
    let bind = |function: &'static arguments::Function| {
        move |state: &mut State, input: &Value, values: Rest<ValueOrKwargs>| {
            let input = missing::fill(dialect, function.0, input)?;
            arguments::call(function, state, dialect, &input, &values.into_values())
        }
    };
    for filter in all() {
        environment.add_filter(filter.0, bind(filter));
    }
    for test in predicates::TESTS.iter().chain(regex::TESTS) {
        environment.add_test(test.0, bind(test));
    }
    environment.add_filter("map", jinja::map);
    environment.add_filter("format", move |state: &mut State, values: Rest<ValueOrKwargs>| {
        jinja::format(state, dialect, &values.into_values())
    });
}
