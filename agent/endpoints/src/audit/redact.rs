//! Hides token secrets that a client has put in the wrong part of a URL.
//!
//! Generated secrets are UUIDs, but so are the IDs that an audit event must show. The route decides which UUIDs are
//! hidden:
//!
//! - ACL routes and unknown routes: every UUID that is not a known ID. Clients easily mix up secrets and IDs there.
//! - All other routes: only known secrets.

use agent_compat::go::uuid_error;
use agent_core::acl::record::Record;
use agent_core::state::tables::Collection;
use agent_http::message::Request;
use agent_node_rules::secret::HIDDEN;

use super::caller::cached_token;
use crate::Api;
use crate::routes::route_of;

const UUID_BYTES: usize = 36;

/// The ACL records that a path can name by ID.
const ACL_COLLECTIONS: [Collection; 4] =
    [Collection::AclToken, Collection::AclPolicy, Collection::AclRole, Collection::BindingRule];

/// Hides every UUID in `text` that may be a secret. `text` is a part of the request's URL.
///
/// Stops as soon as the result is longer than `bytes_max`, so a long URL cannot cause many token lookups.
pub(super) fn without_token_secrets(api: &Api, request: &Request, text: &str, bytes_max: usize) -> String {
    let may_be_secret = |uuid: &str| {
        let is_suspect = request.path.starts_with("/v1/acl/") || route_of(&request.method, &request.path).is_none();
        is_known_secret(api, uuid) || is_suspect && !is_acl_record_id(api, uuid)
    };
    let mut result = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next().filter(|_| result.len() <= bytes_max) {
        if rest.get(..UUID_BYTES).is_some_and(|start| uuid_error(start).is_none() && may_be_secret(start)) {
            result.push_str(HIDDEN);
            rest = &rest[UUID_BYTES..];
        } else {
            result.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    result
}

fn is_known_secret(api: &Api, uuid: &str) -> bool {
    api.access.resolve_recovery_token(uuid).is_some() || cached_token(api, uuid).is_some()
}

/// Whether an ACL record has this ID. A client agent stores no such records.
fn is_acl_record_id(api: &Api, id: &str) -> bool {
    let Api::Server(server) = api else { return false };
    server.store.read(|state| ACL_COLLECTIONS.into_iter().any(|kind| Record::by_id(state, kind, id).is_some()))
}
