//! `/v1/acl/policy`: named sets of rules.

use agent_core::acl::record::{Record, built_in_policy_name};
use agent_core::acl::rules::{RuleSyntax, unknown_resource_warning, validate};
use agent_core::state::tables::Collection;
use agent_http::message::{ApiError, Request, Response};
use serde_json::Value;

use super::{
    AclRecordKind, MissingRecordResponse, record_json_with_hash, require_acls_enabled, set_json_field, write_documents,
};
use crate::ServerApi;

const POLICY_KIND: AclRecordKind = AclRecordKind {
    collection: Collection::AclPolicy,
    name: "policy",
    title: "Policy",
    extra_request_fields: &["Namespace"],
};

pub(super) fn policy_json(record: &Record, with_rules: bool) -> Value {
    let mut view = record_json_with_hash(record);
    set_json_field(&mut view, "ID", record.id.as_str());
    set_json_field(&mut view, "Name", record.name.as_str());
    for member in ["Description", "Rules"] {
        set_json_field(&mut view, member, record.string_field(member));
    }
    if !with_rules {
        view.remove("Rules");
        view.entry("Datacenters").or_insert(Value::Null);
    }
    view.into()
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_list(api, request, Collection::AclPolicy, &|_, policy| Some(policy_json(policy, false))).await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    POLICY_KIND.check_id(request.path_after_route())?;
    super::serve_acl_read(api, request, MissingRecordResponse::PolicyNotFound, &|state| {
        Record::by_id(state, Collection::AclPolicy, request.path_after_route()).map(|policy| policy_json(&policy, true))
    })
    .await
}

pub(super) async fn show_by_name(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::PolicyNotFound, &|state| {
        Record::by_name(state, Collection::AclPolicy, request.path_after_route())
            .map(|policy| policy_json(&policy, true))
    })
    .await
}

pub(super) async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = POLICY_KIND.parse_request_body(request)?;
    let fields = POLICY_KIND.decode_body_fields(&body)?;
    let mut policy = POLICY_KIND.find_or_create_record(api, request, &fields)?;
    POLICY_KIND.set_unique_name(api, &mut policy, &fields)?;
    let rules = POLICY_KIND.read_string_field(&fields, "Rules")?;
    let datacenters = fields.strings("Datacenters").map_err(|error| POLICY_KIND.decoding_error(error))?;
    if let Some(name) = built_in_policy_name(&policy.id) {
        let refused = |what: &str| {
            Err(ApiError::internal(format!("Changing the {what} the builtin {name} policy is not permitted")))
        };
        if !datacenters.is_empty() {
            return refused("Datacenters of");
        }
        if rules != policy.string_field("Rules") {
            return refused("Rules for");
        }
    }
    validate(&rules, RuleSyntax::Current).map_err(ApiError::internal)?;
    let warning = unknown_resource_warning(&rules);
    policy.set("Description", POLICY_KIND.read_string_field(&fields, "Description")?.into());
    policy.set("Rules", rules.into());
    policy.set("Datacenters", datacenters.into());
    write_documents(api, vec![policy.conditional_put_op()]).await?;
    if let Some(warning) = warning {
        tracing::warn!("ACL policy {:?}: {warning}", policy.name);
    }
    let written = api.store.read(|state| Record::by_id(state, Collection::AclPolicy, &policy.id));
    Ok(Response::json(request, api.limits.pretty, &policy_json(&written.unwrap_or(policy), true)))
}

pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    POLICY_KIND.delete(api, request).await
}
