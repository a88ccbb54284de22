//! Evaluates a template's syntax tree.

use agent_compat::go;

use super::memory::{self, MemoryCharge, text_bytes_max};
use super::redact::redact;
use super::tree::{Arm, Branch, Command, FieldName, Node, Operand, OperandKind, Pipeline, Span};
use super::value::{DEPTH_MAX as NESTED_MAX, Value, nesting_limit_message};
use super::{FunctionError, Functions, MissingKeyPolicy, Template, TemplateError, builtin, print};

/// The maximum nesting depth of template calls and actions.
const DEPTH_MAX: usize = 250;

/// The maximum number of steps per run. No realistic template needs this many, and an endless loop reaches the limit
/// within seconds.
const STEPS_MAX: u64 = 50_000_000;

/// The maximum number of source characters quoted in an error.
const ERROR_EXCERPT_CHARS_MAX: usize = 200;

const MISSING_VALUE_MESSAGE: &str = "the value is missing, and would be printed as <no value> or <nil>: give it a default, or \
                                     set error_on_missing_key = false";

/// The functions that turn any value into text.
const FORMATTING_FUNCTIONS: [&str; 7] = ["html", "js", "print", "printf", "println", "sprig_toString", "urlquery"];

pub fn run(
    template: &Template,
    data: &Value,
    missing_key: MissingKeyPolicy,
    functions: &mut dyn Functions,
) -> Result<Vec<u8>, TemplateError> {
    let mut run = Evaluator {
        template,
        missing_key,
        functions,
        name: &template.name,
        variables: Vec::new(),
        printed: Vec::new(),
        depth: 0,
        steps: 0,
        has_formatted_missing_value: false,
        may_hold_placeholder: false,
        prints_to_string: false,
    };
    run.execute_named_template(&template.name, data, Span::default())?;
    run.check_memory(Span::default())?;
    Ok(run.printed)
}

/// Loop control flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoopControl {
    On,
    Break,
    Continue,
}

struct Evaluator<'t, 'f> {
    template: &'t Template,
    missing_key: MissingKeyPolicy,
    functions: &'f mut dyn Functions,
    /// The name of the executing template.
    name: &'t str,
    /// The variables in scope, innermost last.
    variables: Vec<(&'t str, Value)>,
    printed: Vec<u8>,
    depth: usize,
    steps: u64,
    /// Whether the last call has turned a missing value into text.
    has_formatted_missing_value: bool,
    /// Whether any step has done so, and a string may therefore contain `<nil>` or `<no value>`.
    may_hold_placeholder: bool,
    /// Whether the output goes to the result of `executeTemplate`, which the template can still edit.
    prints_to_string: bool,
}

impl<'t> Evaluator<'t, '_> {
    fn fail<T>(&self, at: Span, reason: impl AsRef<str>) -> Result<T, TemplateError> {
        let reason = reason.as_ref();
        match self.functions.hides_values() {
            true => self.fail_without_redaction(at, &redact(reason)),
            false => self.fail_without_redaction(at, reason),
        }
    }

    fn fail_without_redaction<T>(&self, at: Span, reason: &str) -> Result<T, TemplateError> {
        let source = &self.template.source;
        let before = &source[..at.error_offset];
        let line = 1 + before.matches('\n').count();
        let column = before.len() - before.rfind('\n').map_or(0, |place| place + 1);
        let written = &source[at.start..at.end];
        let shown = match written.char_indices().nth(ERROR_EXCERPT_CHARS_MAX) {
            Some((end, _)) => format!("{}...", &written[..end]),
            None => written.to_owned(),
        };
        let file = &self.template.name;
        let running = go::quote(self.name);
        // If the memory limit was exceeded, report the limit instead of `reason`. Values created after the limit is
        // exceeded are empty, and these empty values cause misleading errors.
        let exceeded = memory::is_memory_limit_exceeded().then(|| {
            format!("the template needs more than {} bytes of memory, which is the limit", memory::render_bytes_max())
        });
        let reason = exceeded.as_deref().unwrap_or(reason);
        if self.functions.hides_values() {
            // Omit the action's source text, which may contain secret data, such as data that is written to Vault.
            return Err(TemplateError(format!("template: {file}:{line}:{column}: {reason}")));
        }
        Err(TemplateError(format!("template: {file}:{line}:{column}: executing {running} at <{shown}>: {reason}")))
    }

