//! Connection limits of a proxy. The registration wins over `service-defaults`, which wins over `proxy-defaults`.

use std::sync::Arc;

use agent_api::call::Caller;
use agent_core::mesh::proxy_policy::{default_upstream_limit, inbound_limit};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::question::Question;
use super::{Inbound, Upstream};

/// The most connections that one listener has open, whatever is configured.
const CONNECTIONS_MAX: usize = 8192;

/// The current limits. Cheap to clone.
#[derive(Clone)]
pub(super) struct ConnectionLimits(watch::Receiver<Defaults>);

#[derive(Default)]
struct Defaults {
    is_loaded: bool,
    service: Value,
    proxy: Value,
}

impl ConnectionLimits {
    /// Watches the config entries that apply to a service.
    pub(super) fn watch(tasks: &mut JoinSet<()>, api: Arc<dyn Caller>, service: &str) -> ConnectionLimits {
        let (tx, rx) = watch::channel(Defaults::default());
        let mut service_query = Question::entry("service-defaults", service);
        let mut proxy_query = Question::entry("proxy-defaults", "global");
        tasks.spawn(async move {
            let (service, proxy) = tokio::join!(service_query.next(&*api), proxy_query.next(&*api));
            tx.send_replace(Defaults { is_loaded: true, service, proxy });
            loop {
                tokio::select! {
                    biased;
                    entry = service_query.next(&*api) => tx.send_modify(|defaults| defaults.service = entry),
                    entry = proxy_query.next(&*api) => tx.send_modify(|defaults| defaults.proxy = entry),
                }
            }
        });
        ConnectionLimits(rx)
    }

    /// Waits until the limits are known. Returns false if the proxy stops first.
    pub(super) async fn loaded(&mut self) -> bool {
        self.0.wait_for(|defaults| defaults.is_loaded).await.is_ok()
    }

    /// The limit for connections from other services.
    pub(super) fn inbound(&self, inbound: &Inbound) -> usize {
        let defaults = self.0.borrow();
        let central = || inbound_limit(&defaults.service).or_else(|| inbound_limit(&defaults.proxy["Config"]));
        inbound.connections_max.or_else(central).unwrap_or(usize::MAX).min(CONNECTIONS_MAX)
    }

    /// The limit for connections to one upstream.
    pub(super) fn upstream(&self, upstream: &Upstream) -> usize {
        let central = || default_upstream_limit(&self.0.borrow().service, &upstream.service, &upstream.peer);
        upstream.connections_max.or_else(central).unwrap_or(usize::MAX).min(CONNECTIONS_MAX)
    }
}
