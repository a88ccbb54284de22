//! Renders or validates one template.

use lictor_plugin::Problem;
use minijinja::machinery::Instruction;
use minijinja::value::ValueKind;
use minijinja::{Error, Value, context, tests};
use regex_lite::Regex;

use crate::config::{Config, Dialect};
use crate::environment::{self, without_optional_names};
use crate::error::{NO_INHERITANCE, innermost};
use crate::program::Program;
use crate::python::containers;
use crate::source::Source;
use crate::variables::{Expander, Scope};

/// `agent` has the variables that describe the agent.
pub fn render(config: Config, template: &str, agent: Value) -> Result<String, Problem> {
    let source = Source::new(&config, template)?;
    let files = source.read_files(&config)?;
    let program = Program::compile(&source, &files)?;
    let mut vars = config.vars.unwrap_or_else(|| context! {});
    if vars.kind() != ValueKind::Map {
        return Err(source.problem(None, "vars must be a map".into()));
    }
    let explain = |error: Error| {
        files.iter().find(|file| innermost(&error).name() == Some(&file.name)).unwrap_or(&source).explain(&error)
    };
    let mut environment = environment::build(source.dialect);
    environment::remove_uncalled_functions(&mut environment, &program, source.dialect);
    if program.mutates() && source.dialect != Dialect::Ansible {
        vars = containers::to_mutable(&vars).map_err(explain)?;
    }
    let all_text = files.iter().fold(template.to_owned(), |text, file| text + &file.body);
    let output = match source.dialect {
        Dialect::Lictor => program.run(&environment, context! { ..agent, ..vars }).map_err(explain),
        Dialect::Jinja2 => {
            program.run(&environment, context! { ..vars, ..without_optional_names(&agent, &all_text) }).map_err(explain)
        }
        Dialect::Ansible => {
            let scope = Scope::new(Expander::new(vars, agent), &all_text, &program);
            let output = scope.run(program, &environment).map_err(explain);
            output.map_err(|problem| Problem { message: scope.add_cause(problem.message), ..problem })
        }
    };
    Ok(source.restore_final_newlines(output?))
}

/// Finds syntax errors, and unknown filters and tests. Like Jinja2, it accepts unknown names in a conditional
/// branch. The config's files are checked only for syntax errors, because they may be included in such a branch.
pub fn validate(mut config: Config, template: &str) -> Result<(), Problem> {
    let placeholder = Regex::new(r"\$\{(site|label\.[^{}\n]+)\}").expect("the pattern is valid");
    config.files.values_mut().for_each(|text| *text = placeholder.replace_all(text, "string").into_owned());
    let source = Source::new(&config, &placeholder.replace_all(template, "string"))?;
    let files = source.read_files(&config)?;
    let program = Program::compile(&source, &files)?;
    let environment = environment::build(source.dialect);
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
            // The name is not checked, because it may contain the sample value of a placeholder.
            Instruction::Include(false) if files.is_empty() => "no file is declared: add this file to files".into(),
            Instruction::LoadBlocks => NO_INHERITANCE.into(),
            _ => continue,
        };
        return Err(source.problem(line, message));
    }
    Ok(())
}
