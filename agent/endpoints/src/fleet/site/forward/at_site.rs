//! The site's end of a forwarded connection: checks that this server's own configuration allows the hub's request, and
//! connects to the target.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_fleet::forward::{PortForwardSlot, write_reply};
use agent_fleet_records::forward::{ForwardRequest, Refusal};
use agent_runtime::dial::is_local;
use agent_runtime::env::{Env, Stream};
use tokio::time::timeout;

use crate::ServerApi;
use crate::audit::AuditLog;
use crate::audit::forward::{AuditedPortForward, ConnectionSide};

/// The connect timeout for each address of the target.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Serves a hub's request to forward a port. Relays data until the forwarded connection ends, or until a configuration
/// reload forbids that connection.
pub(crate) async fn forward_port_for_hub(
    api: Arc<ServerApi>,
    hub: String,
    request: ForwardRequest,
    remote: Box<dyn Stream>,
) {
    let admitted =
        authorize(&api, &hub, &request).and_then(|addresses| Ok((addresses, api.fleet.forwards.admit_port_forward()?)));
    let revoked = async {
        let mut policy = api.fleet.forwards.watch_forward_policy();
        // Ignore the result. An error means that the agent is stopping, which also ends the connection.
        drop(policy.wait_for(|policy| !policy.lists_target(&request.target) || !is_managed_by(&api, &hub)).await);
    };
    let end = SiteEnd { env: &api.env, site: &api.identity.datacenter, hub: &hub, audit: api.audit.clone() };
    end.forward(&request, admitted, remote, revoked).await;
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
    policy.resolve_target(
        &request.target,
        (&api.identity.node_name, Ipv4Addr::LOCALHOST.into()),
        &api.gossip.roster().members,
        is_local,
    )
}

/// The site's end of a forwarded connection, on a site connection or on a repair connection.
pub struct SiteEnd<'a> {
    /// The clock and the network.
    pub env: &'a Env,
    /// The name of this site.
    pub site: &'a str,
    /// The name of the hub.
    pub hub: &'a str,
    /// The audit log, if one is configured.
    pub audit: Option<Arc<AuditLog>>,
}

/// The addresses of an authorized target, and the connection's place in the quota.
type Admission = Result<(Vec<SocketAddr>, PortForwardSlot), Refusal>;

impl SiteEnd<'_> {
    /// Replies to the hub, and relays data until the connection ends or `revoked` resolves. Audits a refusal too.
    pub async fn forward(
        self,
        request: &ForwardRequest,
        admitted: Admission,
        mut remote: Box<dyn Stream>,
        revoked: impl Future<Output = ()>,
    ) {
        let record =
            AuditedPortForward::new(self.env, self.site, self.audit, ConnectionSide::AtSite { hub: self.hub }, request);
        match connect(self.env, admitted).await {
            Ok((target, slot)) => {
                write_reply(&mut remote, Ok(())).await;
                record.relay_and_audit(slot, remote, target, revoked).await;
            }
            Err(refusal) => {
                record.record_refusal(refusal);
                write_reply(&mut remote, Err(refusal)).await;
            }
        }
    }
}

async fn connect(env: &Env, admitted: Admission) -> Result<(Box<dyn Stream>, PortForwardSlot), Refusal> {
    let (addresses, slot) = admitted?;
    let mut refusal = Refusal::Unreachable;
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, env.network.connect(address)).await {
            Ok(Ok(stream)) => return Ok((stream, slot)),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => refusal = Refusal::ConnectionRefused,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(refusal)
}
