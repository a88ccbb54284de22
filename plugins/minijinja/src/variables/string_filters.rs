//! `{{ ports | to_json }}` stays a string, although its text looks like a list. Ansible gives the results of such
//! filters their own type. minijinja has no string subtypes, so they are recognized by their address.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{mem, ptr};

use minijinja::value::{Rest, ValueOrKwargs};
use minijinja::{Environment, State, Value};

use crate::config::Dialect;
use crate::error::Result;
use crate::{arguments, environment, filters};

const NAMES: [&str; 5] = ["string", "to_json", "to_nice_json", "to_yaml", "to_nice_yaml"];

#[derive(Debug, Default)]
pub struct StringFilters(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    all: Vec<Arc<str>>,
    last_printed: Option<Value>,
}

impl StringFilters {
    /// Returns Ansible's environment, in which these filters record their results.
    pub fn environment(self: &Arc<Self>) -> Environment<'static> {
        let mut environment = environment::build(Dialect::Ansible);
        for filter in filters::all().filter(|filter| NAMES.contains(&filter.0)) {
            let this = self.clone();
            environment.add_filter(
                filter.0,
                move |state: &mut State, input: &Value, values: Rest<ValueOrKwargs>| -> Result {
                    let result = arguments::call(filter, state, Dialect::Ansible, input, &values.into_values())?;
                    let text: Arc<str> = result.as_str().unwrap_or_default().into();
                    this.results().all.push(text.clone());
                    Ok(text.into())
                },
            );
        }
        let this = self.clone();
        environment.set_formatter(move |output, state, value| {
            let is_result = |text: &str| this.results().all.iter().rev().any(|result| ptr::eq(&**result, text));
            let printed = value.as_str().is_some_and(is_result).then(|| value.clone());
            this.results().last_printed = printed;
            environment::format(Dialect::Ansible, output, state, value)
        });
        environment
    }

    /// Also returns the last value that `render` printed, if one of these filters created it.
    pub fn watch<T>(&self, render: impl FnOnce() -> T) -> (T, Option<Value>) {
        let outer = self.results().last_printed.take();
        (render(), mem::replace(&mut self.results().last_printed, outer))
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
