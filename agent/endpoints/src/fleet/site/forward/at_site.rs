//! The site's end of a forwarded connection: checks that this server's own configuration allows the hub's request, and
//! connects to the target.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::fleet::forward::{ForwardRequest, Refusal};
use agent_fleet::forward::{PortForwardSlot, write_reply};
use agent_runtime::dial::is_local;
use agent_runtime::env::Stream;
use tokio::time::timeout;

use crate::ServerApi;
use crate::audit::forward::{AuditedPortForward, ConnectionSide};

/// The connect timeout for each address of the target.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Serves a hub's request to forward a port. Relays data until the forwarded connection ends, or until a configuration
/// reload forbids that connection.
pub(crate) async fn forward_port_for_hub(
    api: Arc<ServerApi>,
    hub: String,
    request: ForwardRequest,
    mut remote: Box<dyn Stream>,
) {
    let record = AuditedPortForward::new(&api, ConnectionSide::AtSite { hub: &hub }, &request);
    let (target, slot) = match connect(&api, &hub, &request).await {
        Ok(connected) => connected,
        Err(refusal) => {
            record.record_refusal(refusal);
            return write_reply(&mut remote, Err(refusal)).await;
        }
    };
    write_reply(&mut remote, Ok(())).await;
    let revoked = async {
        let mut policy = api.fleet.forwards.watch_forward_policy();
        // Ignore the result. An error means that the agent is stopping, which also ends the connection.
        drop(policy.wait_for(|policy| !policy.lists_target(&request.target) || !is_managed_by(&api, &hub)).await);
    };
    record.relay_and_audit(slot, remote, target, revoked).await;
}

fn is_managed_by(api: &ServerApi, hub: &str) -> bool {
    api.fleet.receiver.managing_hub().as_deref() == Some(hub)
}

/// Authorizes a request, and returns the addresses of its target.
fn authorize(api: &ServerApi, hub: &str, request: &ForwardRequest) -> Result<Vec<SocketAddr>, Refusal> {
    request.authorize(api.fleet.settings().hub_policy.as_deref())?;
    if !is_managed_by(api, hub) {
        return Err(Refusal::OtherHub);
    }
    let policy = api.fleet.forwards.watch_forward_policy().borrow().clone();
    policy.resolve_target(&request.target, &api.identity.node_name, &api.gossip.roster().members, is_local)
}

async fn connect(
    api: &ServerApi,
    hub: &str,
    request: &ForwardRequest,
) -> Result<(Box<dyn Stream>, PortForwardSlot), Refusal> {
    let (addresses, slot) = (authorize(api, hub, request)?, api.fleet.forwards.admit_port_forward()?);
    let mut refusal = Refusal::Unreachable;
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, api.env.network.connect(address)).await {
            Ok(Ok(stream)) => return Ok((stream, slot)),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => refusal = Refusal::ConnectionRefused,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(refusal)
}
