//! Placeholders for a site's name and labels in the content of an item: `${site}` and `${label.KEY}`.
//!
//! Content is parsed once into a [`Pattern`], which records the context of each placeholder. A value is then escaped
//! for that context, or rejected, so that the value is always read as text and never as syntax.
//!
//! ```text
//! context.rs     how a value is written in each kind of place
//! definition.rs  the places in the fields of a definition
//! template.rs    the places in the text of a template
//! ```

mod context;
mod definition;
mod template;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use super::ItemKind;
use crate::fleet::{Labels, is_valid_name};
use context::{Context, contexts_in_key, escape_for_json};

/// The character that replaces each placeholder while content is parsed. Unicode reserves this code point for such
/// internal uses.
const MARKER: char = '\u{fdd0}';

/// The placeholder values that are used to validate content without a specific site: a number, an address and a
/// duration.
const SAMPLE_VALUES: [&str; 3] = ["1", "192.0.2.1", "1s"];

/// Why content with placeholders is invalid. The messages do not quote the content, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PatternError {
    /// `${` is followed by something other than a variable.
    #[error(
        "unknown placeholder in line {line} of the text: write ${{site}} or ${{label.KEY}}, or $${{ for a literal ${{"
    )]
    UnknownPlaceholder { line: usize },
    /// The content is not text.
    #[error("content with placeholders must be UTF-8 text: save it as UTF-8")]
    NotText,
    /// The placeholder is in a place that must be the same at all sites.
    #[error("{place} cannot contain a placeholder")]
    Misplaced { place: String },
    /// With the template's delimiters, actions cannot be distinguished from literal text.
    #[error("placeholders cannot be used with these delimiters: use delimiters such as [[ and ]]")]
    UnsupportedDelimiters,
}

/// Why a placeholder has no value at a site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ValueError {
    /// The site lacks the label.
    #[error("the label {label:?} is not set: set it with `lictor site label`")]
    MissingLabel { label: String },
    /// The label's value could be read as syntax.
    #[error("the label {label:?} is used in a place where it {rule}: change it with `lictor site label`")]
    UnsafeLabel { label: String, rule: &'static str },
}

/// The values of one site.
#[derive(Clone, Copy, Debug)]
pub struct SiteValues<'a> {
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
    context: Context,
}

/// Content that is split at its placeholders.
#[derive(Debug)]
pub struct Pattern {
    /// The text before each placeholder, and after the last one.
    literals: Vec<String>,
    placeholders: Vec<Placeholder>,
    /// Whether the content is a definition, in which all placeholders are inside JSON strings.
    is_definition: bool,
}

