//! Creates the built-in agent CA on first use.

use agent_core::ca::enrollment::{AgentCa, store_initial_ca_op};
use agent_core::ca::renewal::EARLIEST_PLAUSIBLE_TIME_MS;
use agent_core::state::State;
use agent_runtime::env::Env;
use agent_tls::issue::{self, IssuanceError, Validity};

use crate::{Server, ServerError};

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// The lifetime of the CA certificate.
const CA_LIFETIME_MS: u64 = 20 * YEAR_MS;

/// How far the certificate is backdated. Hosts without a clock battery can be years behind.
const CA_BACKDATE_MS: u64 = 2 * YEAR_MS;

/// Why the agent CA could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreationError {
    /// The key or certificate could not be generated.
    #[error(transparent)]
    Certificate(IssuanceError),
    /// The CA could not be stored.
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// Returns the agent CA of the datacenter, after creating the CA if none exists.
///
/// # Errors
/// See [`CreationError`].
pub async fn get_or_create_agent_ca(server: Server<'_>) -> Result<AgentCa, CreationError> {
    if let Some(ca) = server.read(State::agent_ca) {
        return Ok(ca);
    }
    store_unless_present(server, generate_ca(server.env, server.datacenter).map_err(CreationError::Certificate)?).await
}

/// Stores `ca` as the datacenter's first CA, unless a CA already exists. Returns the datacenter's CA, which may not be
/// `ca`: if several servers try at once, the first write wins.
pub(super) async fn store_unless_present(server: Server<'_>, ca: AgentCa) -> Result<AgentCa, CreationError> {
    server.write_documents(vec![store_initial_ca_op(ca)]).await?;
    Ok(server.read(State::agent_ca).ok_or(ServerError::Conflict)?)
}

/// Generates a CA for a datacenter, without storing it.
///
/// # Errors
/// The key or certificate could not be generated.
pub fn generate_ca(env: &Env, datacenter: &str) -> Result<AgentCa, IssuanceError> {
    let now_ms = env.clock.wall_ms();
    // A CA that is created at first boot, while the clock still shows 1970, must remain valid after the clock is set.
    let until_ms = now_ms.max(EARLIEST_PLAUSIBLE_TIME_MS).saturating_add(CA_LIFETIME_MS);
    let validity = Validity { from_ms: now_ms.saturating_sub(CA_BACKDATE_MS), until_ms };
    let name = format!("lictor {datacenter} {:016x}", env.random.u64());
    let issued = issue::create_ca(&name, &[], validity)?;
    Ok(AgentCa { certificate: issued.certificate, private_key: issued.key })
}

/// Returns the datacenter for which [`generate_ca`] has made `ca`.
pub fn datacenter_of_ca(ca: &AgentCa) -> Option<String> {
    Some(issue::mesh::common_name(&ca.certificate)?.strip_prefix("lictor ")?.split_once(' ')?.0.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::TestServer;

    #[tokio::test]
    async fn concurrent_requests_create_only_one_ca() {
        let test = TestServer::start().await;
        let (first, second) =
            tokio::try_join!(get_or_create_agent_ca(test.server()), get_or_create_agent_ca(test.server())).unwrap();
        assert_eq!(first.certificate, second.certificate);
        let now_ms = test.server().env.clock.wall_ms();
        assert_eq!(
            agent_tls::validity_of(&first.certificate),
            Some((now_ms - CA_BACKDATE_MS, now_ms + CA_LIFETIME_MS))
        );
    }
}
