//! Placeholders for a site's name and labels in KV values and definitions: `${site}` and `${label.KEY}`.
//!
//! Content is parsed once into a [`PlaceholderText`], which records the *context* of each placeholder: the syntax
//! around it, such as a JSON string. A value is then escaped for that context, or rejected, so that the value is always
//! read as text and never as syntax.
//!
//! ```text
//! context.rs     how a value is written in each context
//! definition.rs  the contexts in the fields of a definition
//! template.rs    the contexts in the text of a template
//! ```

mod context;
mod definition;
mod jinja;
mod template;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use agent_core::labels::{Labels, is_valid_name};

use super::ItemKind;
use context::{PlaceholderContext, escape_for_json, placeholder_contexts_in_kv_value};

/// The character that replaces each placeholder while content is parsed. Unicode reserves this code point for such
/// internal uses.
const PLACEHOLDER_MARKER: char = '\u{fdd0}';

/// Dummy values that replace placeholders during validation, when no site supplies real ones: a number, an address and
/// a duration.
const SAMPLE_VALUES: [&str; 3] = ["1", "192.0.2.1", "1s"];

/// Why content with placeholders is invalid. The messages do not quote the content, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PlaceholderParseError {
    /// `${` is followed by something other than a variable.
    #[error(
        "unknown placeholder in line {line} of the text: write ${{site}} or ${{label.KEY}}, or $${{ for a literal ${{"
    )]
    UnknownPlaceholder { line: usize },
    /// The content is not text.
    #[error("content with placeholders must be UTF-8 text: save it as UTF-8")]
    NotText,
    /// A placeholder is in a `place` that allows none. For example, a service's ID must be the same at all sites.
    #[error("{place} cannot contain a placeholder")]
    Misplaced { place: String },
    /// The template's custom delimiters are ambiguous, so the parser cannot tell where an action (normally `{{ ... }}`)
    /// ends and literal text begins.
    #[error("placeholders cannot be used with these delimiters: use delimiters such as [[ and ]]")]
    UnsupportedDelimiters,
}

/// Why a placeholder has no value at a site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PlaceholderValueError {
    /// The site lacks the label.
    #[error("the label {label:?} is not set: set it with `lictor site label`")]
    MissingLabel { label: String },
    /// The label's value could be read as syntax.
    #[error("the label {label:?} is used in a place where it {rule}: change it with `lictor site label`")]
    UnsafeLabel { label: String, rule: &'static str },
}

/// The values that replace placeholders for one site: its name and its labels.
#[derive(Clone, Copy, Debug)]
pub struct PlaceholderValues<'a> {
    /// The name of the site.
    pub name: &'a str,
    /// The labels of the site.
    pub labels: &'a Labels,
}

#[derive(Debug)]
enum Variable {
    Site,
    Label(String),
}

#[derive(Debug)]
struct Placeholder {
    variable: Variable,
    context: PlaceholderContext,
}

/// Content that is split at its placeholders.
#[derive(Debug)]
pub struct PlaceholderText {
    /// The text before each placeholder, and after the last one.
    literals: Vec<String>,
    placeholders: Vec<Placeholder>,
    /// Whether the content is the JSON of a `Definition` and not a KV value. If so, all placeholders are inside JSON
    /// strings.
    is_definition: bool,
}

impl PlaceholderText {
    /// Splits a KV value or the JSON of a `Definition` at its placeholders.
    ///
    /// # Errors
    /// A [`PlaceholderParseError`] if the content is not text, a placeholder is unknown or misplaced, or a template has
    /// unsupported delimiters.
    pub fn parse(kind: ItemKind, content: &[u8]) -> Result<PlaceholderText, PlaceholderParseError> {
        let text = str::from_utf8(content).map_err(|_| PlaceholderParseError::NotText)?;
        if text.contains(PLACEHOLDER_MARKER) {
            return Err(PlaceholderParseError::NotText);
        }
        let mut placeholders = Vec::new();
        let marked = match kind {
            ItemKind::Key => replace_placeholders_with_markers(text, &mut placeholders, |marked| {
                Ok(placeholder_contexts_in_kv_value(marked))
            })?,
            ItemKind::Plugin | ItemKind::Service | ItemKind::Check | ItemKind::Template => {
                definition::mark_placeholders_in_definition(kind, text, &mut placeholders)?
            }
            ItemKind::Prefix
            | ItemKind::Policy
            | ItemKind::Query
            | ItemKind::PluginFile
            | ItemKind::PluginSignature => {
                return Err(PlaceholderParseError::Misplaced { place: format!("a {}", kind.name()) });
            }
        };
        let literals: Vec<String> = marked.split(PLACEHOLDER_MARKER).map(str::to_owned).collect();
        // Splitting at N markers gives N + 1 literals. If there are more literals than the placeholders explain, the
        // content had a `PLACEHOLDER_MARKER` character of its own. The `contains` check above misses that character if
        // it was written as a JSON escape sequence.
        if literals.len() != placeholders.len() + 1 {
            return Err(PlaceholderParseError::NotText);
        }
        Ok(PlaceholderText { literals, placeholders, is_definition: kind != ItemKind::Key })
    }

    /// The number of placeholders.
    pub fn placeholder_count(&self) -> usize {
        self.placeholders.len()
    }

    /// Returns the size of the content after expansion with the values of `site`.
    ///
    /// # Errors
    /// [`PlaceholderValueError`].
    pub fn size(&self, site: PlaceholderValues<'_>) -> Result<u64, PlaceholderValueError> {
        let values =
            self.placeholders.iter().map(|placeholder| Ok(self.encoded_value_for_site(placeholder, site)?.len()));
        let values = values.sum::<Result<usize, PlaceholderValueError>>()?;
        Ok((values + self.literals.iter().map(String::len).sum::<usize>()) as u64)
    }

