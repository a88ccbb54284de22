//! The variables as one template, or one string from `vars`, sees them. A string is expanded when it is first read.
//! Each scope has its own copies, so `ports.append(80)` does not change the variables that depend on `ports`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use minijinja::value::{Kwargs, Object};
use minijinja::{Environment, Error, ErrorKind, State, Value};

use super::expander::{Expander, has_tags};
use crate::environment::without_optional_names;
use crate::error::{Result, invalid};
use crate::program::Program;
use crate::python::containers::to_mutable;
use crate::python::deferred::defer;
use crate::python::{Map, is_list, is_map, items, pairs, require_defined};

/// The name of the scope within itself. A template cannot spell it.
const SCOPE: &str = "<scope>";

#[derive(Debug)]
pub struct Scope {
    expander: Arc<Expander>,
    agent: Value,
    mutates: bool,
    variables: Mutex<BTreeMap<String, Variable>>,
    /// The first error in an entry of a list or map. Operations such as `in` and `selectattr` would ignore it.
    entry_error: Arc<OnceLock<String>>,
}

#[derive(Clone, Debug)]
enum Variable {
    /// For an error, this is an invalid value, which minijinja reports where the template uses it.
    Value(Value),
    Undefined {
        cause: String,
    },
}

impl Scope {
    pub fn new(expander: Arc<Expander>, template: &str, program: &Program) -> Arc<Scope> {
        let agent = without_optional_names(&expander.agent, template);
        let (variables, entry_error) = Default::default();
        Arc::new(Scope { expander, agent, mutates: program.mutates(), variables, entry_error })
    }

    pub fn run<'a>(self: &Arc<Self>, program: Program<'a>, environment: &Environment<'a>) -> Result<String> {
        let result = program.run(environment, Value::from_dyn_object(self.clone()));
        match self.entry_error.get() {
            Some(message) if result.as_ref().err().and_then(Error::detail) != Some(message) => Err(invalid(message)),
            _ => result,
        }
    }

    /// If `message` calls a variable undefined although the config has it, adds the reason.
    pub fn add_cause(&self, message: String) -> String {
        match message.split('`').nth(1).and_then(|name| self.variables().get(name).cloned()) {
            Some(Variable::Undefined { cause }) => format!("{message}, because {cause}"),
            _ => message,
        }
    }

    fn load(&self, name: &str) -> Result<Variable> {
        let written = self.expander.vars.get_attr(name)?;
        let value = match written.as_str() {
            Some(text) if has_tags(text) => match self.expander.expand(text) {
                Ok(value) => value,
                Err(failure) if failure.is_undefined => return Ok(Variable::Undefined { cause: failure.message }),
                Err(failure) => return Err(invalid(format!("variable {name}: {}", failure.message))),
            },
            _ if written.is_undefined() => match name {
                // Ansible does not expand the entries of this map.
                "vars" => self.expander.vars.clone(),
                "ansible_managed" => "Ansible managed".into(),
                _ => self.agent.get_attr(name)?,
            },
            _ if is_plain(&written) => written,
            _ => to_mutable(&self.defer_strings(name, &written)?)?,
        };
        Ok(Variable::Value(if self.mutates { to_mutable(&value)? } else { value }))
    }

    /// The JSON parser has already limited the depth of `written`. As in Ansible, the keys of maps are not expanded.
    fn defer_strings(&self, name: &str, written: &Value) -> Result {
        if let Some(text) = unsafe_text(written) {
            Ok(text)
        } else if is_map(written) {
            let entries = pairs(written)?.into_iter().map(|(key, value)| Ok((key, self.defer_strings(name, &value)?)));
            entries.collect::<Result<Map>>().map(Value::from_object)
        } else if is_list(written) {
            items(written)?.iter().map(|item| self.defer_strings(name, item)).collect()
        } else if let Some(text) = written.to_str().filter(|text| has_tags(text)) {
            let expander = self.expander.clone();
            let entry_error = self.entry_error.clone();
            let name = name.to_owned();
            Ok(defer(move || match expander.expand(&text) {
                Ok(value) => to_mutable(&value),
                Err(failure) => {
                    Err(invalid(entry_error.get_or_init(|| format!("variable {name}: {}", failure.message))))
                }
            }))
        } else {
            Ok(written.clone())
        }
    }

    fn variables(&self) -> MutexGuard<'_, BTreeMap<String, Variable>> {
        self.variables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Object for Scope {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        let name = name.as_str()?;
        if name == SCOPE {
            return Some(Value::from_dyn_object(self.clone()));
        }
        let cached = self.variables().get(name).cloned();
        let variable = cached.unwrap_or_else(|| {
            let variable = self.load(name).unwrap_or_else(|error| Variable::Value(error.into()));
            self.variables().insert(name.into(), variable.clone());
            variable
        });
        match variable {
            Variable::Value(value) if !value.is_undefined() => Some(value),
            _ => None,
        }
    }
}

/// Ansible's `lookup("vars", name)`, which reads a variable by a computed name.
pub fn lookup(state: &State, plugin: &str, name: &Value, options: Kwargs) -> Result {
    if plugin.trim_start_matches("ansible.builtin.") != "vars" {
        return Err(invalid("only the vars lookup is supported: put the result of this lookup into vars"));
    }
    require_defined(state, name)?;
    let default = options.has("default").then(|| options.get::<Value>("default")).transpose()?;
    options.assert_all_used()?;
    // The list's iterator reports an invalid value as its error.
    let found = items(&vec![state.lookup(SCOPE).unwrap_or_default().get_item(name)?].into())?.pop();
    let value = found.filter(|value| !value.is_undefined()).or(default);
    value.ok_or_else(|| Error::new(ErrorKind::UndefinedError, "lookup: the variable is undefined"))
}

/// Reads `{"__ansible_unsafe": TEXT}`, which is Ansible's JSON form of `!unsafe TEXT`.
fn unsafe_text(value: &Value) -> Option<Value> {
    value.get_attr("__ansible_unsafe").ok().filter(|text| text.as_str().is_some())
}

fn is_plain(value: &Value) -> bool {
    if is_map(value) {
        unsafe_text(value).is_none() && pairs(value).iter().flatten().all(|(_, value)| is_plain(value))
    } else if is_list(value) {
        items(value).iter().flatten().all(is_plain)
    } else {
        !value.as_str().is_some_and(has_tags)
    }
}
