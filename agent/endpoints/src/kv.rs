//! `/v1/kv`: reads, writes and deletes keys.
//!
//! The handlers turn parameters into commands, and encode records in Consul's JSON format without copying the records.
//! Read parameters are validated in every request, so an invalid one fails even a write.
//!
//! Keys are stored as written, including empty segments (`//config/app`). Consul redirects a read of such a key to the
//! normalized key. For compatibility, a read that finds nothing falls back to the normalized key: see `RequestedKey`.

mod large_list;
mod list;

use std::borrow::Cow;
use std::sync::Arc;

use agent_compat::go::{encode_query, parse_uint};
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::tables::KvEntry;
use agent_core::state::{Command, QueryResult, Reply, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response, json, path};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde::{Serialize, Serializer};

use self::large_list::{LargeList, is_large};
use self::list::KeyList;
use super::ServerApi;
use super::body_cache::cache_key_with_permissions;
use super::lists::{self, ListQuery};
use super::read::{ReadOptions, encode_list, read, read_list, wait_for_query_index};
use super::routes::{Route, RouteKind, RouteSubject, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/kv/" => get).about(RouteSubject::Key).urgent(),
    route!(PUT "/v1/kv/" => put, KvValue).about(RouteSubject::Key).urgent().of_kind(RouteKind::KvWrite),
    route!(DELETE "/v1/kv/" => delete).about(RouteSubject::Key).urgent().of_kind(RouteKind::KvWrite),
];

/// A KV entry in Consul's format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct KvView<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    #[serde(serialize_with = "base64_or_null")]
    value: Option<&'a [u8]>,
    #[serde(skip_serializing_if = "str::is_empty")]
    session: &'a str,
    create_index: u64,
    modify_index: u64,
}

impl<'a> KvView<'a> {
    pub(super) fn new(entry: &'a KvEntry) -> Self {
        KvView {
            lock_index: entry.lock_index,
            key: &entry.key,
            flags: entry.flags,
            value: (!entry.value.is_empty()).then_some(&*entry.value),
            session: &entry.session,
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }
}

fn base64_or_null<S: Serializer>(value: &Option<&[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    match value {
        Some(bytes) => serializer.serialize_str(&STANDARD.encode(bytes)),
        None => serializer.serialize_none(),
    }
}

/// Encodes entries as a JSON array. Produces the same bytes as [`KvView`] in 25% of the time, which matters because KV
/// reads are the most common request.
fn encode(entries: &[impl AsRef<KvEntry>], pretty: bool) -> Vec<u8> {
    if pretty {
        let views: Vec<KvView<'_>> = entries.iter().map(|entry| KvView::new(entry.as_ref())).collect();
        return json::encode(&views, pretty);
    }
    let mut out =
        String::with_capacity(2 + entries.iter().map(|entry| estimated_json_bytes(entry.as_ref())).sum::<usize>());
    let mut separator = '[';
    for entry in entries {
        out.push(separator);
        encode_entry(entry.as_ref(), &mut out);
        separator = ',';
    }
    if entries.is_empty() {
        out.push('[');
    }
    out.push(']');
    out.into_bytes()
}

/// Allows 160 bytes for the field names and numbers, which typically take about 120. Base64 turns 3 bytes into 4.
pub(super) fn estimated_json_bytes(entry: &KvEntry) -> usize {
    160 + entry.key.len() + entry.session.len() + entry.value.len() / 3 * 4
}

fn encode_entry(entry: &KvEntry, out: &mut String) {
    out.push_str("{\"LockIndex\":");
    json::push_number(entry.lock_index, out);
    out.push_str(",\"Key\":");
    json::push_string(&entry.key, out);
    out.push_str(",\"Flags\":");
    json::push_number(entry.flags, out);
    out.push_str(",\"Value\":");
    if entry.value.is_empty() {
        out.push_str("null");
    } else {
        out.push('"');
        STANDARD.encode_string(&entry.value, out);
        out.push('"');
    }
    if !entry.session.is_empty() {
        out.push_str(",\"Session\":");
        json::push_string(&entry.session, out);
    }
    out.push_str(",\"CreateIndex\":");
    json::push_number(entry.create_index, out);
    out.push_str(",\"ModifyIndex\":");
    json::push_number(entry.modify_index, out);
    out.push('}');
}

/// The key or prefix that a read looks up.
struct RequestedKey<'a> {
    /// The name as the client sent it, or its normalized form if the token may read only that.
    written: Cow<'a, str>,
    /// The name as Consul normalizes it, if that differs.
    clean: Option<String>,
}

impl<'a> RequestedKey<'a> {
    /// Takes a key or prefix as the client wrote it, and derives its normalized form (`a//b` becomes `a/b`). The token
    /// must be allowed to read the normalized form, as in Consul. The written form is looked up only if the token may
    /// read that too.
    ///
    /// # Errors
    /// 403 if a read is denied.
    fn new(written: &'a str, may_read: impl Fn(&str) -> Result<(), ApiError>) -> Result<Self, ApiError> {
        let clean = path::normalized_key(written);
        may_read(clean.as_deref().unwrap_or(written))?;
        Ok(match clean {
            Some(clean) if may_read(written).is_err() => RequestedKey { written: clean.into(), clean: None },
            clean => RequestedKey { written: written.into(), clean },
        })
    }

