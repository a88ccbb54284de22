//! Runs the proxies of an agent's own services (`connect { sidecars = true }`): each begins anew when its registration changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::local::sidecar::PROXY;
use agent_endpoints::own_api::OwnApi;
use agent_local::sync::LocalHandle;
use agent_proxy::{Proxied, run};
use agent_runtime::env::Env;
use tokio::task::{AbortHandle, JoinSet};

/// How soon a proxy is tried again that could not listen: the one before it lets go of the port at any moment. Each next pause is twice as long.
const PAUSE: Duration = Duration::from_millis(10);

/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What a proxy was begun with: what it does, and the token of its service.
type Begun = (Proxied, String);

/// Runs them for as long as it is polled.
pub async fn supervise(local: LocalHandle, api: OwnApi, env: Env) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (Begun, AbortHandle)> = BTreeMap::new();
    let mut view = local.view();
    loop {
        let proxies = view.services.values().filter(|known| known.service.kind == PROXY);
        let wanted: BTreeMap<&str, Begun> = proxies
            .map(|known| {
                let what = Proxied::new(&known.service.address, known.service.port, &known.service.proxy_json);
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
        // Their listeners are closed before others take the ports.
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
            tracing::warn!(service = what.service, error, "the proxy of a service does not run");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