    /// Executes the named template in a new variable scope.
    fn execute_named_template(&mut self, name: &str, data: &Value, at: Span) -> Result<(), TemplateError> {
        let Some((name, nodes)) = self.template.parsed.templates.get_key_value(name) else {
            return self.fail(at, format!("template {} not defined", go::quote(name)));
        };
        let outer = (self.name, std::mem::replace(&mut self.variables, vec![("", data.clone())]));
        self.name = name;
        self.execute_nodes(nodes, data, at)?;
        (self.name, self.variables) = outer;
        Ok(())
    }

    fn execute_nodes(&mut self, nodes: &'t [Node], dot: &Value, at: Span) -> Result<LoopControl, TemplateError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.fail(at, format!("exceeded maximum template depth ({DEPTH_MAX})"));
        }
        let known = self.variables.len();
        let mut flow = LoopControl::On;
        for node in nodes {
            flow = self.execute_node(node, dot)?;
            if flow != LoopControl::On {
                break;
            }
        }
        self.variables.truncate(known);
        self.depth -= 1;
        Ok(flow)
    }

    fn execute_node(&mut self, node: &'t Node, dot: &Value) -> Result<LoopControl, TemplateError> {
        match node {
            Node::Text(at) => {
                self.count_step_and_check_limits(*at)?;
                self.printed.extend_from_slice(&self.template.source.as_bytes()[at.start..at.end]);
            }
            Node::Action(pipeline) => {
                self.count_step_and_check_limits(pipeline.at)?;
                self.has_formatted_missing_value = false;
                let value = self.evaluate_pipeline(pipeline, dot)?;
                if pipeline.variables.is_empty() {
                    self.print(value, pipeline.at)?;
                }
            }
            Node::If(branch) | Node::With(branch) => return self.execute_if_or_with(node, branch, dot),
            Node::Range(branch) => return self.execute_range(branch, dot),
            Node::Call { name, data, at } => {
                self.count_step_and_check_limits(*at)?;
                let data = match data {
                    Some(pipeline) => self.evaluate_pipeline(pipeline, dot)?,
                    None => Value::Absent,
                };
                self.execute_named_template(name, &data, *at)?;
            }
            Node::Break => return Ok(LoopControl::Break),
            Node::Continue => return Ok(LoopControl::Continue),
        }
        Ok(LoopControl::On)
    }

    fn print(&mut self, value: Value, at: Span) -> Result<(), TemplateError> {
        let is_missing = self.has_formatted_missing_value || matches!(value, Value::Absent | Value::Nil);
        let has_placeholder = self.may_hold_placeholder && contains_any(&value, &["<nil>", "<no value>"]);
        self.may_hold_placeholder |= is_missing;
        if (is_missing || has_placeholder) && !self.prints_to_string && !self.functions.may_print_missing_values() {
            return self.fail_without_redaction(at, MISSING_VALUE_MESSAGE);
        }
        let value = self.apply_edits_deep(value).or_else(|reason| self.fail(at, reason))?;
        self.check_printed_size(at, std::slice::from_ref(&value))?;
        print::print(&value, &mut self.printed);
        Ok(())
    }

    fn apply_edits_shallow(&self, value: Value) -> Value {
        match value {
            Value::Map(_) if let Some(edits) = self.functions.modified_maps() => edits.apply_edits_shallow(value),
            _ => value,
        }
    }

    fn apply_edits_deep(&self, value: Value) -> Result<Value, String> {
        match value {
            Value::List(_) | Value::Map(_) if let Some(edits) = self.functions.modified_maps() => {
                edits.apply_edits_deep(value)
            }
            _ => Ok(value),
        }
    }

    /// Counts a step and enforces the step, output and memory limits.
    fn count_step_and_check_limits(&mut self, at: Span) -> Result<(), TemplateError> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return self.fail(at, format!("rendering stopped after {STEPS_MAX} steps: shorten the template's loops"));
        }
        if self.printed.len() > text_bytes_max() {
            let max = text_bytes_max();
            return self.fail(at, format!("the template printed more than {max} bytes, which is the limit"));
        }
        self.check_memory(at)
    }

    fn check_memory(&self, at: Span) -> Result<(), TemplateError> {
        if memory::is_memory_limit_exceeded() { self.fail(at, "") } else { Ok(()) }
    }

    /// Fails if printing or encoding `values` would expand them beyond the memory limit.
    fn check_printed_size(&self, at: Span, values: &[Value]) -> Result<(), TemplateError> {
        // Scale the estimate by the nesting depth, because more deeply nested values are printed with more indentation.
        let indented = |value: &Value| value.estimated_printed_bytes().saturating_mul(1 + value.depth() / 8);
        let bytes = values.iter().map(indented).fold(0, usize::saturating_add);
        let max = memory::render_bytes_max() / 2;
        if bytes > max {
            return self.fail(at, format!("the values expand to more than {max} bytes, which is the limit"));
        }
        self.check_memory(at)
    }

    fn execute_if_or_with(
        &mut self,
        node: &'t Node,
        branch: &'t Branch,
        dot: &Value,
    ) -> Result<LoopControl, TemplateError> {
        let known = self.variables.len();
        let mut chosen = (&branch.otherwise, None);
        for Arm { test, then } in &branch.arms {
            self.count_step_and_check_limits(test.at)?;
            let value = self.evaluate_pipeline(test, dot)?;
            if value.is_true() {
                chosen = (then, matches!(node, Node::With(_)).then_some(value));
                break;
            }
        }
        let (body, new_dot) = chosen;
        let flow = self.execute_nodes(body, new_dot.as_ref().unwrap_or(dot), branch.arms[0].test.at)?;
        self.variables.truncate(known);
        Ok(flow)
    }

    fn execute_range(&mut self, branch: &'t Branch, dot: &Value) -> Result<LoopControl, TemplateError> {
        let Arm { test, then } = &branch.arms[0];
        let at = test.at;
        self.count_step_and_check_limits(at)?;
        let known = self.variables.len();
        let value = self.evaluate_pipeline(test, dot)?;
        let mut any = false;
        let mut each = |run: &mut Self, index: Value, element: Value| {
            any = true;
            run.count_step_and_check_limits(at)?;
            run.set_loop_variables(test, index, &element);
            let flow = run.execute_nodes(then, &element, at)?;
            Ok(flow != LoopControl::Break)
        };
        match &value {
            Value::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    let index = i64::try_from(index).unwrap_or(i64::MAX);
                    if !each(self, Value::Int(index), item.clone())? {
                        break;
                    }
                }
            }
            Value::Map(map) => {
                for (key, item) in &map.entries {
                    if !each(self, key.value(), item.clone())? {
                        break;
                    }
                }
            }
            Value::Int(end) => {
                for number in 0..*end {
                    if !each(self, Value::Int(number), Value::Int(number))? {
                        break;
                    }
                }
            }
            Value::Numbers(start, end) => {
                for number in *start..*end {
                    if !each(self, Value::Int(number - start), Value::Int(number))? {
                        break;
                    }
                }
            }
            Value::Absent | Value::Nil => {}
            other => {
                return self.fail(at, format!("range can't iterate over {}", print::format_value(other)));
            }
        }
        let flow = if any { LoopControl::On } else { self.execute_nodes(&branch.otherwise, dot, at)? };
        self.variables.truncate(known);
        Ok(flow)
    }

    /// Sets the variables of a `range` loop. A single variable receives the element. With two variables, the first
    /// receives the index or key.
    fn set_loop_variables(&mut self, test: &'t Pipeline, index: Value, element: &Value) {
        match &test.variables[..] {
            [] => {}
            [only] => self.assign(only, element.clone()),
            [first, second, ..] => {
                self.assign(first, index);
                self.assign(second, element.clone());
            }
        }
    }

    fn assign(&mut self, name: &str, value: Value) {
        if let Some((_, known)) = self.variables.iter_mut().rev().find(|(known, _)| *known == name) {
            *known = value;
        }
    }

    fn evaluate_pipeline(&mut self, pipeline: &'t Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        let mut value = None;
        for command in &pipeline.commands {
            let result = self.evaluate_command(command, dot, value)?;
            value = Some(self.apply_edits_shallow(result));
        }
        let value = value.unwrap_or(Value::Absent);
        for name in &pipeline.variables {
            match pipeline.assigns {
                true => self.assign(name, value.clone()),
                false => self.variables.push((name, value.clone())),
            }
        }
        Ok(value)
    }

    /// Evaluates a command. `last` is the previous command's result, which becomes the last argument.
    fn evaluate_command(
        &mut self,
        command: &'t Command,
        dot: &Value,
        last: Option<Value>,
    ) -> Result<Value, TemplateError> {
        let Some((first, rest)) = command.operands.split_first() else { return Ok(Value::Absent) };
        let end = rest.last().map_or(first.at.end, |operand| operand.at.end);
        let whole = Span { start: first.at.start, end, error_offset: first.at.error_offset };
        match &first.kind {
            OperandKind::Function(name) => self.evaluate_function_call(name, [first.at, whole], rest, dot, last),
            OperandKind::Field(names) => self.evaluate_field_or_method_call(first, dot, names, rest, dot, last),
            OperandKind::Variable(name, names) if !names.is_empty() => {
                let value = self.look_up_variable(name);
                self.evaluate_field_or_method_call(first, &value, names, rest, dot, last)
            }
            OperandKind::Chain(inner, names) => {
                let value = self.evaluate_operand(inner, dot)?;
                self.evaluate_field_or_method_call(first, &value, names, rest, dot, last)
            }
            OperandKind::Nil => self.fail(first.at, "nil is not a command"),
            _ if !rest.is_empty() || last.is_some() => {
                let written = &self.template.source[first.at.start..first.at.end];
                self.fail(first.at, format!("can't give argument to non-function {written}"))
            }
            _ => self.evaluate_operand(first, dot),
        }
    }

    fn evaluate_operand(&mut self, operand: &'t Operand, dot: &Value) -> Result<Value, TemplateError> {
        Ok(match &operand.kind {
            OperandKind::Dot => dot.clone(),
            OperandKind::Nil => Value::Nil,
            OperandKind::Bool(on) => Value::Bool(*on),
            OperandKind::Text(text) => Value::Text(text.clone()),
            OperandKind::Int(number) => Value::Int(*number),
            OperandKind::Uint(number) => return self.fail(operand.at, format!("{number} overflows int")),
            OperandKind::Float(number) => Value::Float(*number),
            OperandKind::Field(names) => return self.evaluate_field_chain(operand, dot, names),
            OperandKind::Variable(name, names) => {
                let value = self.look_up_variable(name);
                return self.evaluate_field_chain(operand, &value, names);
            }
            OperandKind::Chain(inner, names) => {
                let value = self.evaluate_operand(inner, dot)?;
                return self.evaluate_field_or_method_call(operand, &value, names, &[], dot, None);
            }
            OperandKind::Function(name) => return self.evaluate_function_call(name, [operand.at; 2], &[], dot, None),
            OperandKind::Pipeline(pipeline) => return self.evaluate_pipeline(pipeline, dot),
        })
    }

    fn look_up_variable(&self, name: &str) -> Value {
        self.variables.iter().rev().find(|(known, _)| *known == name).map_or(Value::Absent, |(_, value)| value.clone())
    }

    fn evaluate_field_chain(
        &mut self,
        operand: &Operand,
        value: &Value,
        names: &[FieldName],
    ) -> Result<Value, TemplateError> {
        let mut value = value.clone();
        for field in names {
            let name = &field.name;
            value = self.apply_edits_shallow(value);
            value = match look_up_field(&value, field, self.missing_key) {
                Ok(field) => field,
                Err(reason) => {
                    match function_name_for_method(&value, name).filter(|method| self.functions.knows(method)) {
                        Some(method) => self.call(&method, name, [operand.at; 2], vec![value])?,
                        None => return self.fail(operand.at, reason),
                    }
                }
            };
        }
        Ok(value)
    }

    /// Evaluates a field chain. If the last name is a method, that method is called with the arguments.
    fn evaluate_field_or_method_call(
        &mut self,
        operand: &'t Operand,
        value: &Value,
        names: &[FieldName],
        arguments: &'t [Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> Result<Value, TemplateError> {
        let Some((field, before)) = names.split_last() else { return Ok(value.clone()) };
        let name = &field.name;
        let value = self.evaluate_field_chain(operand, value, before)?;
        if let Some(method) = function_name_for_method(&value, name).filter(|method| self.functions.knows(method)) {
            let mut arguments = self.evaluate_arguments(arguments, dot, last)?;
            if !matches!(value, Value::Object(_)) {
                arguments.insert(0, value);
            }
            return self.call(&method, name, [operand.at; 2], arguments);
        }
        if value == Value::Absent {
            return Ok(value);
        }
        if !arguments.is_empty() || last.is_some() {
            return self.fail(operand.at, format!("{name} has arguments but cannot be invoked as function"));
        }
        self.evaluate_field_chain(operand, &value, std::slice::from_ref(field))
    }

    fn evaluate_arguments(
        &mut self,
        operands: &'t [Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> Result<Vec<Value>, TemplateError> {
        let mut arguments = Vec::with_capacity(operands.len() + 1);
        for operand in operands {
            arguments.push(self.evaluate_operand(operand, dot)?);
        }
        arguments.extend(last);
        Ok(arguments)
    }

    /// Calls a function. `at` holds two spans: the function's name, and the whole call.
    fn evaluate_function_call(
        &mut self,
        name: &str,
        at: [Span; 2],
        operands: &'t [Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> Result<Value, TemplateError> {
        if name == "and" || name == "or" {
            let value = self.evaluate_and_or(name, at[0], operands, dot, last);
            self.has_formatted_missing_value = false;
            return value;
        }
        let arguments = self.evaluate_arguments(operands, dot, last)?;
        if name == self.functions.execute_template() {
            return self.render_template_to_string(&arguments, at[1]);
        }
        self.call(name, name, at, arguments)
    }

    /// Evaluates `and` or `or`: returns the first argument that decides the result, without evaluating the rest.
    fn evaluate_and_or(
        &mut self,
        name: &str,
        at: Span,
        operands: &'t [Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> Result<Value, TemplateError> {
        let mut value = None;
        for operand in operands {
            let found = self.evaluate_operand(operand, dot)?;
            let found = self.apply_edits_shallow(found);
            let decides = found.is_true() == (name == "or");
            value = Some(found);
            if decides {
                return Ok(value.unwrap_or(Value::Absent));
            }
        }
        match last.or(value) {
            Some(value) => Ok(value),
            None => self.fail(at, format!("wrong number of args for {name}: want at least 1 got 0")),
        }
    }

    fn render_template_to_string(&mut self, arguments: &[Value], at: Span) -> Result<Value, TemplateError> {
        let (name, data) = match arguments {
            [Value::Text(name)] => (name, Value::Absent),
            [Value::Text(name), data] => (name, data.clone()),
            _ => return self.fail(at, "executeTemplate takes a template name and an optional data argument"),
        };
        let printed = std::mem::take(&mut self.printed);
        let _outer_output = MemoryCharge::new(printed.len());
        let was_string = std::mem::replace(&mut self.prints_to_string, true);
        self.execute_named_template(&name.chars(), &data, at)?;
        self.prints_to_string = was_string;
        self.has_formatted_missing_value = false;
        let text = std::mem::replace(&mut self.printed, printed);
        Ok(Value::from(text))
    }

    fn call(
        &mut self,
        full_name: &str,
        name: &str,
        [name_at, at]: [Span; 2],
        mut arguments: Vec<Value>,
    ) -> Result<Value, TemplateError> {
        if let ("index", [container, keys @ ..]) = (full_name, &arguments[..])
            && keys.len() > 1
        {
            let look_up = |found, key: &Value| self.call(full_name, name, [name_at, at], vec![found, key.clone()]);
            return keys.iter().try_fold(container.clone(), look_up);
        }
        self.update_arguments(full_name, &mut arguments, at)?;
        self.has_formatted_missing_value = arguments.iter().any(|value| matches!(value, Value::Absent | Value::Nil))
            && FORMATTING_FUNCTIONS.contains(&full_name);
        let given = match builtin::is_builtin(full_name) {
            true => builtin::call(full_name, &arguments),
            false => self.functions.call(full_name, &arguments),
        };
        self.may_hold_placeholder |= self.has_formatted_missing_value;
        self.check_memory(at)?;
        let max = text_bytes_max();
        match given {
            // `%!s(<nil>)` is never wanted, and could not be recognized after another encoding.
            Ok(value)
                if self.has_formatted_missing_value
                    && contains_any(&value, &["(<nil>)"])
                    && !self.functions.may_print_missing_values() =>
            {
                self.fail_without_redaction(at, MISSING_VALUE_MESSAGE)
            }
            Ok(Value::Text(text)) if text.bytes().len() > max => {
                self.fail(at, format!("error calling {name}: the result has more than {max} bytes, which is the limit"))
            }
            Ok(value) if value.depth() > NESTED_MAX => {
                self.fail(at, format!("error calling {name}: {}", nesting_limit_message()))
            }
            Ok(value) => Ok(value),
            Err(FunctionError::Call(reason)) => self.fail(name_at, reason),
            Err(FunctionError::Constant(reason)) => {
                self.fail_without_redaction(at, &format!("error calling {name}: {reason}"))
            }
            Err(FunctionError::Failed(reason)) if self.is_literal_assertion(full_name, &arguments) => {
                self.fail_without_redaction(at, &format!("error calling {name}: {reason}"))
            }
            Err(FunctionError::Failed(reason)) => self.fail(at, format!("error calling {name}: {reason}")),
        }
    }

    /// Brings the maps in `arguments` up to date, as deeply as the function `name` looks into them.
    fn update_arguments(&self, name: &str, arguments: &mut [Value], at: Span) -> Result<(), TemplateError> {
        let has_containers = arguments.iter().any(|value| value.depth() > 0);
        if has_containers && (matches!(name, "len" | "index" | "not") || self.functions.is_shallow(name)) {
            arguments.iter_mut().for_each(|value| *value = self.apply_edits_shallow(value.clone()));
            return Ok(());
        }
        for value in arguments.iter_mut().filter(|value| value.depth() > 0) {
            let updated = self.apply_edits_deep(value.clone());
            *value = updated.or_else(|reason| self.fail(at, format!("error calling {name}: {reason}")))?;
        }
        self.check_printed_size(at, arguments)
    }

    /// Whether the call's error quotes only a string literal that the template's author has written for that purpose.
    fn is_literal_assertion(&self, name: &str, arguments: &[Value]) -> bool {
        let ("mustEnv" | "sprig_fail", [Value::Text(text)]) = (name, arguments) else { return false };
        self.template.literal_arguments_of(name).contains(&Some(text.chars().into_owned()))
    }
}

