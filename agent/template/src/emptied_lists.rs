//! Lists from which ACLs have removed every item. The API answers them like a list that is really empty.
//!
//! A token with some permissions may be meant to see nothing of a list, so its template is rendered, with a warning. A
//! caller without a token and without any permission can never see an item, so its empty list is a denial.

use agent_api::{Call, Client, Error, RawResponse, Transport};
use agent_core::acl::ResolvedToken;
use agent_core::acl::record::ANONYMOUS_ACCESSOR_ID;
use agent_runtime::env::BoxFuture;

const DENIAL: &str = "Permission denied: ACLs hide the whole list, because the request has no token and the anonymous \
                      token has no permissions";

const ANONYMOUS_DENIAL: &str = "Permission denied: ACLs hide the whole list from a request without a token: set token or token_file in the consul block";

/// Returns a client that gets status 403 for a list that ACLs have emptied, if it has no permission at all.
pub fn deny_emptied_lists(client: Client) -> Client {
    Client::new(DenyingTransport(client))
}

/// Like [`deny_emptied_lists`], for a client that has no token and may be talking to Consul. Consul does not tell such
/// a caller that it has filtered a list, so each empty list costs a second request.
pub fn deny_emptied_lists_without_token(client: Client) -> Client {
    Client::new(AnonymousTransport(client))
}

fn is_empty(response: &RawResponse) -> bool {
    response.status == 404 || matches!(response.body.trim_ascii(), b"[]" | b"{}" | b"null")
}

/// Whether a response is empty because of ACLs.
pub(crate) fn is_emptied(response: &RawResponse) -> bool {
    is_empty(response) && response.headers.contains_key("x-consul-results-filtered-by-acls")
}

struct AnonymousTransport(Client);

impl Transport for AnonymousTransport {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            let probe = permission_probe(&call);
            let response = self.0.send(call).await?;
            let Some(probe) = probe.filter(|_| is_empty(&response)) else { return Ok(response) };
            let probed = self.0.send(probe).await?;
            match probed.status {
                403 => {}
                200 if is_empty(&probed) => {}
                200 | 404 => return Ok(response),
                _ => return Ok(probed),
            }
            Ok(RawResponse { status: 403, body: ANONYMOUS_DENIAL.into(), ..response })
        })
    }
}

/// Returns a request that is denied, or gets an empty list, only if the caller cannot see any item of `list`.
fn permission_probe(list: &Call) -> Option<Call> {
    let has_parameter = |wanted: &str| list.query.iter().any(|(name, _)| name == wanted);
    let path = match list.path.split('/').nth(2)? {
        // A read of one key is denied instead of filtered. It needs a name.
        "kv" if has_parameter("recurse") || has_parameter("keys") => format!("{}_", list.path),
        // Every datacenter has nodes, and an instance is visible only with its node.
        "health" => "/v1/catalog/nodes".to_owned(),
        "catalog" if list.path != "/v1/catalog/services" => "/v1/catalog/nodes".to_owned(),
        // Every datacenter has the service "consul".
        "catalog" => list.path.clone(),
        _ => return None,
    };
    let query = list.query.iter().filter(|(name, _)| matches!(name.as_str(), "dc" | "stale")).cloned().collect();
    (list.method == "GET").then(|| Call { query, ..Call::get(path) })
}

struct DenyingTransport(Client);

impl Transport for DenyingTransport {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            let response = self.0.send(call).await?;
            match is_emptied(&response) && self.lacks_all_permissions().await? {
                true => Ok(RawResponse { status: 403, body: DENIAL.into(), ..response }),
                false => Ok(response),
            }
        })
    }
}

impl DenyingTransport {
    async fn lacks_all_permissions(&self) -> Result<bool, Error> {
        let response = self.0.send(Call::get("/v1/internal/acl/rights")).await?;
        // Consul lacks this route, and an agent may block it.
        if matches!(response.status, 403 | 404) {
            return Ok(false);
        }
        let token: Option<ResolvedToken> = postcard::from_bytes(&response.ok()?.body).unwrap_or_default();
        Ok(token.is_some_and(|token| token.accessor == ANONYMOUS_ACCESSOR_ID && token.rights.denies_everything()))
    }
}
