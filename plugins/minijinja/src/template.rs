//! Renders or validates one template.

use lictor_plugin::Problem;
use minijinja::machinery::Instruction;
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, UndefinedBehavior, Value, context, tests};
use regex_lite::Regex;

use crate::config::{Config, Dialect};
use crate::error::{NO_OTHER_FILES, invalid};
use crate::program::Program;
use crate::python::{containers, print};
use crate::source::Source;
use crate::{catalog, filters, python};

/// `agent` has the variables that describe the agent.
pub fn render(config: Config, template: &str, agent: Value) -> Result<String, Problem> {
    let source = Source::new(&config, template)?;
    let explain = |error| source.explain(&error);
    let program = Program::compile(&source).map_err(explain)?;
    let mut vars = config.vars.unwrap_or_else(|| context! {});
    if vars.kind() != ValueKind::Map {
        return Err(source.problem(None, "vars must be a map".into()));
    }
    let unexpanded = if source.dialect == Dialect::Ansible { strings_with_expressions(&vars) } else { Vec::new() };
    if program.mutates() {
        vars = containers::to_mutable(&vars).map_err(explain)?;
    }
    let variables = match source.dialect {
        Dialect::Lictor => context! { ..agent, ..vars },
        Dialect::Jinja2 => context! { ..vars, ..without_optional_names(&agent, template) },
        Dialect::Ansible => {
            context! { ..vars.clone(), ..context! { vars }, ..without_optional_names(&agent, template) }
        }
    };
    let environment = build_environment(&program, source.dialect, unexpanded);
    Ok(source.restore_final_newlines(program.run(&environment, variables).map_err(explain)?))
}

/// In `node | default("a")` or `datacenter is defined`, a foreign template means its own variable, not the agent's.
fn without_optional_names(agent: &Value, template: &str) -> Value {
    let value = |name: &str| {
        let optional = Regex::new(&format!(r"[^.\w]{name}\s*(\|\s*d(efault)?|is\s+(not\s+)?(un)?defined)\b"));
        let is_optional = template.contains(name) && optional.expect("the pattern is valid").is_match(template);
        agent.get_attr(name).ok().filter(|_| !is_optional).unwrap_or_default()
    };
    context! { node => value("node"), datacenter => value("datacenter") }
}

/// Finds syntax errors, and unknown filters and tests. Like Jinja2, it accepts unknown names in a conditional branch.
pub fn validate(config: Config, template: &str) -> Result<(), Problem> {
    let placeholder = Regex::new(r"\$\{(site|label\.[^{}\n]+)\}").expect("the pattern is valid");
    let template = placeholder.replace_all(template, "string");
    let source = Source::new(&config, &template)?;
    let program = Program::compile(&source).map_err(|error| source.explain(&error))?;
    let environment = build_environment(&program, source.dialect, Vec::new());
    let state = environment.empty_state();
    // A template that tests for filters knows that some are missing.
    if program.contains(|instruction| matches!(instruction, Instruction::PerformTest("filter" | "test", ..))) {
        return Ok(());
    }
    for (instruction, line) in program.unconditional_instructions() {
        let message = match instruction {
            Instruction::ApplyFilter(name, ..) if !tests::is_filter(&state, name) => {
                format!("filter {name} is unknown")
            }
            Instruction::PerformTest(name, ..) if !tests::is_test(&state, name) => format!("test {name} is unknown"),
            Instruction::Include(false) | Instruction::LoadBlocks => NO_OTHER_FILES.into(),
            _ => continue,
        };
        return Err(source.problem(line, message));
    }
    Ok(())
}

/// Returns the strings in `value` that Ansible would render as templates.
fn strings_with_expressions(value: &Value) -> Vec<String> {
    if let Some(text) = value.as_str() {
        return (text.contains("{{") || text.contains("{%")).then(|| text.to_owned()).into_iter().collect();
    }
    let element =
        |item: Value| if value.kind() == ValueKind::Map { value.get_item(&item).unwrap_or_default() } else { item };
    value.try_iter().into_iter().flatten().flat_map(|item| strings_with_expressions(&element(item))).collect()
}

/// Undefined variables are errors, because an incomplete file is worse than a stale file. So is printing one of the
/// `unexpanded` strings.
fn build_environment(program: &Program, dialect: Dialect, unexpanded: Vec<String>) -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    // Errors name an undefined variable only in debug mode.
    environment.set_debug(true);
    environment.set_formatter(move |output, state, value| match state.auto_escape() {
        _ if value.is_none() && dialect == Dialect::Ansible => Ok(()),
        _ if unexpanded.iter().any(|text| value.to_string().contains(text)) => Err(invalid(
            "a variable contains an expression, which only Ansible evaluates: put its result into vars, or move it \
             into the template",
        )),
        AutoEscape::None => Ok(output.write_str(&print::text(value)?)?),
        AutoEscape::Html if !value.is_safe() => Ok(output.write_str(&print::html(value)?)?),
        _ => minijinja::escape_formatter(output, state, value),
    });
    catalog::register(&mut environment);
    python::register(&mut environment, dialect);
    filters::register(&mut environment, dialect);
    // In `debug | default(false)` or `services is defined`, a template means its own variable.
    let foreign = catalog::FUNCTIONS.into_iter().filter(|_| dialect != Dialect::Lictor);
    for name in foreign.chain(["debug"]) {
        if !program
            .contains(|instruction| matches!(instruction, Instruction::CallFunction(called, _) if *called == name))
        {
            environment.remove_global(name);
        }
    }
    environment
}
