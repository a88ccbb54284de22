//! `/v1/acl/binding-rule`: maps logins through an auth method to roles and identities.

use std::collections::BTreeMap;

use agent_core::acl::login::{TEMPLATED_POLICY_BIND_TYPE, interpolate_bind_name, is_valid_bind_name};
use agent_core::acl::method::sample_identity;
use agent_core::acl::record::Record;
use agent_core::filter::{Filter, FilterError};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::decode::string_field_or_empty;
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Map, Value};

use super::templated_policy::validation_error;
use super::{AclRecordKind, MissingRecordResponse, require_acls_enabled, set_json_field, write_documents};
use crate::ServerApi;

const BINDING_RULE_KIND: AclRecordKind = AclRecordKind {
    collection: Collection::BindingRule,
    name: "binding rule",
    title: "Binding Rule",
    extra_request_fields: &["Namespace"],
};

const BINDING_RULE_STRING_FIELDS: [&str; 5] = ["Description", "AuthMethod", "Selector", "BindType", "BindName"];

fn binding_rule_json(rule: &Record) -> Value {
    let mut view = super::record_json(rule);
    set_json_field(&mut view, "ID", rule.id.as_str());
    view.into()
}

fn find(state: &State, id: &str) -> Option<Value> {
    Record::by_id(state, Collection::BindingRule, id).as_ref().map(binding_rule_json)
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let method = request.parameter("authmethod").unwrap_or_default();
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        let mut rules = Record::all(state, Collection::BindingRule);
        rules.retain(|rule| method.is_empty() || rule.string_field("AuthMethod") == method);
        Some(rules.iter().map(binding_rule_json).collect())
    })
    .await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    BINDING_RULE_KIND.check_id(request.path_after_route())?;
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        find(state, request.path_after_route())
    })
    .await
}

/// Returns `BindVars` in its stored form, in which the key `Name` has exactly that capitalization. Requests may use any
/// letter case, but a login looks up only `Name`.
fn canonical_bind_vars(variables: BTreeMap<String, String>) -> Value {
    let canonical = |key: String| if key.eq_ignore_ascii_case("Name") { "Name".to_owned() } else { key };
    let variables: Map<_, _> = variables.into_iter().map(|(key, value)| (canonical(key), value.into())).collect();
    if variables.is_empty() { Value::Null } else { variables.into() }
}

pub(super) async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = BINDING_RULE_KIND.parse_request_body(request)?;
    let fields = BINDING_RULE_KIND.decode_body_fields(&body)?;
    let mut rule = BINDING_RULE_KIND.find_or_create_record(api, request, &fields)?;
    for member in BINDING_RULE_STRING_FIELDS {
        let text = BINDING_RULE_KIND.read_string_field(&fields, member)?;
        // Set every field except an empty `AuthMethod`. An update that omits the auth method keeps the stored one.
        if member != "AuthMethod" || !text.is_empty() {
            rule.set(member, text.into());
        }
    }
    let variables = fields.string_map("BindVars").map_err(|error| BINDING_RULE_KIND.decoding_error(error))?;
    rule.set("BindVars", canonical_bind_vars(variables));
    let invalid = |why: &str| Err(BINDING_RULE_KIND.invalid_record_error(why));
    let method = rule.string_field("AuthMethod");
    if method.is_empty() {
        return invalid("no AuthMethod is set");
    }
    let Some(known) = api.store.read(|state| Record::by_id(state, Collection::AuthMethod, method)) else {
        return Err(ApiError::internal(format!("cannot find auth method with name {method:?}")));
    };
    let identity = sample_identity(&known);
    if let Err(error) = Filter::compile(identity.selector_record_kind(), rule.string_field("Selector")) {
        let (FilterError::Malformed(why) | FilterError::SchemaMismatch(why)) = error;
        return Err(ApiError::internal(format!("invalid Binding Rule: Selector is invalid: {why}")));
    }
    let kind = rule.string_field("BindType");
    if !matches!(kind, "service" | "role" | "policy" | "node" | TEMPLATED_POLICY_BIND_TYPE) {
        return invalid(&format!("unknown BindType {kind:?}"));
    }
    let (given, member) = match kind {
        TEMPLATED_POLICY_BIND_TYPE => {
            (rule.members.get("BindVars").map_or("", |variables| string_field_or_empty(variables, "Name")), "BindVars")
        }
        _ => (rule.string_field("BindName"), "BindName"),
    };
    let why = match interpolate_bind_name(given, &identity) {
        Ok(name) if kind == TEMPLATED_POLICY_BIND_TYPE => {
            validation_error(rule.string_field("BindName"), &name).unwrap_or_default()
        }
        Ok(name) if name.is_empty() => "no BindName is set".to_owned(),
        Ok(name) if !is_valid_bind_name(&name) => "invalid BindName".to_owned(),
        Ok(_) => String::new(),
        Err(why) => format!("invalid {member}: {why}"),
    };
    if !why.is_empty() {
        return invalid(&why);
    }
    write_documents(api, vec![rule.conditional_put_op()]).await?;
    let view = api.store.read(|state| find(state, &rule.id));
    Ok(Response::json(request, api.limits.pretty, &view))
}

pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    BINDING_RULE_KIND.delete(api, request).await
}