    /// The name that Consul would read.
    fn normalized(&self) -> &str {
        self.clean.as_deref().unwrap_or(&self.written)
    }

    /// Returns the topics that wake a blocking query.
    fn topics_to_watch(&self, topic: fn(String) -> Topic) -> Vec<Topic> {
        [Some(&*self.written), self.clean.as_deref()].into_iter().flatten().map(|name| topic(name.to_owned())).collect()
    }

    /// Looks up the key as the client wrote it, such as `a//b`. If that finds nothing, looks up the normalized key,
    /// `a/b`.
    ///
    /// If both lookups run, the result has the higher of their indexes. Otherwise the index could decrease between
    /// calls.
    fn look_up_exact_or_normalized<'s, T>(
        &'s self,
        ask: impl Fn(&'s str) -> QueryResult<T>,
        is_empty: impl Fn(&T) -> bool,
    ) -> QueryResult<T> {
        let written = ask(&self.written);
        match &self.clean {
            Some(clean) if is_empty(&written.value) => {
                let clean = ask(clean);
                QueryResult { index: clean.index.max(written.index), value: clean.value }
            }
            _ => written,
        }
    }
}

async fn get(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    // Box the list queries, so that this function's future stays small for the many blocking queries that read a single
    // key.
    if request.has_parameter("keys") {
        return Box::pin(list_keys_under_prefix(api, request, &options)).await;
    }
    if request.has_parameter("recurse") {
        return Box::pin(list_entries_under_prefix(api, request, &options)).await;
    }
    // A change to the token's permissions normally raises the response's index, because it can change a filtered
    // result. Turn that off here. A single key is never filtered, and clients need its real index for check-and-set.
    let options = ReadOptions { index_min: 0, ..options };
    let names = RequestedKey::new(required_key(request)?, |key| request.require(Access::Read, Resource::Key(key)))?;
    let is_raw = request.has_parameter("raw");
    let pretty = api.limits.pretty || request.has_parameter("pretty");
    let ask = |state: &State| {
        let QueryResult { index, value } =
            names.look_up_exact_or_normalized(|key| state.kv_get_ref(key), Option::is_none);
        let body = |entry: &Arc<KvEntry>| {
            if is_raw { entry.value.to_vec() } else { encode(std::slice::from_ref(entry), pretty) }
        };
        QueryResult { index, value: value.map(body) }
    };
    let mut found = read(api, &options, || names.topics_to_watch(Topic::KvKey), ask).await?;
    Ok(match found.value.take() {
        None => found.not_found(),
        Some(body) if is_raw => found.add_read_headers(raw_value_response(body)),
        Some(body) => found.add_read_headers(Response::from_encoded_json(body)),
    })
}

/// Checks the `list` permission if the key list policy is enabled. Regardless of that setting, lists omit keys that the
/// token cannot read.
fn require_list_permission(api: &ServerApi, request: &Request, prefix: &str) -> Result<(), ApiError> {
    match api.access.settings.key_list_policy {
        true => request.require(Access::List, Resource::KeyPrefix(prefix)),
        false => Ok(()),
    }
}

/// The body that [`list_changes_since_index`] returns when nothing changed.
pub(super) const NO_CHANGES_BODY: &[u8] = br#"{"Reset":false,"Deleted":[],"Changed":[]}"#;

/// Returns the keys under a prefix that were changed or deleted after the index `since`. If the changes cannot be
/// determined, the response sets `Reset` and lists all keys.
///
/// Event streams use this query. The body is cached, so it is encoded only once for all of them.
///
/// The subscriber sends the response's index back as `since`, and changes can be computed only from a fairly recent
/// index. The response therefore has the index of the whole state. The prefix's own index would not work, because it
/// grows too old if the prefix is idle.
async fn list_changes_since_index(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    since: u64,
) -> Result<Response, ApiError> {
    let prefix = request.path_after_route();
    require_list_permission(api, request, prefix)?;
    // A permission change forces a reset, because unchanged keys may have become readable or hidden.
    let permissions_changed = since < options.index_min;
    let key = format!("{permissions_changed}{}", cache_key_with_permissions(request));
    let encode = |state: &State| {
        let found = state.kv_changes_since(prefix, since);
        let is_reset = found.is_none() || permissions_changed;
        let (mut changed, mut deleted) = found.unwrap_or_default();
        if is_reset {
            changed = state.kv_list(prefix).value;
        }
        let may_read = |key: &str| request.authorizer.allows(Access::Read, Resource::Key(key));
        changed.retain(|entry| may_read(&entry.key));
        deleted.retain(|key| may_read(key));
        let mut body = format!("{{\"Reset\":{is_reset},\"Deleted\":").into_bytes();
        body.extend(json::encode(&deleted, false).trim_ascii_end());
        body.extend(b",\"Changed\":");
        if is_large(api, request, changed.iter()) {
            return Err(Box::new(LargeList {
                before: body.into(),
                entries: changed,
                after: "}".into(),
                pretty: false,
            }));
        }
        body.extend(encode(&changed, false));
        body.push(b'}');
        Ok(body)
    };
    let ask = |state: &State| {
        let body = api.encoded.get_or_encode(&key, state.index, &request.authorizer, || encode(state));
        // `read` keeps blocking until the result's index is higher than the client's. So report index 0 while nothing
        // under the prefix has changed. The real index, which the response needs, is returned as a part of `value`.
        let is_unchanged = body.as_ref().is_ok_and(|body| body == NO_CHANGES_BODY);
        QueryResult { index: if is_unchanged { 0 } else { state.index }, value: (state.index, body) }
    };
    let ((index, body), mut found) =
        read(api, options, || vec![Topic::KvPrefix(prefix.to_owned())], ask).await?.split();
    found.index = index.max(1);
    Ok(found.add_read_headers(match body {
        Ok(body) => Response::from_encoded_json(body),
        Err(large) => Box::pin(large.into_response(api, request)).await?,
    }))
}

async fn list_entries_under_prefix(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
) -> Result<Response, ApiError> {
    if let Some(since) = parse_uint_parameter(request, "since")? {
        return Box::pin(list_changes_since_index(api, request, options, since)).await;
    }
    let names = RequestedKey::new(request.path_after_route(), |prefix| require_list_permission(api, request, prefix))?;
    let list = KeyList { names: &names, separator: None, authorizer: &request.authorizer };
    let topics = || names.topics_to_watch(Topic::KvPrefix);
    let found = wait_for_query_index(api, options, topics, |state| list.index(state)).await?;
    if let Some(large) = api.store.read(|state| list.entries_if_large(api, request, state)) {
        let (entries, found) = found.with_result(large).split();
        let pretty = api.limits.pretty || request.has_parameter("pretty");
        let list = LargeList { entries, pretty, ..LargeList::default() };
        return Ok(found.add_read_headers(Box::pin(list.into_response(api, request)).await?));
    }
    let found = encode_list(api, request, &list, found).await?;
    Ok(if lists::is_empty_json_collection(&found.value) {
        mark_if_restricted(api, request, &names, found.not_found())
    } else {
        found.into_response()
    })
}

async fn list_keys_under_prefix(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
) -> Result<Response, ApiError> {
    let names = RequestedKey::new(request.path_after_route(), |prefix| require_list_permission(api, request, prefix))?;
    let separator = Some(request.parameter("separator").unwrap_or_default());
    let list = KeyList { names: &names, separator, authorizer: &request.authorizer };
    let found = read_list(api, request, options, || names.topics_to_watch(Topic::KvPrefix), &list).await?;
    // An empty list is a 404, except for the empty prefix, because the root of the KV store always exists.
    let is_missing = lists::is_empty_json_collection(&found.value) && !names.written.is_empty();
    Ok(if is_missing { mark_if_restricted(api, request, &names, found.not_found()) } else { found.into_response() })
}

/// Marks an empty list as filtered if ACLs hide keys under the prefix.
///
/// A prefix under which the token can read nothing is always marked, because a client could otherwise find the names of
/// keys one letter at a time. The other prefixes that can have hidden keys are parts of the token's own rules.
fn mark_if_restricted(
    api: &ServerApi,
    request: &Request,
    prefix: &RequestedKey<'_>,
    mut response: Response,
) -> Response {
    let Some(token) = request.authorizer.resolved_token() else { return response };
    let prefix = prefix.normalized();
    let hides_key = |state: &State| {
        state.kv.entries_with_prefix(prefix).any(|entry| !token.rights.allows(Access::Read, Resource::Key(&entry.key)))
    };
    if !token.rights.reads_any_key(prefix) || api.store.read(hides_key) {
        response.set_header("x-consul-results-filtered-by-acls", "true");
    }
    response
}

/// Responds with the raw value, with headers that prevent a browser from executing it.
fn raw_value_response(value: Vec<u8>) -> Response {
    let mut response = Response::text(StatusCode::OK, value);
    response.set_header("content-type", "text/plain");
    response.set_header("x-content-type-options", "nosniff");
    response.set_header("content-security-policy", "sandbox");
    response
}

async fn put(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    ReadOptions::parse(api, request)?;
    let key = required_key(request)?;
    reject_conflicting_parameters(request, &["cas", "acquire", "release"])?;
    let flags = parse_uint_parameter(request, "flags")?.unwrap_or(0);
    let write = KvWrite { key: key.to_owned(), value: Arc::from(&request.body[..]), flags };
    let op = if let Some(index) = parse_uint_parameter(request, "cas")? {
        KvOp::Cas { write, index }
    } else if let Some(session) = request.parameter("acquire") {
        KvOp::Lock { write, session: session.to_owned() }
    } else if let Some(session) = request.parameter("release") {
        KvOp::Unlock { write, session: session.to_owned() }
    } else {
        KvOp::Set(write)
    };
    apply(api, request, op).await
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    ReadOptions::parse(api, request)?;
    reject_conflicting_parameters(request, &["recurse", "cas"])?;
    let path = request.path_after_route();
    let op = if request.is_parameter_enabled("recurse") {
        KvOp::DeleteTree { prefix: path.to_owned() }
    } else {
        let key = required_key(request)?.to_owned();
        match parse_uint_parameter(request, "cas")? {
            Some(index) => KvOp::DeleteCas { key, index },
            None => KvOp::Delete { key },
        }
    };
    apply(api, request, op).await
}

/// Proposes the operation, and responds with whether it took effect.
async fn apply(api: &ServerApi, request: &Request, op: KvOp) -> Result<Response, ApiError> {
    let happened = match api.authorize_and_write(request, Command::Kv(op)).await? {
        Reply::Bool(happened) => happened,
        Reply::Done | Reply::Txn(_) | Reply::TxnRefused(_) | Reply::Refused(_) => true,
    };
    Ok(Response::json(request, api.limits.pretty, &happened))
}

fn required_key(request: &Request) -> Result<&str, ApiError> {
    match request.path_after_route() {
        "" => Err(ApiError::bad_request("Missing key name")),
        key => Ok(key),
    }
}

/// Rejects a request that has more than one of the parameters in `names`.
fn reject_conflicting_parameters(request: &Request, names: &[&str]) -> Result<(), ApiError> {
    if names.iter().filter(|name| request.has_parameter(name)).count() < 2 {
        return Ok(());
    }
    Err(ApiError::bad_request(format!("Conflicting flags: {}", encode_query(&request.query))))
}

/// Parses an unsigned integer parameter. As in Consul, an invalid value is a 500.
pub(super) fn parse_uint_parameter(request: &Request, name: &str) -> Result<Option<u64>, ApiError> {
    request.parameter(name).map(|text| parse_uint(text).map_err(ApiError::internal)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_custom_kv_encoder_produces_the_same_json_as_serde() {
        let plain = Arc::new(KvEntry { key: "a/b".to_owned(), value: Arc::from(&b"v"[..]), ..KvEntry::default() });
        let locked = Arc::new(KvEntry {
            key: "<\"&\u{2028}\\\u{1}ü>".to_owned(),
            value: Arc::from(&[0xff, 0, 7, 9][..]),
            flags: u64::MAX,
            session: "id".to_owned(),
            lock_index: 3,
            create_index: 10,
            modify_index: 12_345,
        });
        let empty = Arc::new(KvEntry::default());
        let lists = [vec![], vec![plain.clone()], vec![plain, locked, empty.clone()], vec![empty]];
        for entries in lists {
            let views: Vec<_> = entries.iter().map(|entry| KvView::new(entry)).collect();
            for pretty in [false, true] {
                assert_eq!(encode(&entries, pretty), json::encode(&views, pretty), "{entries:?}");
            }
        }
    }
}
