//! `provider=k8s`: lists pods through the Kubernetes API.

use std::time::Duration;

use agent_cluster::login::http::below;
use agent_core::auto_join::{PodQuery, pods};
use agent_runtime::env::Env;
use serde_json::Value;
use url::Url;

use super::kubeconfig::ApiServer;

/// The time limit for the whole listing.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Gossip spreads the other members, so the listing stops at this many addresses.
const ADDRESSES_MAX: usize = 32;

/// Keeps a page well below the size limit of a response.
const PODS_PER_PAGE: &str = "10";

/// Reads the credentials on every call, because Kubernetes rotates service account tokens.
pub(super) async fn pod_addresses(query: &PodQuery) -> Result<Vec<String>, String> {
    let kubeconfig = query.kubeconfig.clone();
    let server = tokio::task::spawn_blocking(move || ApiServer::find(&kubeconfig)).await;
    let server = server.map_err(|error| error.to_string())??;
    let listed = tokio::time::timeout(TIMEOUT, list(&server, query)).await;
    listed
        .unwrap_or_else(|_| Err("the request timed out".to_owned()))
        .map_err(|error| format!("could not list the pods in namespace {}: {error}", query.namespace))
}

async fn list(server: &ApiServer, query: &PodQuery) -> Result<Vec<String>, String> {
    let (mut addresses, mut next_page) = (Vec::new(), String::new());
    loop {
        let mut url = below(&server.url, &format!("/api/v1/namespaces/{}/pods", query.namespace));
        let parameters = [
            ("labelSelector", query.label_selector.as_str()),
            ("fieldSelector", query.field_selector.as_str()),
            ("limit", PODS_PER_PAGE),
            ("continue", next_page.as_str()),
        ];
        url.query_pairs_mut().extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
        let page = get(server, &url).await?;
        addresses.extend(pods::addresses(&page, query.host_network).take(ADDRESSES_MAX - addresses.len()));
        next_page = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if next_page.is_empty() || addresses.len() == ADDRESSES_MAX {
            return Ok(addresses);
        }
    }
}

/// Sends one request. Follows no redirects, and sends credentials only over TLS.
async fn get(server: &ApiServer, url: &Url) -> Result<Value, String> {
    let token = server.token.as_deref().filter(|_| url.scheme() == "https");
    let (head, body) = server.client.send(&Env::real(), url, token, None).await?.into_parts();
    let response: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !head.status.is_success() {
        let message: String = response["message"].as_str().unwrap_or_default().chars().take(300).collect();
        return Err(format!("status {}: {message}", head.status));
    }
    if response["kind"] == "PodList" { Ok(response) } else { Err("the response is not a PodList".to_owned()) }
}
