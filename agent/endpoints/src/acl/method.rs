//! `/v1/acl/auth-method`: manages the identity providers used for login.

use agent_cluster::login::validate;
use agent_compat::duration;
use agent_core::acl::method::{TYPES, canonical_settings};
use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::decode::string_field_or_empty;
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Map, Value};

use super::{
    AclRecordKind, MissingRecordResponse, bad_request, delete_document_op, require_acls_enabled, set_view_field,
    write as write_documents,
};
use crate::ServerApi;

const METHOD: AclRecordKind = AclRecordKind {
    collection: Collection::AuthMethod,
    name: "auth method",
    title: "Auth Method",
    // `NamespaceRules` is deliberately not listed, so a request with non-empty `NamespaceRules` is rejected. Ignoring
    // those rules would leave login tokens less restricted than the operator intended.
    besides: &["Namespace"],
};

/// The bounds of `MaxTokenTTL`, in nanoseconds.
const TOKEN_TTL_MIN_NS: i64 = duration::MINUTE;
const TOKEN_TTL_MAX_NS: i64 = 24 * duration::HOUR;

fn view(method: &Record, with_settings: bool) -> Value {
    let mut view = super::view(method);
    set_view_field(&mut view, "Name", method.name.as_str());
    if !with_settings {
        view.retain(|member, _| !matches!(member.as_str(), "Config" | "MaxTokenTTL" | "TokenLocality"));
    }
    view.into()
}

fn find(state: &State, name: &str) -> Option<Value> {
    Record::by_id(state, Collection::AuthMethod, name).map(|method| view(&method, true))
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        Some(Record::all(state, Collection::AuthMethod).iter().map(|method| view(method, false)).collect())
    })
    .await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    super::serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        find(state, request.path_after_pattern())
    })
    .await
}

pub(super) async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let mut body = METHOD.parse_request_body(request)?;
    if !request.path_after_pattern().is_empty() {
        let name = string_field_or_empty(&body, "Name");
        if !name.is_empty() && name != request.path_after_pattern() {
            return Err(bad_request("AuthMethod Name in URL and payload do not match"));
        }
        if let Some(body) = body.as_object_mut() {
            body.retain(|field, _| !field.eq_ignore_ascii_case("Name"));
            set_view_field(body, "Name", request.path_after_pattern());
        }
    }
    let fields = METHOD.open_body_fields(&body)?;
    let text = |member: &str| METHOD.read_string_field(&fields, member);
    let name = text("Name")?;
    let known = api.store.read(|state| Record::by_id(state, Collection::AuthMethod, &name));
    let mut method = known.unwrap_or_else(|| Record::new(Collection::AuthMethod, &name, &name));
    METHOD.set_unique_name(api, &mut method, &fields)?;
    let kind = match text("Type")? {
        kind if kind.is_empty() => method.string_field("Type").to_owned(),
        kind => kind,
    };
    if method.modify_index > 0 && kind != method.string_field("Type") {
        return Err(ApiError::internal("the Type field of an Auth Method is immutable"));
    }
    if !TYPES.contains(&kind.as_str()) {
        return Err(METHOD.invalid_record_error(format!("Type should be one of: [{}]", TYPES.join(" "))));
    }
    let ttl_ns = fields.duration("MaxTokenTTL").map_err(|error| METHOD.to_decoding_api_error(error))?;
    let limit = |than: &str, limit| {
        let (ttl, limit) = (duration::format(ttl_ns), duration::format(limit));
        Err(ApiError::internal(format!("MaxTokenTTL {ttl} cannot be {than} than {limit}")))
    };
    match ttl_ns {
        0 | TOKEN_TTL_MIN_NS..=TOKEN_TTL_MAX_NS => {}
        ..TOKEN_TTL_MIN_NS => return limit("less", TOKEN_TTL_MIN_NS),
        _ => return limit("more", TOKEN_TTL_MAX_NS),
    }
    let locality = text("TokenLocality")?;
    if !matches!(locality.as_str(), "" | "local" | "global") {
        return Err(METHOD.invalid_record_error("TokenLocality should be one of 'local' or 'global'"));
    }
    let settings = fields.get("Config").cloned().unwrap_or_else(|| Map::new().into());
    let Value::Object(settings) = settings else {
        return Err(METHOD.decoding_error_with_reason("Config should be an object"));
    };
    let settings = canonical_settings(settings).map_err(|why| METHOD.invalid_record_error(why))?;
    validate(&kind, &settings).map_err(|why| METHOD.invalid_record_error(why))?;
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
    write_documents(api, vec![method.check_and_set_op()]).await?;
    let view = api.store.read(|state| find(state, &method.id));
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Deletes an auth method, its binding rules and the tokens that were created through the method.
pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let name = request.path_after_pattern();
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