    /// Returns the content with each placeholder replaced by its value at `site`.
    ///
    /// # Errors
    /// [`PlaceholderValueError`].
    pub fn expand(&self, site: PlaceholderValues<'_>) -> Result<Vec<u8>, PlaceholderValueError> {
        let values = self.placeholders.iter().map(|placeholder| self.encoded_value_for_site(placeholder, site));
        Ok(self.fill_placeholders(&values.collect::<Result<Vec<_>, _>>()?))
    }

    /// Validates the content with dummy values in place of its placeholders.
    ///
    /// A label may hold a number, an address or a duration, so each of `SAMPLE_VALUES` is tried in turn. The content is
    /// valid if `validate` accepts any of the results.
    ///
    /// # Errors
    /// The error for the first dummy value.
    pub fn validate_with_dummy_values<T, E>(&self, validate: impl Fn(&[u8]) -> Result<T, E>) -> Result<T, E> {
        let attempt = |sample: &str| {
            let values = self
                .placeholders
                .iter()
                .map(|placeholder| self.encode(placeholder, placeholder.context.dummy_value().unwrap_or(sample)));
            validate(&self.fill_placeholders(&values.collect::<Vec<_>>()))
        };
        let [first, others @ ..] = SAMPLE_VALUES;
        attempt(first).or_else(|error| others.into_iter().find_map(|sample| attempt(sample).ok()).ok_or(error))
    }

    /// The content with its escapes resolved, if it has no placeholders.
    pub fn as_literal(&self) -> Option<&str> {
        if let [text] = &self.literals[..] { Some(text) } else { None }
    }

    fn encoded_value_for_site<'a>(
        &self,
        placeholder: &Placeholder,
        site: PlaceholderValues<'a>,
    ) -> Result<Cow<'a, str>, PlaceholderValueError> {
        let (label, value) = match &placeholder.variable {
            Variable::Site => (agent_core::labels::NAME_LABEL, Some(site.name)),
            Variable::Label(label) => (label.as_str(), site.labels.get(label).map(String::as_str)),
        };
        let value = value.filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| PlaceholderValueError::MissingLabel { label: label.to_owned() })?;
        match placeholder.context.violated_rule(value) {
            Some(rule) => Err(PlaceholderValueError::UnsafeLabel { label: label.to_owned(), rule }),
            None => Ok(self.encode(placeholder, value)),
        }
    }

    fn encode<'a>(&self, placeholder: &Placeholder, value: &'a str) -> Cow<'a, str> {
        let text = placeholder.context.encode(value);
        if self.is_definition { escape_for_json(text) } else { text }
    }

    fn fill_placeholders(&self, values: &[Cow<'_, str>]) -> Vec<u8> {
        let values = values.iter().map(|value| value.as_bytes()).chain([&b""[..]]);
        let pieces = self.literals.iter().zip(values).flat_map(|(literal, value)| [literal.as_bytes(), value]);
        pieces.collect::<Vec<_>>().concat()
    }
}

/// Whether `content` appears to contain a placeholder. NUL bytes are ignored, so this also works for UTF-16 text.
pub fn mentions_placeholder(content: &[u8]) -> bool {
    let text = String::from_utf8_lossy(content).replace('\0', "");
    text.contains("${site}") || text.contains("${label.")
}

/// Returns `text` with each placeholder replaced by the character [`PLACEHOLDER_MARKER`]. The placeholders are appended
/// to `placeholders`.
///
/// `find_contexts` determines the syntax around each placeholder. It receives the text with the markers, and returns
/// one `PlaceholderContext` per marker.
fn replace_placeholders_with_markers(
    text: &str,
    placeholders: &mut Vec<Placeholder>,
    find_contexts: impl FnOnce(&str) -> Result<Vec<PlaceholderContext>, PlaceholderParseError>,
) -> Result<String, PlaceholderParseError> {
    let mut marked = String::new();
    let mut variables = Vec::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        // Before `{`, each `$$` stands for one literal `$`. So `$${site}` is the text `${site}`, and `$$${site}` is a
        // `$` followed by a placeholder.
        let literal = before.trim_end_matches('$');
        let dollars = before.len() - literal.len() + 1;
        marked.extend([literal, &"$".repeat(dollars / 2)]);
        rest = after;
        if dollars.is_multiple_of(2) {
            marked.push('{');
        } else if after.starts_with("secret:") {
            // Leave `${secret:NAME}` unchanged, because the node resolves it.
            marked.push_str("${");
        } else {
            let line = || 1 + text[..text.len() - after.len()].matches('\n').count();
            let (variable, remainder) =
                parse_variable(after).ok_or_else(|| PlaceholderParseError::UnknownPlaceholder { line: line() })?;
            variables.push(variable);
            marked.push(PLACEHOLDER_MARKER);
            rest = remainder;
        }
    }
    marked.push_str(rest);
    if !variables.is_empty() {
        let pairs = variables.into_iter().zip(find_contexts(&marked)?);
        placeholders.extend(pairs.map(|(variable, context)| Placeholder { variable, context }));
    }
    Ok(marked)
}

/// Parses the text after `${`. Returns the variable, and the text after its closing brace.
fn parse_variable(text: &str) -> Option<(Variable, &str)> {
    let (name, rest) = text.split_once('}')?;
    if name == "site" {
        return Some((Variable::Site, rest));
    }
    let label =
        name.strip_prefix("label.").filter(|label| is_valid_name(label) && *label != agent_core::labels::NAME_LABEL);
    Some((Variable::Label(label?.to_owned()), rest))
}
