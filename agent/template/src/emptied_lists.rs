//! Turns a list that ACLs have emptied into a denial. The API answers it like a list that is really empty, which would
//! empty a working file.

use agent_api::{Call, Client, Error, RawResponse, Transport};
use agent_compat::go::unescape_path;
use agent_runtime::env::BoxFuture;
use serde::Deserialize;
use serde_json::json;

use super::data_source::DataSource;

const DENIAL: &str = "Permission denied: ACLs hide the whole list; use a token that can read it";

const KV_PATH: &str = "/v1/kv/";

/// Returns a client of `data` that gets status 403 for a list that ACLs have emptied.
pub(crate) fn deny_emptied_lists(data: &dyn DataSource) -> Client {
    Client::new(DenyingTransport { client: data.client(), trusts_header: data.marks_filtered_results() })
}

struct DenyingTransport {
    client: Client,
    trusts_header: bool,
}

impl Transport for DenyingTransport {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            if call.method != "GET" || call.path.starts_with(KV_PATH) && !lists_keys(&call) {
                return self.client.send(call).await;
            }
            let response = self.client.send(call.clone()).await?;
            match is_empty(&response) && Box::pin(self.is_hidden(&call, &response)).await? {
                true => Ok(RawResponse { status: 403, body: DENIAL.into(), ..response }),
                false => Ok(response),
            }
        })
    }
}

fn lists_keys(call: &Call) -> bool {
    call.query.iter().any(|(name, _)| name == "recurse" || name == "keys")
}

fn is_empty(response: &RawResponse) -> bool {
    response.status == 404 || matches!(response.body.trim_ascii(), b"[]" | b"{}" | b"null")
}

fn is_filtered(response: &RawResponse) -> bool {
    response.headers.contains_key("x-consul-results-filtered-by-acls")
}

/// Returns a request to the datacenter of `list` that does not block.
fn follow_up(list: &Call, method: &'static str, path: &str) -> Call {
    let query = list.query.iter().filter(|(name, _)| name == "dc" || name == "stale").cloned().collect();
    Call { query, ..Call::new(method, path) }
}

impl DenyingTransport {
    /// Whether ACLs are the reason for the empty `response`.
    async fn is_hidden(&self, list: &Call, response: &RawResponse) -> Result<bool, Error> {
        // `ls "app"` also matches `apple`, but a token that can read `app/` sees all that the template is about.
        let lacks_slash = list.path.starts_with(KV_PATH) && !list.path.ends_with('/');
        let path = if lacks_slash { format!("{}/", list.path) } else { list.path.clone() };
        let mut is_marked = is_filtered(response);
        if is_marked && lacks_slash {
            let folder = self.client.send(follow_up(list, "GET", &path).with("keys", "")).await?;
            is_marked = is_filtered(&folder) || !matches!(folder.status, 200 | 404);
        }
        if is_marked || self.trusts_header {
            return Ok(is_marked);
        }
        Ok(self.lacks_permission(list, &unescape_path(&path).unwrap_or(path)).await? && !self.is_lictor().await?)
    }

    /// lictor marks every filtered list. Consul lacks this route.
    async fn is_lictor(&self) -> Result<bool, Error> {
        Ok(self.client.send(Call::get("/v1/internal/acl/rights").with("stale", "")).await?.status == 200)
    }

    async fn lacks_permission(&self, list: &Call, path: &str) -> Result<bool, Error> {
        match path.trim_start_matches("/v1/").splitn(3, '/').collect::<Vec<_>>()[..] {
            ["kv", ..] => self.is_denied(list, "key", &path[KV_PATH.len()..]).await,
            ["catalog", "services"] => self.is_denied(list, "service", "").await,
            ["catalog", "nodes"] => self.is_denied(list, "node", "").await,
            ["catalog", "node", name] => self.is_denied(list, "node", name).await,
            ["health", "service" | "connect", name] if !list.query.iter().any(|(name, _)| name == "peer") => {
                Ok(self.is_denied(list, "service", name).await? || self.sees_no_node(list).await?)
            }
            _ => Ok(false),
        }
    }

    /// An instance is visible only with its node, and every datacenter has nodes.
    async fn sees_no_node(&self, list: &Call) -> Result<bool, Error> {
        if !self.is_denied(list, "node", "").await? {
            return Ok(false);
        }
        Ok(is_empty(&self.client.send(follow_up(list, "GET", "/v1/catalog/nodes")).await?.ok()?))
    }

    /// Asks the agent whether the token may not read a resource.
    async fn is_denied(&self, list: &Call, resource: &str, name: &str) -> Result<bool, Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Decision {
            allow: bool,
        }
        let body = json!([{"Resource": resource, "Segment": name, "Access": "read"}]).to_string().into_bytes();
        let response = self.client.send(Call { body, ..follow_up(list, "POST", "/v1/internal/acl/authorize") }).await?;
        // ACLs are disabled, or the route is blocked.
        if matches!(response.status, 401 | 403..=405 | 501) {
            return Ok(false);
        }
        let decisions = serde_json::from_slice::<Vec<Decision>>(&response.ok()?.body);
        Ok(decisions.map_err(|error| Error::Decode(error.to_string()))?.iter().any(|decision| !decision.allow))
    }
}
