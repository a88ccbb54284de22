//! `/v1/acl`: tokens, policies, roles, auth methods and binding rules.
//!
//! Records are documents with the fields of Consul's API ([`agent_core::acl::record`]). This module has the shared code
//! that decodes, finds, writes, encodes and deletes the records.

mod agent_token;
mod authorize;
mod binding_rule;
mod bootstrap;
mod legacy;
mod links;
mod login;
mod method;
pub mod node_tokens;
mod policy;
mod replication;
mod role;
mod secondary;
mod templated_policy;
#[cfg(test)]
mod tests;
mod token;

use agent_core::acl::login::is_valid_bind_name;
use agent_core::acl::record::{
    ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID, Record, api_field_names,
};
use agent_core::digest::Digest;
use agent_core::state::tables::{Collection, DocumentOp, Index};
use agent_core::state::{Command, QueryResult, Reply, State};
use agent_core::watch::Topic;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde_json::{Map, Value};

pub use bootstrap::{close_bootstrap_after_salvage, create_initial_management_token};
pub(super) use replication::{changes_since, owning_datacenter};
pub use secondary::WanPrimaryClient;
pub(super) use secondary::forwarding_target;

use agent_api::definition::{DecodeError, Fields, Source};
use agent_cluster::acl::UnknownToken;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_first_json_value;
use agent_http::message::{ApiError, Request, Response};

use super::imported_id::imported_or_generated_id;
use super::read::{Consistency, ReadOptions, barrier, read};
use super::routes::criteria::reject_other_namespace_in;
use super::routes::{Route, RouteKind, ServingLocation, route};
use super::{AgentApi, ServerApi};

/// Defines routes that require ACL read or write permission. `in` names a collection that the primary datacenter may own.
macro_rules! routes {
    ($($access:ident $method:ident $pattern:literal $(in $collection:ident)? => $handler:path $([$reach:ident])?),* $(,)?) => {
        &[$(route!($method $pattern => $handler)
            .with_permission(Access::$access, Resource::Acl)
            .of_kind(RouteKind::AclRecord(routes!(@ $($collection)?)))
            $(.with_serving_location(ServingLocation::$reach))?),*]
    };
    (@) => { None };
    (@ $collection:ident) => { Some(agent_core::state::tables::Collection::$collection) };
}