fn contains_any(value: &Value, parts: &[&str]) -> bool {
    matches!(value, Value::Text(text) if parts.iter().any(|part| text.chars().contains(part)))
}

/// Returns the name of the function that implements the method `name` of `value`, such as `time.Unix`.
fn function_name_for_method(value: &Value, name: &str) -> Option<String> {
    match value {
        Value::Object(object) => Some(format!("{object}.{name}")),
        Value::List(_) => Some(format!("[].{name}")),
        Value::Time(_) => Some(format!("time.{name}")),
        _ => None,
    }
}

/// Looks up a struct field or a map entry.
fn look_up_field(value: &Value, field: &FieldName, missing_key: MissingKeyPolicy) -> Result<Value, String> {
    let FieldName { name, key } = field;
    match value {
        Value::Absent if missing_key == MissingKeyPolicy::Refused => {
            Err(format!("nil data; no entry for key {}", go::quote(name)))
        }
        Value::Absent => Ok(Value::Absent),
        Value::Nil => Err(format!("nil pointer evaluating interface {{}}.{name}")),
        Value::Map(map) => match (map.entries.get(key), missing_key) {
            (Some(value), _) => Ok(value.clone()),
            (None, MissingKeyPolicy::Absent) => Ok(Value::Absent),
            (None, MissingKeyPolicy::Zero) => Ok(map.absent.clone()),
            (None, MissingKeyPolicy::Refused) => Err(format!("map has no entry for key {}", go::quote(name))),
        },
        Value::Record(record) if let Some(value) = record.get(name) => Ok(value.clone()),
        other => Err(format!("can't evaluate field {name} in type {}", other.type_name())),
    }
}
