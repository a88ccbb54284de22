//! Connection limits of a proxy. The registration wins over `service-defaults`, which wins over `proxy-defaults`.

use agent_core::mesh::proxy_policy::ProxySettings;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::source::{ProxySource, next_value};
use crate::{Inbound, Upstream};

/// The most connections that one listener has open, whatever is configured.
const CONNECTIONS_MAX: usize = 8192;

/// The current `service-defaults` and `proxy-defaults`, in that order; empty until both are loaded. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConnectionLimits(watch::Receiver<Vec<ProxySettings>>);

impl ConnectionLimits {
    /// Watches the config entries that apply to a service.
    pub fn watch(tasks: &mut JoinSet<()>, source: &dyn ProxySource, service: &str) -> ConnectionLimits {
        let (tx, rx) = watch::channel(Vec::new());
        let mut service_query = source.settings("service-defaults", service);
        let mut proxy_query = source.settings("proxy-defaults", "global");
        let name = format!("service-defaults of {service}");
        tasks.spawn(async move {
            let (mut service, mut proxy) =
                tokio::join!(next_value(&mut service_query, &name), next_value(&mut proxy_query, "proxy-defaults"));
            loop {
                tx.send_replace(vec![service.clone(), proxy.clone()]);
                tokio::select! {
                    biased;
                    next = next_value(&mut service_query, &name) => service = next,
                    next = next_value(&mut proxy_query, "proxy-defaults") => proxy = next,
                }
            }
        });
        ConnectionLimits(rx)
    }

    /// Waits until the limits are known. Returns false if the proxy stops first.
    pub async fn loaded(&mut self) -> bool {
        self.0.wait_for(|entries| !entries.is_empty()).await.is_ok()
    }

    /// The limit for connections from other services.
    pub fn inbound(&self, inbound: &Inbound) -> usize {
        self.limit(inbound.connections_max, |entry| entry.inbound_limit)
    }

    /// The limit for connections to one upstream.
    pub fn upstream(&self, upstream: &Upstream) -> usize {
        self.limit(upstream.connections_max, |entry| entry.upstream_limit(&upstream.service, &upstream.peer))
    }

    fn limit(&self, registered: Option<usize>, central: impl Fn(&ProxySettings) -> Option<usize>) -> usize {
        registered.or_else(|| self.0.borrow().iter().find_map(central)).unwrap_or(usize::MAX).min(CONNECTIONS_MAX)
    }
}
