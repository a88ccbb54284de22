//! `/v1/acl/auth-method`: manages the identity providers used for login.

use agent_cluster::login::validate;
use agent_compat::duration;
use agent_core::acl::method::{SUPPORTED_TYPES, canonical_settings};
use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::decode::string_field_or_empty;
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Map, Value};

use super::{
    AclRecordKind, MissingRecordResponse, bad_request, delete_document_op, require_acls_enabled, set_json_field,
    write_documents,
};
use crate::ServerApi;

const AUTH_METHOD_KIND: AclRecordKind = AclRecordKind {
    collection: Collection::AuthMethod,
    name: "auth method",
    title: "Auth Method",
    // Do not add `NamespaceRules` to this list. A request that sets such rules must be rejected. Ignoring them would
    // leave login tokens less restricted than the operator intended.
    extra_request_fields: &["Namespace"],
};

/// The minimum value of `MaxTokenTTL`, in nanoseconds. `TOKEN_TTL_MAX_NS` is the maximum.
const TOKEN_TTL_MIN_NS: i64 = duration::MINUTE;
const TOKEN_TTL_MAX_NS: i64 = 24 * duration::HOUR;

fn auth_method_json(method: &Record, with_settings: bool) -> Value {
    let mut view = super::record_json(method);
    set_json_field(&mut view, "Name", method.name.as_str());
    if !with_settings {
        view.retain(|member, _| !matches!(member.as_str(), "Config" | "MaxTokenTTL" | "TokenLocality"));
    }
    view.into()
}

fn find(state: &State, name: &str) -> Option<Value> {
    Record::by_id(state, Collection::AuthMethod, name).map(|method| auth_method_json(&method, true))
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        Some(Record::all(state, Collection::AuthMethod).iter().map(|method| auth_method_json(method, false)).collect())
    })
    .await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        find(state, request.path_after_route())
    })
    .await
}

pub(super) async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let mut body = AUTH_METHOD_KIND.parse_request_body(request)?;
    if !request.path_after_route().is_empty() {
        let name = string_field_or_empty(&body, "Name");
        if !name.is_empty() && name != request.path_after_route() {
            return Err(bad_request("AuthMethod Name in URL and payload do not match"));
        }
        if let Some(body) = body.as_object_mut() {
            body.retain(|field, _| !field.eq_ignore_ascii_case("Name"));
            set_json_field(body, "Name", request.path_after_route());
        }
    }
    let fields = AUTH_METHOD_KIND.decode_body_fields(&body)?;
    let text = |member: &str| AUTH_METHOD_KIND.read_string_field(&fields, member);
    let name = text("Name")?;
    let known = api.store.read(|state| Record::by_id(state, Collection::AuthMethod, &name));
    let mut method = known.unwrap_or_else(|| Record::new(Collection::AuthMethod, &name, &name));
    AUTH_METHOD_KIND.set_unique_name(api, &mut method, &fields)?;
    let kind = match text("Type")? {
        kind if kind.is_empty() => method.string_field("Type").to_owned(),
        kind => kind,
    };
    if method.modify_index > 0 && kind != method.string_field("Type") {
        return Err(ApiError::internal("the Type field of an Auth Method is immutable"));
    }
    if !SUPPORTED_TYPES.contains(&kind.as_str()) {
        return Err(
            AUTH_METHOD_KIND.invalid_record_error(format!("Type should be one of: [{}]", SUPPORTED_TYPES.join(" ")))
        );
    }
    let ttl_ns = fields.duration("MaxTokenTTL").map_err(|error| AUTH_METHOD_KIND.decoding_error(error))?;
    let limit = |than: &str, limit| {
        let ttl = duration::format(ttl_ns);
        let limit = duration::format(limit);
        Err(ApiError::internal(format!("MaxTokenTTL {ttl} cannot be {than} than {limit}")))
    };
    match ttl_ns {
        0 | TOKEN_TTL_MIN_NS..=TOKEN_TTL_MAX_NS => {}
        ..TOKEN_TTL_MIN_NS => return limit("less", TOKEN_TTL_MIN_NS),
        _ => return limit("more", TOKEN_TTL_MAX_NS),
    }
    let locality = text("TokenLocality")?;
    if !matches!(locality.as_str(), "" | "local" | "global") {
        return Err(AUTH_METHOD_KIND.invalid_record_error("TokenLocality should be one of 'local' or 'global'"));
    }
    let settings = fields.get("Config").cloned().unwrap_or_else(|| Map::new().into());
    let Value::Object(settings) = settings else {
        return Err(AUTH_METHOD_KIND.decoding_error_with_reason("Config should be an object"));
    };
    let settings = canonical_settings(settings).map_err(|why| AUTH_METHOD_KIND.invalid_record_error(why))?;
    validate(&kind, &settings).map_err(|why| AUTH_METHOD_KIND.invalid_record_error(why))?;
    method.set("Type", kind.into());
    method.set("Config", settings.into());
    let ttl = if ttl_ns == 0 { String::new() } else { duration::format(ttl_ns) };
    for (member, text) in [
        ("DisplayName", text("DisplayName")?),
        ("Description", text("Description")?),
        ("MaxTokenTTL", ttl),
        ("TokenLocality", locality),
    ] {
        method.set(member, if text.is_empty() { Value::Null } else { text.into() });
    }
    write_documents(api, vec![method.conditional_put_op()]).await?;
    let view = api.store.read(|state| find(state, &method.id));
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Deletes an auth method, its binding rules and the tokens that were created through the method.
pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let name = request.path_after_route();
    let mut gone = api.store.read(|state| {
        let of = |collection| {
            Record::all(state, collection).into_iter().filter(|record| record.string_field("AuthMethod") == name)
        };
        of(Collection::BindingRule).chain(of(Collection::AclToken)).collect::<Vec<_>>()
    });
    // Delete the method first, so that no login can succeed while its rules and tokens are being deleted.
    gone.insert(0, Record::new(Collection::AuthMethod, name, ""));
    for some in gone.chunks(agent_core::state::document::OPS_MAX) {
        write_documents(api, some.iter().map(|record| delete_document_op(record.collection, &record.id)).collect())
            .await?;
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}