impl Pattern {
    /// Parses the content of a key or a definition.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn parse(kind: ItemKind, content: &[u8]) -> Result<Pattern, PatternError> {
        let text = str::from_utf8(content).map_err(|_| PatternError::NotText)?;
        if text.contains(MARKER) {
            return Err(PatternError::NotText);
        }
        let mut placeholders = Vec::new();
        let marked = match kind {
            ItemKind::Key => mark_placeholders(text, &mut placeholders, |marked| Ok(contexts_in_key(marked)))?,
            ItemKind::Plugin | ItemKind::Service | ItemKind::Check | ItemKind::Template => {
                definition::mark_definition_placeholders(kind, text, &mut placeholders)?
            }
            ItemKind::Prefix | ItemKind::Policy | ItemKind::PluginFile | ItemKind::PluginSignature => {
                return Err(PatternError::Misplaced { place: format!("a {}", kind.name()) });
            }
        };
        let literals: Vec<String> = marked.split(MARKER).map(str::to_owned).collect();
        // Compare the number of markers with the number of placeholders, because the content may contain its own
        // `MARKER` as a JSON escape sequence. The earlier search of the raw text does not detect that form.
        if literals.len() != placeholders.len() + 1 {
            return Err(PatternError::NotText);
        }
        Ok(Pattern { literals, placeholders, is_definition: kind != ItemKind::Key })
    }

    /// The number of placeholders.
    pub fn placeholder_count(&self) -> usize {
        self.placeholders.len()
    }

    /// Returns the size of the content after expansion with the values of `site`.
    ///
    /// # Errors
    /// [`ValueError`].
    pub fn size(&self, site: SiteValues<'_>) -> Result<u64, ValueError> {
        let values =
            self.placeholders.iter().map(|placeholder| Ok(self.encoded_value_for_site(placeholder, site)?.len()));
        let values = values.sum::<Result<usize, ValueError>>()?;
        Ok((values + self.literals.iter().map(String::len).sum::<usize>()) as u64)
    }

    /// Returns the content with each placeholder replaced by its value at `site`.
    ///
    /// # Errors
    /// [`ValueError`].
    pub fn expand(&self, site: SiteValues<'_>) -> Result<Vec<u8>, ValueError> {
        let values = self.placeholders.iter().map(|placeholder| self.encoded_value_for_site(placeholder, site));
        Ok(self.join(&values.collect::<Result<Vec<_>, _>>()?))
    }

    /// Validates the content with sample values. The content is valid if `validate` accepts any of the samples, because
    /// the type of a label's value is unknown.
    ///
    /// # Errors
    /// The error for the first sample.
    pub fn validate_with_samples<T, E>(&self, validate: impl Fn(&[u8]) -> Result<T, E>) -> Result<T, E> {
        let attempt = |sample: &str| {
            let values = self
                .placeholders
                .iter()
                .map(|placeholder| self.encode(placeholder, placeholder.context.sample_value().unwrap_or(sample)));
            validate(&self.join(&values.collect::<Vec<_>>()))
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
        site: SiteValues<'a>,
    ) -> Result<Cow<'a, str>, ValueError> {
        let (label, value) = match &placeholder.variable {
            Variable::Site => (crate::fleet::NAME_LABEL, Some(site.name)),
            Variable::Label(label) => (label.as_str(), site.labels.get(label).map(String::as_str)),
        };
        let value = value.filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| ValueError::MissingLabel { label: label.to_owned() })?;
        match placeholder.context.violated_rule(value) {
            Some(rule) => Err(ValueError::UnsafeLabel { label: label.to_owned(), rule }),
            None => Ok(self.encode(placeholder, value)),
        }
    }

    fn encode<'a>(&self, placeholder: &Placeholder, value: &'a str) -> Cow<'a, str> {
        let text = placeholder.context.encode(value);
        if self.is_definition { escape_for_json(text) } else { text }
    }

    fn join(&self, values: &[Cow<'_, str>]) -> Vec<u8> {
        let values = values.iter().map(|value| value.as_bytes()).chain([&b""[..]]);
        let pieces = self.literals.iter().zip(values).flat_map(|(literal, value)| [literal.as_bytes(), value]);
        pieces.collect::<Vec<_>>().concat()
    }
}

/// Whether text in any common encoding appears to contain a placeholder.
pub fn mentions_placeholder(content: &[u8]) -> bool {
    let text = String::from_utf8_lossy(content).replace('\0', "");
    text.contains("${site}") || text.contains("${label.")
}

/// Replaces each placeholder of `text` with [`MARKER`], and appends the placeholder to `placeholders`. `find_contexts`
/// receives the marked text, and returns the context of each marker.
fn mark_placeholders(
    text: &str,
    placeholders: &mut Vec<Placeholder>,
    find_contexts: impl FnOnce(&str) -> Result<Vec<Context>, PatternError>,
) -> Result<String, PatternError> {
    let (mut marked, mut variables, mut rest) = (String::new(), Vec::new(), text);
    while let Some((before, after)) = rest.split_once("${") {
        // Before a brace, each pair of dollar signs stands for one dollar sign.
        let literal = before.trim_end_matches('$');
        let dollars = before.len() - literal.len() + 1;
        marked.extend([literal, &"$".repeat(dollars / 2)]);
        rest = after;
        if dollars.is_multiple_of(2) {
            marked.push('{');
        } else if after.starts_with("secret:") {
            // Keep a reference to a secret as it is, because the node resolves it.
            marked.push_str("${");
        } else {
            let line = || 1 + text[..text.len() - after.len()].matches('\n').count();
            let (variable, remainder) =
                parse_variable(after).ok_or_else(|| PatternError::UnknownPlaceholder { line: line() })?;
            variables.push(variable);
            marked.push(MARKER);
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
    let label = name.strip_prefix("label.").filter(|label| is_valid_name(label) && *label != crate::fleet::NAME_LABEL);
    Some((Variable::Label(label?.to_owned()), rest))
}
