//! Runs the proxies of an agent's services (`connect { sidecars = true }`), and restarts a proxy when its registration
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::local::sidecar::PROXY;
use agent_endpoints::Api;
use agent_endpoints::mesh::AgentSource;
use agent_proxy::{ProxySpec, run};
use tokio::task::{AbortHandle, JoinSet};

/// The first backoff after a proxy fails to listen. It is short because the previous proxy is about to release the
/// port.
const PAUSE: Duration = Duration::from_millis(10);

/// The longest backoff.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The configuration and token with which a proxy was started.
type Launch = (ProxySpec, String);

/// Runs the proxies for as long as it is polled.
pub async fn supervise(api: Arc<Api>) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (Launch, AbortHandle)> = BTreeMap::new();
    let mut view = api.local.view();
    loop {
        let proxies = view.services.values().filter(|known| known.service.kind == PROXY);
        let wanted: BTreeMap<&str, Launch> = proxies
            .map(|known| {
                let spec = ProxySpec::new(&known.service.address, known.service.port, &known.service.proxy_json);
                (known.service.id.as_str(), (spec, known.token.clone()))
            })
            .collect();
        running.retain(|id, (launch, task)| {
            let stays = wanted.get(id.as_str()) == Some(launch);
            if !stays {
                task.abort();
            }
            stays
        });
        // Wait for stopped proxies to release their ports.
        while tasks.len() > running.len() {
            tasks.join_next().await;
        }
        for (id, launch) in wanted {
            running.entry(id.to_owned()).or_insert_with(|| {
                let task = tasks.spawn(keep_running(Arc::clone(&api), launch.clone()));
                (launch, task)
            });
        }
        view = api.local.changed(view.version).await;
    }
}

async fn keep_running(api: Arc<Api>, (spec, token): Launch) {
    let source = Arc::new(AgentSource::new(Arc::clone(&api), &token));
    let mut pause = PAUSE;
    loop {
        if let Err(error) = run(source.clone(), Some(source.clone()), &api.env, &spec, std::future::pending()).await
            && pause >= Duration::from_secs(1)
        {
            tracing::warn!(service = spec.service, %error, "could not start the sidecar proxy; retrying");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
