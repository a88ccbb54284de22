//! Evaluates a string from `vars`, and gives the result the type that Ansible 2.18 gives it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use minijinja::value::ValueKind;
use minijinja::{Environment, Value};

use super::Scope;
use super::string_filters::StringFilters;
use crate::config::Dialect;
use crate::program::Program;
use crate::python::literal;
use crate::source::Source;
use crate::{environment, error};

/// The longest chain of variables. Each link uses the stack.
const DEPTH_MAX: usize = 32;

/// The total size of all results. A chain of variables can double the size with each link.
const MEBIBYTES_MAX: usize = 2;

/// The reason why a string has no value. The message contains no values.
#[derive(Clone, Debug)]
pub struct Failure {
    pub message: String,
    /// Whether the string uses an undefined value, so that `default` applies to its variable.
    pub is_undefined: bool,
}

impl Failure {
    fn fatal(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), is_undefined: false }
    }
}

#[derive(Debug)]
pub struct Expander {
    pub(super) vars: Value,
    pub(super) agent: Value,
    environment: OnceLock<Environment<'static>>,
    string_filters: Arc<StringFilters>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// By the string's text. A string cannot see a template's local variables, so it has only one result.
    results: BTreeMap<String, Result<Value, Failure>>,
    depth: usize,
    bytes: usize,
}

/// Ansible also evaluates a string with only `{#`, and fails. Here, the shell's `${#list}` is plain text.
pub fn has_tags(text: &str) -> bool {
    text.contains("{{") || text.contains("{%") || text.split_once("{#").is_some_and(|(_, rest)| rest.contains("#}"))
}

impl Expander {
    pub fn new(vars: Value, agent: Value) -> Arc<Expander> {
        let (environment, string_filters, progress) = Default::default();
        Arc::new(Expander { vars, agent, environment, string_filters, progress })
    }

    pub(super) fn expand(self: &Arc<Self>, text: &str) -> Result<Value, Failure> {
        let mut progress = self.progress();
        if let Some(result) = progress.results.get(text) {
            return result.clone();
        }
        if progress.depth == DEPTH_MAX {
            return Err(Failure::fatal(format!("more than {DEPTH_MAX} variables depend on each other")));
        }
        // Only a cycle finds this entry before it is replaced.
        progress.results.insert(text.into(), Err(Failure::fatal("the value depends on itself")));
        progress.depth += 1;
        drop(progress);
        let result = self.aliased_scalar(text).map_or_else(|| self.evaluate(text), Ok);
        let mut progress = self.progress();
        progress.depth -= 1;
        progress.results.insert(text.into(), result.clone());
        result
    }

    /// `{{ name }}` is the only way to get a number or `none`, and only if `name` has that value in the config.
    fn aliased_scalar(&self, text: &str) -> Option<Value> {
        let name = text.strip_suffix('\n').unwrap_or(text).strip_prefix("{{")?.strip_suffix("}}")?.trim();
        let is_name = name.chars().all(|character| character.is_alphanumeric() || character == '_');
        let value = self.vars.get_attr(name).ok().filter(|_| is_name)?;
        matches!(value.kind(), ValueKind::Number | ValueKind::Bool | ValueKind::None).then_some(value)
    }

    fn evaluate(self: &Arc<Self>, text: &str) -> Result<Value, Failure> {
        let source = Source::of_variable(text).map_err(|problem| Failure::fatal(problem.message))?;
        let (output, last_string) = self.string_filters.watch(|| self.render(&source));
        let output = output?;
        self.count_bytes(output.len())?;
        let last_string = last_string.filter(|string| string.as_str() == Some(&output));
        let looks_like_literal = output.starts_with(['[', '{']) || output == "True" || output == "False";
        if last_string.is_none()
            && looks_like_literal
            && let Some(value) = literal::parse(&output)
        {
            return Ok(value);
        }
        let output = source.restore_final_newlines(output);
        Ok(last_string.filter(|string| string.as_str() == Some(&output)).unwrap_or_else(|| output.into()))
    }

    fn render(self: &Arc<Self>, source: &Source) -> Result<String, Failure> {
        // The parser's message would quote the string, which may be a password.
        let program = Program::compile(source, &[]).map_err(|_| {
            Failure::fatal(r#"syntax error; if the value is plain text, write it as {"__ansible_unsafe": TEXT}"#)
        })?;
        let mut environment = self.environment.get_or_init(|| self.string_filters.environment()).clone();
        environment::remove_uncalled_functions(&mut environment, &program, Dialect::Ansible);
        let scope = Scope::new(self.clone(), &source.body, &program);
        scope.run(program, &environment).map_err(|error| Failure {
            message: scope.add_cause(source.explain(&error).message),
            is_undefined: error::is_undefined(&error),
        })
    }

    fn count_bytes(&self, bytes: usize) -> Result<(), Failure> {
        let mut progress = self.progress();
        progress.bytes = progress.bytes.saturating_add(bytes);
        if progress.bytes > MEBIBYTES_MAX << 20 {
            return Err(Failure::fatal(format!("the variables expand to more than {MEBIBYTES_MAX} MiB")));
        }
        Ok(())
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
