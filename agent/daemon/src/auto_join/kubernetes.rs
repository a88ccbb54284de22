//! `provider=k8s`: lists pods through the Kubernetes API.

use std::time::Duration;

use agent_node_rules::auto_join::{PodQuery, pods};
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use agent_tls::fetch::append_path;
use serde_json::{Value, json};
use url::Url;

use super::kubeconfig::ApiServer;

/// The time limit for the whole listing.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The pod listing stops once it has found this many addresses. The agent learns of the remaining members through
/// gossip.
const ADDRESSES_MAX: usize = 32;

/// The page size of the pod listing. It is small, so that a page stays well below the size limit of a response.
const PODS_PER_PAGE: &str = "10";

/// The pod annotation with the gossip port.
const PORT_ANNOTATION: &str = "consul.hashicorp.com/auto-join-port";

/// The maximum number of skipped pods that one listing logs.
const WARNINGS_MAX: usize = 10;

/// Returns the addresses of the pods that match `query`. Reads the credentials on every call, because Kubernetes
/// rotates service account tokens.
pub(super) async fn pod_addresses(query: &PodQuery) -> Result<Vec<String>, String> {
    let kubeconfig = query.kubeconfig.clone();
    let server = spawn_blocking(move || ApiServer::find(&kubeconfig)).await;
    let server = server.map_err(|error| error.to_string())??;
    let listed = tokio::time::timeout(TIMEOUT, list_pod_addresses(&server, query)).await;
    listed
        .unwrap_or_else(|_| Err("the request timed out".to_owned()))
        .map_err(|error| format!("could not list the pods in namespace {}: {error}", query.namespace))
}

async fn list_pod_addresses(server: &ApiServer, query: &PodQuery) -> Result<Vec<String>, String> {
    let mut addresses = Vec::new();
    let mut next_page = String::new();
    let mut warnings = 0;
    loop {
        let mut url = append_path(&server.url, &format!("/api/v1/namespaces/{}/pods", query.namespace));
        let parameters = [
            ("labelSelector", query.label_selector.as_str()),
            ("fieldSelector", query.field_selector.as_str()),
            ("limit", PODS_PER_PAGE),
            ("continue", next_page.as_str()),
        ];
        url.query_pairs_mut().extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
        let page = fetch_pod_list_page(server, &url).await?;
        let listed = page["items"].as_array().into_iter().flatten();
        for pod in listed.filter(|pod| has_invalid_port(pod, query.host_network)).take(WARNINGS_MAX - warnings) {
            warn_of_invalid_port(pod, query);
            warnings += 1;
        }
        addresses.extend(pods::pod_join_addresses(&page, query.host_network).take(ADDRESSES_MAX - addresses.len()));
        next_page = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if next_page.is_empty() || addresses.len() == ADDRESSES_MAX {
            return Ok(addresses);
        }
    }
}

/// Whether an invalid port annotation is the only reason why the pod has no join address.
fn has_invalid_port(pod: &Value, host_network: bool) -> bool {
    let is_joined = |pod: &Value| pods::pod_join_addresses(&json!({"items": [pod]}), host_network).next().is_some();
    !is_joined(pod) && is_joined(&json!({"status": pod["status"]}))
}

fn warn_of_invalid_port(pod: &Value, query: &PodQuery) {
    let text = |value: &Value| value.as_str().unwrap_or_default().chars().take(253).collect::<String>();
    let name = text(&pod["metadata"]["name"]);
    let port = text(&pod["metadata"]["annotations"][PORT_ANNOTATION]);
    let named = if query.host_network { "a container port with a hostPort" } else { "a container port" };
    tracing::warn!(
        "provider=k8s: skipping pod {name:?} in namespace {}: the annotation {PORT_ANNOTATION} must be a port number \
         or the name of {named}, not {port:?}",
        query.namespace
    );
}

/// Sends one request. Follows no redirects, and sends credentials only over TLS.
async fn fetch_pod_list_page(server: &ApiServer, url: &Url) -> Result<Value, String> {
    let token = server.token.as_deref().filter(|_| url.scheme() == "https");
    let (head, body) =
        server.client.send(&Env::real(), url, token, None).await.map_err(|error| error.to_string())?.into_parts();
    let response: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !head.status.is_success() {
        let message: String = response["message"].as_str().unwrap_or_default().chars().take(300).collect();
        return Err(format!("status {}: {message}", head.status));
    }
    if response["kind"] == "PodList" { Ok(response) } else { Err("the response is not a PodList".to_owned()) }
}
