//! Runs the gateways that are registered with an agent (`connect { gateways = true }`).

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_endpoints::Api;
use agent_endpoints::mesh::AgentProxySource;
use agent_proxy::{Gateway, GatewayCapacity, GatewaySpec};
use agent_runtime::task::SpawnBoxed;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::token_check;
use crate::config::GatewaySettings;

/// The identity of a gateway: its service ID, registration and token. A change to any of them replaces the gateway.
type GatewayKey = (String, Result<GatewaySpec, String>, String);

/// Runs the registered gateways in `tasks`. The gateways start to drain when the future is dropped.
pub async fn supervise(api: &Arc<Api>, settings: GatewaySettings, tasks: &mut JoinSet<()>) {
    let capacity = Arc::new(GatewayCapacity::new(getrlimit(Resource::Nofile).current));
    // Dropping a sender makes its gateway drain.
    let mut running: BTreeMap<GatewayKey, oneshot::Sender<()>> = BTreeMap::new();
    let mut view = api.local.view();
    loop {
        let mut before = std::mem::take(&mut running);
        for known in view.services.values() {
            let Some(spec) = GatewaySpec::new(&known.service) else { continue };
            let key = (known.service.id.clone(), spec.clone(), known.token.clone());
            let tx = before.remove(&key).unwrap_or_else(|| {
                let (tx, stopped) = oneshot::channel();
                match spec {
                    Ok(spec) => {
                        let source = AgentProxySource::new(Arc::clone(api), &known.token);
                        let host = source.clone().into_proxy_dependencies();
                        let key_directory = settings.key_directory.clone();
                        let source = Arc::new(source);
                        let capacity = Arc::clone(&capacity);
                        let gateway = Gateway { spec, host, source, capacity, key_directory };
                        let (denied_tx, denied_rx) = watch::channel(false);
                        tasks.spawn_boxed(token_check::run(api.local.clone(), known.service.id.clone(), denied_rx));
                        tasks
                            .spawn_boxed(gateway.run(denied_tx, Box::pin(async { stopped.await.unwrap_or_default() })));
                    }
                    Err(error) => tracing::error!(service = known.service.id, error, "could not start the gateway"),
                }
                tx
            });
            running.insert(key, tx);
        }
        drop(before);
        while tasks.try_join_next().is_some() {}
        view = api.local.wait_for_view_change(view.version).await;
    }
}
