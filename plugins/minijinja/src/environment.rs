//! The filters, functions and predefined variables of each dialect.

use minijinja::machinery::Instruction;
use minijinja::{AutoEscape, Environment, Output, State, UndefinedBehavior, Value, context};
use regex_lite::Regex;

use crate::config::Dialect;
use crate::error::Result;
use crate::program::Program;
use crate::python::print;
use crate::{catalog, files, filters, python, variables};

/// Undefined variables are errors, because an incomplete file is worse than a stale file.
pub fn build(dialect: Dialect) -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    // Errors name an undefined variable only in debug mode.
    environment.set_debug(true);
    environment.set_formatter(move |output, state, value| format(dialect, output, state, value));
    catalog::register(&mut environment);
    files::register(&mut environment);
    python::register(&mut environment, dialect);
    filters::register(&mut environment, dialect);
    if dialect == Dialect::Ansible {
        environment.add_function("lookup", variables::lookup);
    }
    environment
}

pub fn format(dialect: Dialect, output: &mut Output, state: &mut State, value: &Value) -> Result<()> {
    match state.auto_escape() {
        _ if value.is_none() && dialect == Dialect::Ansible => Ok(()),
        AutoEscape::None => Ok(output.write_str(&print::text(value)?)?),
        AutoEscape::Html if !value.is_safe() => Ok(output.write_str(&print::html(value)?)?),
        _ => minijinja::escape_formatter(output, state, value),
    }
}

/// In `debug | default(false)` or `services is defined`, a template means its own variable.
pub fn remove_uncalled_functions(environment: &mut Environment, program: &Program, dialect: Dialect) {
    let foreign = catalog::FUNCTIONS.into_iter().filter(|_| dialect != Dialect::Lictor);
    for name in foreign.chain(["debug", "lookup"]) {
        if !program
            .contains(|instruction| matches!(instruction, Instruction::CallFunction(called, _) if *called == name))
        {
            environment.remove_global(name);
        }
    }
}

/// In `node | default("a")` or `datacenter is defined`, a foreign template means its own variable, not the agent's.
pub fn without_optional_names(agent: &Value, template: &str) -> Value {
    let value = |name: &str| {
        let optional = || Regex::new(&format!(r"[^.\w]{name}\s*(\|\s*d(efault)?|is\s+(not\s+)?(un)?defined)\b"));
        let is_optional = template.contains(name) && optional().expect("the pattern is valid").is_match(template);
        agent.get_attr(name).ok().filter(|_| !is_optional).unwrap_or_default()
    };
    context! { node => value("node"), datacenter => value("datacenter") }
}