pub(super) const MANAGEMENT_ROUTES: &[Route] = routes![
    Read GET "/v1/acl/tokens" in AclToken => token::list,
    Write PUT "/v1/acl/token" in AclToken => token::create [Primary],
    Read GET "/v1/acl/token/" in AclToken => token::show,
    Write PUT "/v1/acl/token/" in AclToken => token::update [Primary],
    Write DELETE "/v1/acl/token/" in AclToken => token::delete [Primary],
    Read GET "/v1/acl/policies" in AclPolicy => policy::list,
    Write PUT "/v1/acl/policy" in AclPolicy => policy::write [Primary],
    Read GET "/v1/acl/policy/" in AclPolicy => policy::show,
    Write PUT "/v1/acl/policy/" in AclPolicy => policy::write [Primary],
    Write DELETE "/v1/acl/policy/" in AclPolicy => policy::delete [Primary],
    Read GET "/v1/acl/policy/name/" in AclPolicy => policy::show_by_name,
    Read GET "/v1/acl/roles" in AclRole => role::list,
    Write PUT "/v1/acl/role" in AclRole => role::write [Primary],
    Read GET "/v1/acl/role/" in AclRole => role::show,
    Write PUT "/v1/acl/role/" in AclRole => role::write [Primary],
    Write DELETE "/v1/acl/role/" in AclRole => role::delete [Primary],
    Read GET "/v1/acl/role/name/" in AclRole => role::show_by_name,
    Read GET "/v1/acl/auth-methods" => method::list,
    Write PUT "/v1/acl/auth-method" => method::write,
    Read GET "/v1/acl/auth-method/" => method::show,
    Write PUT "/v1/acl/auth-method/" => method::write,
    Write DELETE "/v1/acl/auth-method/" => method::delete,
    Read GET "/v1/acl/binding-rules" => binding_rule::list,
    Write PUT "/v1/acl/binding-rule" => binding_rule::write,
    Read GET "/v1/acl/binding-rule/" => binding_rule::show,
    Write PUT "/v1/acl/binding-rule/" => binding_rule::write,
    Write DELETE "/v1/acl/binding-rule/" => binding_rule::delete,
    Read GET "/v1/acl/templated-policies" => templated_policy::list,
    Read GET "/v1/acl/templated-policy/name/" => templated_policy::show,
    Read POST "/v1/acl/templated-policy/preview/" => templated_policy::preview,
    // Consul 1.8 still serves the legacy ACL endpoints.
    Write PUT "/v1/acl/create" => legacy::create,
    Write PUT "/v1/acl/update" => legacy::update,
    Write PUT "/v1/acl/destroy/" => legacy::destroy,
    Write PUT "/v1/acl/clone/" => legacy::clone_token,
    Write GET "/v1/acl/list" => legacy::list,
    Read POST "/v1/acl/rules/translate" => legacy::translate_rules,
    Read GET "/v1/acl/rules/translate/" => legacy::translate_token,
];

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/acl/bootstrap" => bootstrap::bootstrap).of_kind(RouteKind::AclRecord(None)).allow_without_token(),
    route!(GET "/v1/acl/replication" => replication::acl_replication_status)
        .of_kind(RouteKind::AclRecord(None))
        .allow_without_token()
        .with_serving_location(ServingLocation::Leader),
    route!(GET "/v1/internal/acl/records" => replication::list_acl_changes)
        .with_permission(Access::Write, Resource::Acl),
    route!(POST "/v1/acl/login" => login::login).of_kind(RouteKind::AclRecord(None)).allow_without_token(),
    route!(POST "/v1/acl/logout" => login::logout).of_kind(RouteKind::OwnToken),
    route!(GET "/v1/acl/token/self" => token::show_own_token).of_kind(RouteKind::OwnToken),
    route!(GET "/v1/acl/info/" => legacy::show_token_by_secret)
        .of_kind(RouteKind::AclRecord(None))
        .allow_without_token(),
    route!(POST "/v1/internal/acl/authorize" => authorize::authorize).read_only(),
    route!(GET "/v1/internal/acl/rights" => authorize::show_token_permissions),
    route!(GET "/v1/internal/acl/resolve" => secondary::resolve_token_for_secondary),
    route!(here PUT "/v1/agent/token/" => agent_token::set).with_agent_permission(Access::Write),
];

/// Rejects the request if ACLs are disabled. Clients rely on this specific error to distinguish disabled ACLs from a
/// missing endpoint.
fn require_acls_enabled(api: &AgentApi) -> Result<(), ApiError> {
    match api.access.settings.enabled {
        true => Ok(()),
        false => Err(ApiError::new(StatusCode::UNAUTHORIZED, "ACL support disabled")),
    }
}

/// The agent's `acl.default_policy`.
pub(crate) fn default_policy(api: &AgentApi) -> &'static str {
    match api.access.settings.default {
        agent_core::acl::DefaultPolicy::Allow => "allow",
        agent_core::acl::DefaultPolicy::Deny => "deny",
    }
}

/// A kind of ACL record, with its names for error messages.
struct AclRecordKind {
    collection: Collection,
    /// The name of this record kind in lowercase, such as `auth method`.
    name: &'static str,
    /// The name of this record kind in title case, such as `Auth Method`.
    title: &'static str,
    /// The fields that are allowed in a request body, in addition to the fields of a response.
    extra_request_fields: &'static [&'static str],
}

fn bad_request(why: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Bad request: {why}"))
}

impl AclRecordKind {
    fn decoding_error_with_reason(&self, reason: impl std::fmt::Display) -> ApiError {
        bad_request(format!("{} decoding failed: {reason}", self.title.replace(' ', "")))
    }

    fn decoding_error(&self, error: DecodeError) -> ApiError {
        self.decoding_error_with_reason(error)
    }

