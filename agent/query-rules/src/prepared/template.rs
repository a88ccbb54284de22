//! Prepared query templates, which match a name prefix and derive the lookup from the requested name.

use agent_compat::go;
use agent_core::interpolation::{InterpolationError, interpolate_variables};
use regex::{Captures, Regex};

use super::{Query, ServiceQuery};

/// The maximum size of a compiled pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 1 << 20;

fn compile_template_pattern(text: &str) -> Result<Regex, go::RegexError> {
    go::RegexCompiler::new(PATTERN_BYTES_MAX).compile(text)
}

/// Returns the strings that may contain variables, each with its field path.
fn interpolated_fields(wanted: &mut ServiceQuery) -> Vec<(String, &mut String)> {
    let ServiceQuery { service, failover, ignore_check_ids, near, tags, node_meta, service_meta, .. } = wanted;
    let mut texts = vec![("Service".to_owned(), service), ("Near".to_owned(), near)];
    for (place, list) in
        [("Failover.Datacenters", &mut failover.datacenters), ("IgnoreCheckIDs", ignore_check_ids), ("Tags", tags)]
    {
        let parts = list.iter_mut().flatten().enumerate();
        texts.extend(parts.map(|(at, text)| (format!("{place}[{at}]"), text)));
    }
    for (place, map) in [("NodeMeta", node_meta), ("ServiceMeta", service_meta)] {
        texts.extend(map.iter_mut().flatten().map(|(key, text)| (format!("{place}[{key}]"), text)));
    }
    texts
}

/// Returns a variable's value, or `None` if the variable is unknown.
fn template_variable_value<'a>(
    variable: &str,
    asked: &'a str,
    prefix: &str,
    found: Option<&Captures<'a>>,
) -> Option<&'a str> {
    match variable {
        "name.full" => Some(asked),
        "name.prefix" => Some(asked.get(..prefix.len()).unwrap_or_default()),
        "name.suffix" => Some(asked.get(prefix.len()..).unwrap_or_default()),
        "agent.segment" => Some(""),
        other => {
            let number: usize = other.strip_prefix("match(")?.strip_suffix(')')?.trim().parse().ok()?;
            Some(found.and_then(|found| found.get(number)).map_or("", |part| part.as_str()))
        }
    }
}

/// Why a query template is invalid. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum TemplateError {
    /// The type of template is unknown.
    #[error("Bad Template.Type '{0}'")]
    UnknownType(String),
    /// The regular expression is invalid.
    #[error("Bad Regexp: {0}")]
    Regexp(go::RegexError),
    /// A string is malformed: a `${` has no closing brace.
    #[error("Bad format '{text}' in Service.{field}: {cause}")]
    Format { field: String, text: String, cause: InterpolationError },
    /// An interpolation uses an unknown variable.
    #[error("Bad evaluation for '{text}' in Service.{field}: {cause}")]
    Evaluation { field: String, text: String, cause: InterpolationError },
}

/// Validates a template, with Consul's error messages.
///
/// # Errors
/// The type, the regular expression or an interpolation is invalid.
pub(super) fn check_template(query: &Query) -> Result<(), TemplateError> {
    let template = &query.template;
    if template.kind != "name_prefix_match" {
        return Err(TemplateError::UnknownType(template.kind.clone()));
    }
    compile_template_pattern(&template.regexp).map_err(TemplateError::Regexp)?;
    for (field, text) in interpolated_fields(&mut query.service.clone()) {
        interpolate_variables(text, |variable| template_variable_value(variable, "", "", None)).map_err(|cause| {
            match cause {
                InterpolationError::Open { .. } => TemplateError::Format { field, text: text.clone(), cause },
                InterpolationError::Unknown { .. } => TemplateError::Evaluation { field, text: text.clone(), cause },
            }
        })?;
    }
    Ok(())
}

/// Fills in the variables of the template `query`. `asked` is the query name that the client looked up.
pub(super) fn render_template(query: &Query, asked: &str) -> Query {
    let found = compile_template_pattern(&query.template.regexp).ok().and_then(|pattern| pattern.captures(asked));
    let mut query = query.clone();
    for (_, text) in interpolated_fields(&mut query.service) {
        // Interpolation can fail only if a newer version of lictor stored the string. Leave such a string unchanged.
        if let Ok(filled) = interpolate_variables(text, |variable| {
            template_variable_value(variable, asked, &query.name, found.as_ref())
        }) {
            *text = filled;
        }
    }
    if query.template.remove_empty_tags {
        query.service.tags.iter_mut().for_each(|tags| tags.retain(|tag| !tag.is_empty()));
    }
    query
}
