//! The data source of the gateways that run inside this agent.

use std::sync::Arc;

use agent_api::BlockingQuery;
use agent_cluster::mesh::LeafCertificates;
use agent_core::pressure::Level;
use agent_proxy::{GatewaySource, HttpSource, LeafCertificate};
use tokio::sync::watch;

use super::AgentSource;

impl GatewaySource for AgentSource {
    fn api(&self) -> &HttpSource {
        &self.forwarded
    }

    /// Watches the leaf certificate of a gateway's listeners. The query has its own cache, because the agent's cache
    /// may hold a certificate with outdated names.
    fn listener_certificate(&self, gateway: &str) -> BlockingQuery<LeafCertificate> {
        let (source, gateway, cache) = (self.clone(), gateway.to_owned(), Arc::new(LeafCertificates::default()));
        BlockingQuery::from_fn(move |index, wait| {
            Box::pin(source.clone().read_leaf(Some(Arc::clone(&cache)), gateway.clone(), index, wait))
        })
    }

    fn is_port_closed(&self, service: &str, port: u16) -> bool {
        self.api.local.view().is_port_closed_to_gateways(service, port)
    }

    fn shedding_level(&self) -> Option<watch::Receiver<Level>> {
        self.api.shedding.subscribe()
    }

    fn record_input(&self, bytes: u64) {
        self.api.shedding.record_received_bytes(bytes);
    }
}