    /// Parses the request body.
    fn parse_request_body(&self, request: &Request) -> Result<Value, ApiError> {
        parse_first_json_value(&request.body).map_err(|reason| self.decoding_error_with_reason(reason))
    }

    fn decode_body_fields<'a>(&self, body: &'a Value) -> Result<Fields<'a>, ApiError> {
        reject_other_namespace_in(body).map_err(|error| self.decoding_error(error))?;
        // A client that edits a replicated record sends its source back.
        let source = [agent_core::state::document::SOURCE_DATACENTER_FIELD];
        let known = [api_field_names(self.collection), self.extra_request_fields, &source].concat();
        Fields::open(body, &known, Source::Http, "structs.ACL").map_err(|error| self.decoding_error(error))
    }

    fn read_string_field(&self, fields: &Fields<'_>, member: &str) -> Result<String, ApiError> {
        fields.string(member).map_err(|error| self.decoding_error(error))
    }

    /// Rejects a malformed ID.
    fn check_id(&self, id: &str) -> Result<(), ApiError> {
        match id.len() {
            0 => Err(bad_request(format!("Missing {} ID", self.name))),
            36 => Ok(()),
            _ => Err(ApiError::internal(format!(
                "failed acl {} lookup: index error: UUID must be 36 characters",
                self.name
            ))),
        }
    }

    /// Returns the record to write: the record that the path names, or a new record.
    fn find_or_create_record(
        &self,
        api: &ServerApi,
        request: &Request,
        fields: &Fields<'_>,
    ) -> Result<Record, ApiError> {
        let id = request.path_after_route();
        let given = self.read_string_field(fields, "ID")?;
        if id.is_empty() {
            let exists = |id: &str| api.store.read(|state| Record::by_id(state, self.collection, id).is_some());
            return match given.is_empty() {
                true => {
                    Ok(Record::new(self.collection, &imported_or_generated_id(request, api.env.uuid(), exists)?, ""))
                }
                false => Err(bad_request(format!("Cannot specify the ID when creating a new {}", self.name))),
            };
        }
        if !given.is_empty() && given != id {
            return Err(bad_request(format!("{} ID in URL and payload do not match", self.title)));
        }
        let record = api.store.read(|state| Record::by_id(state, self.collection, id));
        record.ok_or_else(|| ApiError::internal(format!("cannot find {} {id}", self.name)))
    }

    /// Sets a record's name from the request body, unless another record has that name.
    fn set_unique_name(&self, api: &ServerApi, record: &mut Record, fields: &Fields<'_>) -> Result<(), ApiError> {
        let name = self.read_string_field(fields, "Name")?;
        let invalid = |why: &str| Err(self.invalid_record_error(why));
        if name.is_empty() {
            return invalid("no Name is set");
        }
        // The name of a built-in policy may contain a slash, which is not valid in other names. So that such a policy
        // can still be updated, accept any policy name that is unchanged.
        if !(is_valid_bind_name(&name) || self.collection == Collection::AclPolicy && name == record.name) {
            return invalid("invalid Name. Only alphanumeric characters, '-' and '_' are allowed");
        }
        let taken = api.store.read(|state| Record::by_name(state, self.collection, &name));
        if taken.is_some_and(|other| other.id != record.id) {
            return invalid(&format!("A {} with Name {name:?} already exists", self.title));
        }
        record.name = name;
        Ok(())
    }

    fn invalid_record_error(&self, why: impl std::fmt::Display) -> ApiError {
        ApiError::internal(format!("Invalid {}: {why}", self.title))
    }

    /// Deletes the record named in the path. Deleting a missing record succeeds.
    async fn delete(&self, api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
        require_acls_enabled(api)?;
        let id = request.path_after_route();
        self.check_id(id)?;
        let forbidden = match id {
            MANAGEMENT_POLICY_ID if self.collection == Collection::AclPolicy => "builtin global-management policy",
            READ_ONLY_POLICY_ID if self.collection == Collection::AclPolicy => "builtin global-read-only policy",
            ANONYMOUS_ACCESSOR_ID if self.collection == Collection::AclToken => "anonymous token",
            _ => "",
        };
        if !forbidden.is_empty() {
            return Err(ApiError::internal(format!("Delete operation not permitted on the {forbidden}")));
        }
        write_documents(api, vec![delete_document_op(self.collection, id)]).await?;
        Ok(Response::json(request, api.limits.pretty, &true))
    }
}

