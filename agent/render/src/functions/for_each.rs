//! `for_each`: renders one file per element of a list or map.

use std::collections::BTreeSet;

use agent_compat::go::quote;

use super::arguments::wrong_type;
use super::{Dialect, RenderScope};
use crate::language::memory::MemoryCharge;
use crate::language::{
    Delimiters, FunctionError, Functions, Key, MissingKeyPolicy, RecordShape, Template, TemplateError, Value,
};

/// The name of the internal function that receives the value of the `for_each` expression and collects its elements.
/// The function is available only in that expression.
const FOR_EACH_FUNCTION_NAME: &str = "for_each";

/// A parsed `for_each`: the expression that yields the elements, and the template of the destination path.
#[derive(Debug)]
pub struct ForEach {
    elements: Template,
    destination: Template,
}

impl ForEach {
    /// Parses an expression that yields a list or a map, and a path template in which `.` is the element.
    ///
    /// # Errors
    /// The expression or the path is invalid.
    pub fn parse(expression: &str, destination: &str) -> Result<ForEach, TemplateError> {
        let expression = expression.trim();
        let bare = expression.strip_prefix("{{").and_then(|rest| rest.strip_suffix("}}")).unwrap_or(expression);
        let parse = |name: &str, text: String| Template::parse(name, text, &Delimiters::default(), &ForEachFunctions);
        Ok(ForEach {
            elements: parse("for_each", format!("{{{{ {FOR_EACH_FUNCTION_NAME} ({bare}) }}}}"))?,
            destination: parse("destination", destination.to_owned())?,
        })
    }

    /// Renders the path and contents of each file.
    ///
    /// # Errors
    /// The `for_each` expression, a destination path or `template` fails to render, or two files have the same path.
    pub(super) fn run(
        &self,
        template: &Template,
        missing_key: MissingKeyPolicy,
        scope: &mut RenderScope<'_>,
    ) -> Result<Vec<(String, Vec<u8>)>, TemplateError> {
        let mut taken = ElementCollector { scope, elements: Vec::new() };
        self.elements.run(&Value::Absent, missing_key, &mut taken)?;
        let elements = taken.elements;
        let wrong = |reason: String| Err(TemplateError(format!("template: destination: {reason}")));
        let hides_values = scope.hides_values();
        let shown = |path: &str| if hides_values { "an element's path".to_owned() } else { quote(path) };
        let (mut files, mut paths) = (Vec::new(), BTreeSet::new());
        let mut output = MemoryCharge::default();
        for element in elements {
            // Clear the scratch storage, so that a file's contents do not depend on the files rendered before it.
            scope.scratch.clear();
            let path = self.destination.run(&element, missing_key, scope)?;
            let path = String::from_utf8_lossy(&path).into_owned();
            if path.is_empty() || path.ends_with('/') {
                return wrong(format!("{} is not a valid file name", shown(&path)));
            }
            if !paths.insert(path.clone()) {
                return wrong(format!(
                    "for_each would write {} twice: give each element its own destination",
                    shown(&path)
                ));
            }
            let text = template.run(&element, missing_key, scope)?;
            output.add(path.len() + text.len());
            files.push((path, text));
        }
        Ok(files)
    }
}

/// The functions that a `for_each` may call: all consul-template functions, and the internal function that collects the
/// elements.
struct ForEachFunctions;

impl Functions for ForEachFunctions {
    fn knows(&self, name: &str) -> bool {
        name == FOR_EACH_FUNCTION_NAME || Dialect::ConsulTemplate.knows(name)
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError> {
        Dialect::ConsulTemplate.call(name, arguments)
    }
}

/// Collects the elements of the list or map that the `for_each` expression yields. Calls of ordinary template functions
/// are passed on to `scope`.
struct ElementCollector<'s, 'a> {
    scope: &'s mut RenderScope<'a>,
    elements: Vec<Value>,
}

impl Functions for ElementCollector<'_, '_> {
    fn knows(&self, name: &str) -> bool {
        ForEachFunctions.knows(name)
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError> {
        match arguments {
            [given] if name == FOR_EACH_FUNCTION_NAME => {
                self.elements = elements(given)?;
                Ok(Value::from(""))
            }
            _ => self.scope.call(name, arguments),
        }
    }

    fn hides_values(&self) -> bool {
        self.scope.hides_values()
    }
}

static ELEMENT_SHAPE: RecordShape = RecordShape { name: "element", fields: &["Key", "Value"] };

/// Returns a list's items, or a map's entries as key-value records.
fn elements(given: &Value) -> Result<Vec<Value>, FunctionError> {
    let of_map = |(key, value): (&Key, &Value)| Value::record(&ELEMENT_SHAPE, vec![key.value(), value.clone()]);
    match given {
        Value::Absent | Value::Nil => Ok(Vec::new()),
        Value::List(items) => Ok(items.to_vec()),
        Value::Map(map) => Ok(map.entries.iter().map(of_map).collect()),
        other => Err(wrong_type("a list or a map", other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::{DependencyValues, RenderOptions, render};
    use crate::tests::FakeHost;

    /// Renders a template with `for_each`. Returns each file's path and contents, or the error message if parsing or
    /// rendering fails.
    fn render_files(expression: &str, destination: &str, text: &str) -> Result<Vec<(String, String)>, String> {
        let for_each = ForEach::parse(expression, destination).map_err(|error| error.to_string())?;
        let template = Template::parse("t", text, &Delimiters::default(), &Dialect::ConsulTemplate)
            .map_err(|error| error.to_string())?;
        let rendering =
            render(&template, Some(&for_each), &DependencyValues::new(), &FakeHost, &RenderOptions::default());
        let files = rendering.map_err(|(error, _)| error.to_string())?.each.expect("it has for_each");
        Ok(files.into_iter().map(|(path, text)| (path, String::from_utf8_lossy(&text).into_owned())).collect())
    }

    #[test]
    fn for_each_renders_one_file_per_list_or_map_element() {
        let owned =
            |all: &[(&str, &str)]| Ok(all.iter().map(|(path, text)| ((*path).into(), (*text).into())).collect());
        let of_list =
            render_files("\"a,b\" | split \",\"", "/x/{{ . }}.conf", "name {{ . }}{{ scratch.SetX \"n\" . }}");
        assert_eq!(of_list, owned(&[("/x/a.conf", "name a"), ("/x/b.conf", "name b")]));
        let of_map = render_files("{{ \"k=v\" | splitToMap \",\" \"=\" }}", "{{ .Key }}", "{{ .Value }}");
        assert_eq!(of_map, owned(&[("k", "v")]));
        assert_eq!(render_files("parseJSON \"[]\"", "{{ . }}", ""), Ok(Vec::new()));
    }

    #[test]
    fn for_each_rejects_an_invalid_expression_or_destination_path() {
        let error = |expression, destination| render_files(expression, destination, "").expect_err("it is wrong");
        assert_eq!(
            error("\"a,a\" | split \",\"", "/x"),
            "template: destination: for_each would write \"/x\" twice: give each element its own destination"
        );
        assert_eq!(error("\"a\" | split \",\"", "/x/"), "template: destination: \"/x/\" is not a valid file name");
        assert!(
            error("5", "/x").ends_with("wrong type for value; expected a list or a map; got int"),
            "{}",
            error("5", "/x")
        );
        assert!(error("nope", "/x").contains("function \"nope\" not defined"), "{}", error("nope", "/x"));
    }
}
