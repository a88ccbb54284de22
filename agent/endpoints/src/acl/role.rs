//! `/v1/acl/role`: named sets of policies and identities that tokens share.

use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::{ApiError, Request, Response};
use serde_json::Value;

use super::{
    AclRecordKind, MissingRecordResponse, links, record_json_with_hash, require_acls_enabled, set_json_field,
    write_documents,
};
use crate::ServerApi;

const ROLE_KIND: AclRecordKind = AclRecordKind {
    collection: Collection::AclRole,
    name: "role",
    title: "Role",
    extra_request_fields: &["Namespace"],
};

pub(super) fn role_json(state: &State, record: &Record) -> Value {
    let mut view = record_json_with_hash(record);
    links::add_policy_and_role_links(state, record, &mut view);
    set_json_field(&mut view, "ID", record.id.as_str());
    set_json_field(&mut view, "Name", record.name.as_str());
    set_json_field(&mut view, "Description", record.string_field("Description"));
    view.into()
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let policy = request.parameter("policy").unwrap_or_default();
    super::serve_acl_list(api, request, Collection::AclRole, &|state, role| {
        let is_listed = policy.is_empty() || role.string_list_field("Policies").any(|id| id == policy);
        is_listed.then(|| role_json(state, role))
    })
    .await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    ROLE_KIND.check_id(request.path_after_route())?;
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        Record::by_id(state, Collection::AclRole, request.path_after_route()).map(|role| role_json(state, &role))
    })
    .await
}

pub(super) async fn show_by_name(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        Record::by_name(state, Collection::AclRole, request.path_after_route()).map(|role| role_json(state, &role))
    })
    .await
}

pub(super) async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = ROLE_KIND.parse_request_body(request)?;
    let fields = ROLE_KIND.decode_body_fields(&body)?;
    let mut role = ROLE_KIND.find_or_create_record(api, request, &fields)?;
    ROLE_KIND.set_unique_name(api, &mut role, &fields)?;
    role.set("Description", ROLE_KIND.read_string_field(&fields, "Description")?.into());
    links::set_permission_fields(api, &ROLE_KIND, &mut role, &fields)?;
    write_documents(api, vec![role.conditional_put_op()]).await?;
    let view = api.store.read(|state| {
        let written = Record::by_id(state, Collection::AclRole, &role.id);
        role_json(state, written.as_ref().unwrap_or(&role))
    });
    Ok(Response::json(request, api.limits.pretty, &view))
}

pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    ROLE_KIND.delete(api, request).await
}
