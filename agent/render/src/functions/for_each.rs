//! `for_each`: renders one file per element of a list or map.
//!
//! An element is rendered again only if it has changed, or data that its file reads.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use agent_compat::go::quote;
use bytes::Bytes;

use super::arguments::wrong_type;
use super::{Dialect, FileToWrite, RenderScope};
use crate::dependency::Dependency;
use crate::language::memory::MemoryCharge;
use crate::language::{
    Delimiters, FunctionError, Functions, Key, MissingKeyPolicy, ModifiedMaps, RecordShape, Template, TemplateError,
    Value,
};

/// The name of the internal function that receives the value of the `for_each` expression and collects its elements.
/// The function is available only in that expression.
const FOR_EACH_FUNCTION_NAME: &str = "for_each";

/// A parsed `for_each`: the expression that yields the elements, and the template of the destination path.
#[derive(Debug)]
pub struct ForEach {
    elements: Template,
    destination: Template,
    /// The files of the last render, by their paths.
    rendered: BTreeMap<String, RenderedElement>,
    /// The dependencies that have changed since then.
    changed: BTreeSet<Dependency>,
}

/// The file of one element, and the effects of rendering it.
#[derive(Debug)]
struct RenderedElement {
    element: Value,
    text: Bytes,
    used: BTreeSet<Dependency>,
    files: Vec<FileToWrite>,
    uses_secrets: bool,
    holds_secrets: bool,
    is_complete: bool,
}

impl RenderedElement {
    /// Renders the file. The scope has all effects afterward, also after an error.
    fn render(
        element: Value,
        template: &Template,
        missing_key: MissingKeyPolicy,
        scope: &mut RenderScope<'_>,
    ) -> Result<RenderedElement, TemplateError> {
        let used_before = mem::take(&mut scope.rendering.used);
        let files_before = scope.rendering.files.len();
        let text = template.run(&element, missing_key, scope);
        let used = mem::replace(&mut scope.rendering.used, used_before);
        scope.rendering.used.extend(used.iter().cloned());
        Ok(RenderedElement {
            element,
            text: text?.into(),
            used,
            files: scope.rendering.files[files_before..].to_vec(),
            uses_secrets: scope.rendering.uses_secrets,
            holds_secrets: scope.holds_secrets,
            is_complete: scope.rendering.missing.is_empty(),
        })
    }

    fn repeat_effects(&self, scope: &mut RenderScope<'_>) {
        scope.rendering.used.extend(self.used.iter().cloned());
        scope.rendering.files.extend_from_slice(&self.files);
        scope.rendering.uses_secrets |= self.uses_secrets;
        scope.holds_secrets |= self.holds_secrets;
    }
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
            rendered: BTreeMap::new(),
            changed: BTreeSet::new(),
        })
    }

    /// Notes that the files which read `dependency` are outdated.
    pub(crate) fn note_change(&mut self, dependency: &Dependency) {
        self.changed.insert(dependency.clone());
    }

    /// Renders the path and contents of each file.
    ///
    /// # Errors
    /// The `for_each` expression, a destination path or `template` fails to render, or two files have the same path.
    pub(super) fn run(
        &mut self,
        template: &Template,
        missing_key: MissingKeyPolicy,
        scope: &mut RenderScope<'_>,
    ) -> Result<Vec<(String, Bytes)>, TemplateError> {
        let mut earlier = mem::take(&mut self.rendered);
        let changed = mem::take(&mut self.changed);
        let mut taken = ElementCollector { scope, elements: Vec::new() };
        self.elements.run(&Value::Absent, missing_key, &mut taken)?;
        let elements = taken.elements;
        let wrong = |reason: String| Err(TemplateError(format!("template: destination: {reason}")));
        let hides_values = scope.hides_values();
        let shown = |path: &str| if hides_values { "an element's path".to_owned() } else { quote(path) };
        let mut files = Vec::new();
        let mut output = MemoryCharge::default();
        for element in elements {
            // A file's contents must not depend on the files rendered before it.
            scope.scratch.clear();
            scope.edits = ModifiedMaps::default();
            let path = self.destination.run(&element, missing_key, scope)?;
            let path = String::from_utf8_lossy(&path).into_owned();
            if path.is_empty() || path.ends_with('/') {
                return wrong(format!("{} is not a valid file name", shown(&path)));
            }
            if self.rendered.contains_key(&path) {
                return wrong(format!(
                    "for_each would write {} twice: give each element its own destination",
                    shown(&path)
                ));
            }
            let is_current =
                |file: &RenderedElement| file.is_complete && file.element == element && file.used.is_disjoint(&changed);
            let file = match earlier.remove(&path).filter(is_current) {
                Some(file) => {
                    file.repeat_effects(scope);
                    file
                }
                None => RenderedElement::render(element, template, missing_key, scope)?,
            };
            output.add(path.len() + file.text.len());
            files.push((path.clone(), file.text.clone()));
            self.rendered.insert(path, file);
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

    fn modified_maps(&self) -> Option<&ModifiedMaps> {
        self.scope.modified_maps()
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
        let mut for_each = ForEach::parse(expression, destination).map_err(|error| error.to_string())?;
        let template = Template::parse("t", text, &Delimiters::default(), &Dialect::ConsulTemplate)
            .map_err(|error| error.to_string())?;
        let rendering =
            render(&template, Some(&mut for_each), &DependencyValues::new(), &FakeHost, &RenderOptions::default());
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
