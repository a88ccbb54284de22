//! Fetches gossip keys from the servers: during a rotation, and after one that this agent has missed. On the
//! leader, also replaces the key after a revocation.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::gossip::key_recovery::KeyRecovery;
use agent_endpoints::{Api, has_leader, key_transfer, replace_gossip_key_after_revocations};

use super::Settings;

/// The default of `ports.server`.
const SERVER_PORT: u16 = 8300;

/// Runs until the future is dropped.
pub(super) fn keep_current(settings: &Settings, api: Arc<Api>) -> impl Future<Output = ()> + use<> {
    let servers = settings.config.gossip.invitation.iter().flat_map(|invitation| &invitation.servers);
    let invited_by = servers.map(|server| SocketAddr::new(server.address, server.server_port)).collect();
    let applicant = settings.enrollment_identity();
    let server_port = settings.config.network.ports.server;
    let settings = settings.gossip.clone();
    async move {
        let consensus = match &*api {
            Api::Server(server) => Some(&server.consensus),
            Api::Client(_) => None,
        };
        let transfer = key_transfer(&api);
        let server_port = server_port.unwrap_or(SERVER_PORT);
        let recovery = KeyRecovery {
            env: &api.env,
            access: &api.access,
            transfer,
            settings,
            applicant,
            consensus,
            invited_by,
            server_port,
        };
        let transfer = key_transfer(&api);
        tokio::join!(
            transfer.fetch_wanted_keys(),
            recovery.run(|| has_leader(&api)),
            replace_gossip_key_after_revocations(&api)
        );
    }
}
