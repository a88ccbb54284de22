//! Runs the proxies of an agent's services (`connect { sidecars = true }`), and restarts a proxy when its registration
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::local::sidecar::PROXY;
use agent_endpoints::own_api::OwnApi;
use agent_local::sync::LocalHandle;
use agent_proxy::{ProxySpec, run};
use agent_runtime::env::Env;
use tokio::task::{AbortHandle, JoinSet};

/// The first backoff after a proxy fails to listen. It is short because the previous proxy is about to release the
/// port.
const PAUSE: Duration = Duration::from_millis(10);

/// The longest backoff.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The configuration and token with which a proxy was started.
type Begun = (ProxySpec, String);

/// Runs the proxies for as long as it is polled.
pub async fn supervise(local: LocalHandle, api: OwnApi, env: Env) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (Begun, AbortHandle)> = BTreeMap::new();
    let mut view = local.view();
    loop {
        let proxies = view.services.values().filter(|known| known.service.kind == PROXY);
        let wanted: BTreeMap<&str, Begun> = proxies
            .map(|known| {
                let what = ProxySpec::new(&known.service.address, known.service.port, &known.service.proxy_json);
                (known.service.id.as_str(), (what, known.token.clone()))
            })
            .collect();
        running.retain(|id, (begun, task)| {
            let stays = wanted.get(id.as_str()) == Some(begun);
            if !stays {
                task.abort();
            }
            stays
        });
        // Wait for stopped proxies to release their ports.
        while tasks.len() > running.len() {
            tasks.join_next().await;
        }
        for (id, begun) in wanted {
            running.entry(id.to_owned()).or_insert_with(|| {
                let task = tasks.spawn(keep_running(api.clone(), env.clone(), begun.clone()));
                (begun, task)
            });
        }
        view = local.changed(view.version).await;
    }
}

async fn keep_running(api: OwnApi, env: Env, (what, token): Begun) {
    let api = Arc::new(api.with_token(&token));
    let mut pause = PAUSE;
    loop {
        if let Err(error) = run(Arc::clone(&api) as _, &env, &what, std::future::pending()).await
            && pause >= Duration::from_secs(1)
        {
            tracing::warn!(service = what.service, error, "could not start the sidecar proxy; retrying");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
