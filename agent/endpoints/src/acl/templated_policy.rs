//! `/v1/acl/templated-policy`: lists the built-in templates and previews their rules.

use agent_core::acl::login::is_valid_bind_name;
use agent_core::acl::templated::{PolicyTemplate, TEMPLATES};
use agent_http::message::decode::{parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Map, Value, json};

use super::{bad_request, require_acls_enabled};
use crate::AgentApi;
use crate::routes::criteria::reject_other_namespace_in;

/// The JSON schema for the variables of a template that takes a name.
const VARIABLES_SCHEMA: &str =
    r#"{"type": "object", "properties": {"Name": {"type": "string", "minLength": 1}}, "required": ["Name"]}"#;

fn template_json(template: &PolicyTemplate) -> Value {
    json!({
        "TemplateName": template.name,
        "Description": template.about,
        "Schema": if template.needs_name() { VARIABLES_SCHEMA } else { "" },
        "Template": template.render_with_name_placeholder(),
    })
}

/// Validates a template name and its `Name` variable. Returns the error message, if any.
pub(super) fn validation_error(template: &str, name: &str) -> Option<String> {
    let Some(template) = PolicyTemplate::named(template) else {
        return Some(format!("no such ACL templated policy with Name {template:?}"));
    };
    match template.needs_name() && !is_valid_bind_name(name) {
        false => None,
        true if name.is_empty() => Some(format!("templated policy {:?} needs the variable Name", template.name)),
        true => Some(format!(
            "templated policy {:?} has an invalid Name. Only alphanumeric characters, '-' and '_' are allowed",
            template.name
        )),
    }
}

/// Returns the template named in the path.
fn requested_template(request: &Request) -> Result<&'static PolicyTemplate, ApiError> {
    let name = request.path_after_route();
    PolicyTemplate::named(name).ok_or_else(|| bad_request(format!("Invalid templated policy Name: {name}")))
}

pub(super) async fn list(api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let all: Map<String, Value> =
        TEMPLATES.iter().map(|template| (template.name.to_owned(), template_json(template))).collect();
    Ok(Response::json(request, api.limits.pretty, &all))
}

pub(super) async fn show(api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    Ok(Response::json(request, api.limits.pretty, &template_json(requested_template(request)?)))
}

pub(super) async fn preview(api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let template = requested_template(request)?;
    let body = if request.body.is_empty() { Ok(json!({})) } else { parse_first_json_value(&request.body) };
    let body = body.map_err(|reason| bad_request(format!("Failed to decode request body: {reason}")))?;
    reject_other_namespace_in(&body)?;
    let name = string_field_or_empty(&body, "Name");
    if let Some(why) = validation_error(template.name, name) {
        return Err(bad_request(why));
    }
    let policy = json!({
        "Name": template.name.replace('/', "-"),
        "Description": template.about,
        "Rules": template.render_for_name(name),
    });
    Ok(Response::json(request, api.limits.pretty, &policy))
}
