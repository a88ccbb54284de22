//! Forwards catalog questions to the leader while this server cannot write to its disk. The local state is outdated
//! during that time.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenPurpose};
use agent_cluster::rpc::Pool;
use agent_cluster::rpc::frame::{DnsAnswer, DnsQuestion};
use agent_runtime::env::BoxFuture;

use super::ServerResolver;

/// Resolves questions at the leader.
pub struct LeaderBackedResolver {
    /// Returns the leader's RPC address if the leader should currently answer in place of this server, and `None`
    /// otherwise.
    pub substitute: Box<dyn Fn() -> Option<SocketAddr> + Send + Sync>,
    /// The connections to the other servers.
    pub pool: Pool,
    /// Provides the DNS token.
    pub access: Arc<AccessControl>,
}

impl ServerResolver for LeaderBackedResolver {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let leader = (self.substitute)();
        let pool = self.pool.clone();
        let token = self.access.token(TokenPurpose::Dns);
        Box::pin(async move { pool.forward_dns(leader?, question, &token).await.ok() })
    }
}
