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

/// Returns a client that gets status 403 for a list that ACLs have emptied, if it has no permission at all.
pub fn deny_emptied_lists(client: Client) -> Client {
    Client::new(DenyingTransport(client))
}

/// Whether a response is empty because of ACLs.
pub(crate) fn is_emptied(response: &RawResponse) -> bool {
    let is_empty = response.status == 404 || matches!(response.body.trim_ascii(), b"[]" | b"{}" | b"null");
    is_empty && response.headers.contains_key("x-consul-results-filtered-by-acls")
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
