//! The data source of the gateways that run inside this agent.

use std::sync::Arc;

use agent_api::BlockingQuery;
use agent_cluster::mesh::LeafCertificates;
use agent_mesh_rules::gateway::Snapshot;
use agent_node_rules::pressure::Level;
use agent_proxy::{Endpoint, GatewaySource, LeafCertificate};
use tokio::sync::watch;

use super::AgentProxySource;

impl GatewaySource for AgentProxySource {
    fn snapshot(&self, kind: &str, name: &str) -> BlockingQuery<Snapshot> {
        self.save_results_as_restrictions(&["gateway", kind, name], self.forwarded.gateway_snapshot(kind, name))
    }

    fn external_instances(&self, service: &str) -> BlockingQuery<Vec<Endpoint>> {
        self.save_instances(&["external instances", service], self.forwarded.external_instances(service), None)
    }

    fn failed_external_instances(&self, service: &str) -> BlockingQuery<Vec<Endpoint>> {
        self.forwarded.failed_external_instances(service, &self.other_nodes_filter())
    }

    /// Watches the leaf certificate of a gateway's listeners. The query has its own cache, because the agent's cache
    /// may hold a certificate with outdated names.
    fn listener_certificate(&self, gateway: &str) -> BlockingQuery<LeafCertificate> {
        let query = self.leaf_query(Some(Arc::new(LeafCertificates::default())), gateway);
        self.save_results_as_restrictions(&["listener certificate", gateway], query)
    }

    fn is_local_port_forbidden(&self, service: &str, port: u16) -> bool {
        self.api.local.view().is_forbidden_gateway_target(service, port)
    }

    fn shedding_level(&self) -> Option<watch::Receiver<Level>> {
        self.api.shedding.subscribe_to_level()
    }

    fn record_input(&self, bytes: u64) {
        self.api.shedding.record_received_bytes(bytes);
    }
}
