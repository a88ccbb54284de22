//! Makes a gateway or a sidecar proxy fail while it serves no traffic because ACLs reject its token.
//!
//! The proxy gets a critical check. ACLs deny that update too, so the agent then removes the proxy from the catalog with
//! the agent token: see `agent_node_rules::local::denials`.

use agent_local::sync::LocalHandle;
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::local::{DefinitionSource, Input};
use tokio::sync::watch;

/// Gives the service `id` a critical check while `is_denied` is true. Returns when the sender is dropped.
pub(super) async fn run(local: LocalHandle, id: String, mut is_denied: watch::Receiver<bool>) {
    let check = CheckSpec {
        name: "Proxy Token".to_owned(),
        notes: "The proxy serves no traffic, because ACLs reject its token. Register it with a valid token.".to_owned(),
        service_id: id.clone(),
        ..CheckSpec::new(&format!("_proxy_token:{id}"), CheckKind::Fixed)
    };
    while is_denied.wait_for(|is_denied| *is_denied).await.is_ok() {
        tokio::select! {
            biased;
            _ = is_denied.wait_for(|is_denied| !is_denied) => {}
            () = keep_registered(&local, &check) => {}
        }
        // Sending fails only while the agent shuts down. The sync returns the proxy to the catalog.
        let _ = local.send(Input::RemoveCheck { id: check.id.clone() }).await;
        let _ = local.send(Input::ServersChanged).await;
    }
}

/// The check counts as configured, so that it is not saved. A reload therefore removes it.
async fn keep_registered(local: &LocalHandle, check: &CheckSpec) {
    let mut view = local.view();
    loop {
        if view.services.contains_key(&check.service_id) && !view.checks.contains_key(&check.id) {
            let input = Input::AddCheck { spec: Box::new(check.clone()), source: DefinitionSource::Config };
            if let Err(error) = local.send(input).await {
                tracing::debug!(service = check.service_id, %error, "could not mark the proxy as failing");
            }
        }
        view = local.wait_for_view_change(view.version).await;
    }
}
