//! The hub's end of a forwarded connection. The hub authorizes the token, and keeps checking it while the connection is
//! open.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::tunnel::PortForwardRequest;
use agent_core::acl::resolve::permission_change_topics;
use agent_core::acl::{Access, ResolvedToken, Resource};
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_fleet::forward::{PortForwardSlot, write_reply};
use agent_fleet_records::forward::{ForwardRequest, Refusal};
use agent_fleet_records::history::EventKind;
use agent_fleet_rules::history::{self, Change, ChangeOrigin};
use agent_http::message::ApiError;
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use tokio::time::timeout;

use crate::ServerApi;
use crate::audit::forward::{AuditedPortForward, ConnectionSide};
use crate::write::update_documents_with_retry;

/// The buffer size for a connection that is forwarded through a client agent.
const BUFFER_BYTES: usize = 16 << 10;

/// The interval at which the token is checked even if it has not changed, so that its expiry is detected.
const TOKEN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A forwarded connection that the site has accepted and connected to the target address.
pub(super) struct ForwardSession {
    api: Arc<ServerApi>,
    site: String,
    secret: String,
    request: ForwardRequest,
    record: AuditedPortForward,
    remote: Box<dyn Stream>,
    slot: PortForwardSlot,
}

impl ForwardSession {
    /// Authorizes the token `secret`, and opens a connection to the target address at the site.
    ///
    /// If the request is refused, the refusal is logged. If it succeeds, the connection is added to the fleet's
    /// history.
    pub(super) async fn open(
        api: Arc<ServerApi>,
        order: PortForwardRequest,
        secret: String,
    ) -> Result<ForwardSession, Refusal> {
        let PortForwardRequest { site, target, time_limit, client } = order;
        let mut token = resolve_token(&api, &secret, &site);
        // If authorization fails, wait until this server's state is current and try again. The token or its policy may
        // be so new that this server has not applied it yet.
        if require_forward_permission(&token).is_err() && api.server().barrier().await.is_ok() {
            token = resolve_token(&api, &secret, &site);
        }
        let accessor = token.iter().flatten().map(|token| token.accessor.as_str()).collect();
        let request = ForwardRequest { accessor, target, requested_time_limit: time_limit };
        let record = AuditedPortForward::new(
            &api.env,
            &api.identity.datacenter,
            api.audit.clone(),
            ConnectionSide::AtHub { site: &site, client },
            &request,
        );
        let opened = match require_forward_permission(&token) {
            Ok(()) => api.fleet.forwards.open_port_forward(&site, &request).await,
            Err(refusal) => Err(refusal),
        };
        let (remote, slot) = opened.inspect_err(|refusal| record.record_refusal(*refusal))?;
        // Write the history in the background, so that an operator who connects to repair a site need not wait for a
        // quorum at the hub.
        spawn(add_to_history(Arc::clone(&api), site.clone(), request.clone()));
        Ok(ForwardSession { api, site, secret, request, record, remote, slot })
    }

    /// Relays data between `client` and the target until the forwarded connection ends. Removing the site from the hub
    /// also ends it, because the removal closes the site connection that carries the data.
    pub(super) async fn run(self, client: Box<dyn Stream>) {
        let ForwardSession { api, site, secret, request, record, remote, slot } = self;
        let revoked = async {
            let mut changed = api.store.watch(&permission_change_topics(Some(&request.accessor)));
            while require_forward_permission(&resolve_token(&api, &secret, &site)).is_ok() {
                // Ignore the result, because the token is checked again after both a change and a timeout.
                let _ = timeout(TOKEN_RECHECK_INTERVAL, &mut changed).await;
            }
        };
        record.relay_and_audit(slot, remote, client, revoked).await;
    }
}

/// Serves a client agent's request to forward a port. The returned stream first yields a reply that accepts or refuses
/// the request, and then carries the forwarded data.
pub(crate) fn forward_port_for_client_agent(
    api: Arc<ServerApi>,
    order: PortForwardRequest,
    secret: String,
) -> Box<dyn Stream> {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    spawn(async move {
        let mut client: Box<dyn Stream> = Box::new(far);
        match ForwardSession::open(api, order, secret).await {
            Ok(session) => {
                write_reply(&mut client, Ok(())).await;
                session.run(client).await;
            }
            Err(refusal) => write_reply(&mut client, Err(refusal)).await,
        }
    });
    Box::new(near)
}

/// Resolves a token with the policies that are valid at `site`. Returns `None` if the hub has no ACLs.
fn resolve_token(api: &ServerApi, secret: &str, site: &str) -> Result<Option<ResolvedToken>, Refusal> {
    // A server that cannot write to its disk applies no Raft entries, so its tokens may be outdated: it could accept
    // one that has been deleted. Refuse the request in that state.
    if api.consensus.leader_if_local_disk_is_faulty().is_some() {
        return Err(Refusal::Unavailable);
    }
    api.access.resolve_token_for_datacenter(&api.store, secret, site).map_err(|_| Refusal::UnknownToken)
}

/// Checks that the token may open a forwarded connection. If the hub has no ACLs, the site decides: see
/// [`ForwardRequest::authorize`].
fn require_forward_permission(token: &Result<Option<ResolvedToken>, Refusal>) -> Result<(), Refusal> {
    match token {
        Ok(Some(token)) if !token.rights.allows(Access::Write, Resource::Forward) => Err(Refusal::WeakToken),
        Ok(_) => Ok(()),
        Err(refusal) => Err(*refusal),
    }
}

async fn add_to_history(api: Arc<ServerApi>, site: String, request: ForwardRequest) {
    let change = Change::for_site(EventKind::PortForwarded, None, &site, &request.target.to_string());
    let origin = ChangeOrigin { accessor: Some(request.accessor), now_ms: api.env.clock.wall_ms() };
    let event = |state: &State| -> Result<Vec<DocumentOp>, ApiError> {
        Ok(history::append_history_ops(state, Vec::new(), vec![change.clone()], &origin))
    };
    if let Err(error) = update_documents_with_retry(&api, event).await {
        tracing::warn!(%error, "could not add a forwarded connection to the fleet's history");
    }
}