fn delete_document_op(collection: Collection, id: &str) -> DocumentOp {
    DocumentOp::Delete { collection, id: id.to_owned(), cas: None }
}

/// Writes documents, and waits until this server has applied them.
async fn write_documents(api: &ServerApi, ops: Vec<DocumentOp>) -> Result<(), ApiError> {
    let applied = api.write(Command::Documents(ops)).await?;
    if applied.reply == Reply::Bool(false) {
        return Err(ApiError::new(StatusCode::CONFLICT, "the ACL object was modified concurrently: try again"));
    }
    barrier(api, Consistency::Default).await
}

/// The collections that ACL responses depend on.
const COLLECTIONS: [Collection; 5] =
    [Collection::AclToken, Collection::AclPolicy, Collection::AclRole, Collection::AuthMethod, Collection::BindingRule];

fn last_acl_change_index(state: &State) -> Index {
    COLLECTIONS.map(|collection| state.last_document_change_index(collection)).into_iter().max().unwrap_or(0).max(1)
}

/// The response for a missing record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MissingRecordResponse {
    /// Status 403. The error message is the one that a caller with an unknown token gets.
    Forbidden,
    /// Status 404.
    NotFound,
    /// Status 404, with the words "ACL not found" that older Consul clients look for.
    PolicyNotFound,
}

/// Serves a read of ACL records, with blocking query support.
async fn serve_acl_read(
    api: &ServerApi,
    request: &Request,
    missing: MissingRecordResponse,
    ask: &(dyn Fn(&State) -> Option<Value> + Send + Sync),
) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let options = ReadOptions::parse(api, request)?;
    let topics = || COLLECTIONS.map(Topic::documents).to_vec();
    let found =
        read(api, &options, topics, |state| QueryResult { index: last_acl_change_index(state), value: ask(state) })
            .await?;
    match (&found.value, missing) {
        (Some(view), _) => Ok(found.json(api, request, view)),
        (None, MissingRecordResponse::Forbidden) => Err(UnknownToken.into()),
        (None, MissingRecordResponse::NotFound) => Ok(found.not_found()),
        (None, MissingRecordResponse::PolicyNotFound) => {
            let why = format!("Requested policy does not exist: {UnknownToken}");
            Ok(found.add_read_headers(Response::text(StatusCode::NOT_FOUND, why)))
        }
    }
}

/// Lists the records for which `view` returns a value. Only one record is decoded at a time.
async fn serve_acl_list(
    api: &ServerApi,
    request: &Request,
    collection: Collection,
    view: &(dyn Fn(&State, &Record) -> Option<Value> + Send + Sync),
) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let options = ReadOptions::parse(api, request)?;
    let topics = || COLLECTIONS.map(Topic::documents).to_vec();
    let found = crate::read::wait_for_query_index(api, &options, topics, last_acl_change_index).await?;
    let state = api.store.snapshot();
    Ok(found.json_array(api, request, Record::iter(&state, collection).filter_map(|record| view(&state, &record))))
}

/// Returns a record's fields and indexes in Consul's format.
fn record_json(record: &Record) -> Map<String, Value> {
    let mut view = record.members.clone();
    view.insert("CreateIndex".to_owned(), record.create_index.into());
    view.insert("ModifyIndex".to_owned(), record.modify_index.into());
    view
}

/// Returns a record's fields and indexes in Consul's format, plus a `Hash` field that clients use to detect changes.
fn record_json_with_hash(record: &Record) -> Map<String, Value> {
    let mut view = record_json(record);
    let text = format!("{}\0{}", record.name, Value::Object(record.members.clone()));
    view.insert("Hash".to_owned(), STANDARD.encode(Digest::of(text.as_bytes()).as_bytes()).into());
    view
}

fn set_json_field(view: &mut Map<String, Value>, member: &str, value: impl Into<Value>) {
    view.insert(member.to_owned(), value.into());
}
