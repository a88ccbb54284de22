//! Runs the sidecar proxies of an agent's services (`connect { sidecars = true }`), and sends each proxy the changes to
//! its registration.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_endpoints::Api;
use agent_endpoints::mesh::AgentProxySource;
use agent_node_rules::local::sidecar::{PROXY_SERVICE_KIND, SIDECAR_ID_SUFFIX};
use agent_node_rules::local::{LocalService, LocalView};
use agent_proxy::{ProxySpec, run_sidecar};
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::token_check;

/// The identity of a proxy: its service ID, proxied service and token. A change to any of them replaces the proxy.
type ProxyKey = (String, String, String);

/// Runs the registered proxies in `tasks`. The proxies start to drain when the future is dropped.
pub(super) async fn supervise(api: &Arc<Api>, tasks: &mut JoinSet<()>) {
    // Dropping a sender makes its proxy drain.
    let mut running: BTreeMap<ProxyKey, watch::Sender<ProxySpec>> = BTreeMap::new();
    let mut view = api.local.view();
    loop {
        let mut before = std::mem::take(&mut running);
        for known in view.services.values().filter(|known| known.service.kind == PROXY_SERVICE_KIND) {
            let spec = restricted_proxy_spec(&view, known);
            let key = (known.service.id.clone(), spec.service.clone(), known.token.clone());
            let tx = before.remove(&key).unwrap_or_else(|| {
                let (tx, rx) = watch::channel(spec.clone());
                let (denied_tx, denied_rx) = watch::channel(false);
                tasks.spawn_boxed(token_check::run(api.local.clone(), known.service.id.clone(), denied_rx));
                tasks.spawn_boxed(run_sidecar(
                    AgentProxySource::new(Arc::clone(api), &known.token).into_proxy_dependencies(),
                    rx,
                    denied_tx,
                ));
                tx
            });
            if *tx.borrow() != spec {
                tx.send_replace(spec);
            }
            running.insert(key, tx);
        }
        drop(before);
        while tasks.try_join_next().is_some() {}
        view = api.local.wait_for_view_change(view.version).await;
    }
}

/// Returns the configuration of a proxy, restricted to what the origin of its registration is allowed to do.
fn restricted_proxy_spec(view: &LocalView, LocalService { service, origin, .. }: &LocalService) -> ProxySpec {
    let mut spec = ProxySpec::new(&service.address, service.port, &service.proxy_json);
    if let Some(inbound) = &mut spec.inbound {
        (inbound.origin, inbound.policy) = (*origin, Arc::clone(&view.policy));
        inbound.denial = view.authorize_proxy_target(&service.id).err();
    }
    spec
}

/// Rejects a reload if it would make the definition of a registered sidecar proxy invalid. Applying the reload would
/// remove that proxy.
///
/// # Errors
/// The new definition of a registered proxy is invalid. The message names the service and the error in its definition.
pub(crate) fn check_registered_sidecars_stay_valid(
    view: &LocalView,
    invalid: &[(String, String)],
) -> Result<(), String> {
    match invalid.iter().find(|(id, _)| view.services.contains_key(&format!("{id}{SIDECAR_ID_SUFFIX}"))) {
        Some((id, error)) => Err(format!("the sidecar_service of service {id:?} is invalid: {error}")),
        None => Ok(()),
    }
}
