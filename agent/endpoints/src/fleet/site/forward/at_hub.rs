//! The hub's end of a forwarded connection. The hub authorizes the token, and keeps checking it while the connection is
//! open.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::rpc::tunnel::PortForwardRequest;
use agent_cluster::wan::fleet::forward::{ForwardSlot, write_reply};
use agent_core::acl::resolve::permission_change_topics;
use agent_core::acl::{Access, ResolvedToken, Resource};
use agent_core::fleet::forward::{ForwardRequest, Refusal};
use agent_core::fleet::history::{self, Change, EventKind, Origin};
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_http::message::ApiError;
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use tokio::time::timeout;

use crate::ServerApi;
use crate::audit::forward::{ForwardRecord, ForwardSide};
use crate::fleet::site::update;

/// The size of the buffer between a client agent's tunnel and its session.
const BUFFER_BYTES: usize = 16 << 10;

/// The interval at which the token is checked even if it has not changed, so that its expiry is detected.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A connection that has reached its target.
pub(super) struct Session {
    api: Arc<ServerApi>,
    site: String,
    secret: String,
    request: ForwardRequest,
    record: ForwardRecord,
    remote: Box<dyn Stream>,
    slot: ForwardSlot,
}

impl Session {
    /// Authorizes and opens a connection, and records the result.
    pub(super) async fn open(
        api: Arc<ServerApi>,
        order: PortForwardRequest,
        secret: String,
    ) -> Result<Session, Refusal> {
        let PortForwardRequest { site, target, time_limit, client } = order;
        let mut token = resolve_token(&api, &secret, &site);
        // If authorization fails, catch up and retry, because the token or its policy may be newer than this server's
        // state.
        if authorize(&token).is_err() && api.server().barrier().await.is_ok() {
            token = resolve_token(&api, &secret, &site);
        }
        let accessor = token.iter().flatten().map(|token| token.accessor.as_str()).collect();
        let request = ForwardRequest { accessor, target, requested_time_limit: time_limit };
        let record = ForwardRecord::new(&api, ForwardSide::AtHub { site: &site, client }, &request);
        let opened = match authorize(&token) {
            Ok(()) => api.fleet.open_forward(&site, &request).await,
            Err(refusal) => Err(refusal),
        };
        let (remote, slot) = opened.inspect_err(|refusal| record.refuse(*refusal))?;
        // Write the history in the background, so that an operator who connects to repair a site need not wait for a
        // quorum at the hub.
        spawn(add_to_history(Arc::clone(&api), site.clone(), request.clone()));
        Ok(Session { api, site, secret, request, record, remote, slot })
    }

    /// Connects `client` to the target until the connection ends. Removing the site also ends this connection, because
    /// the removal closes the site connection.
    pub(super) async fn run(self, client: Box<dyn Stream>) {
        let Session { api, site, secret, request, record, remote, slot } = self;
        let revoked = async {
            let mut changed = api.store.watch(&permission_change_topics(Some(&request.accessor)));
            while authorize(&resolve_token(&api, &secret, &site)).is_ok() {
                // Ignore the result, because the token is checked again after both a change and a timeout.
                let _ = timeout(RECHECK_INTERVAL, &mut changed).await;
            }
        };
        record.relay(slot, remote, client, revoked).await;
    }
}

/// Serves a client agent's request. The returned stream starts with the reply.
pub(crate) fn serve_client_agent(api: Arc<ServerApi>, order: PortForwardRequest, secret: String) -> Box<dyn Stream> {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    spawn(async move {
        let mut client: Box<dyn Stream> = Box::new(far);
        match Session::open(api, order, secret).await {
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
    // Refuse the request while this server cannot write to its disk, because the server would not learn that a token
    // was deleted.
    if api.consensus.leader_during_disk_fault().is_some() {
        return Err(Refusal::Unavailable);
    }
    api.access.token_in_datacenter(&api.store, secret, site).map_err(|_| Refusal::UnknownToken)
}

/// Checks that the token may open a forwarded connection. If the hub has no ACLs, the site decides: see
/// [`ForwardRequest::authorize`].
fn authorize(token: &Result<Option<ResolvedToken>, Refusal>) -> Result<(), Refusal> {
    match token {
        Ok(Some(token)) if !token.rights.allows(Access::Write, Resource::Forward) => Err(Refusal::WeakToken),
        Ok(_) => Ok(()),
        Err(refusal) => Err(*refusal),
    }
}

async fn add_to_history(api: Arc<ServerApi>, site: String, request: ForwardRequest) {
    let change = Change::of_site(EventKind::PortForwarded, None, &site, &request.target.to_string());
    let origin = Origin { accessor: Some(request.accessor), now_ms: api.env.clock.wall_ms() };
    let event = |state: &State| -> Result<Vec<DocumentOp>, ApiError> {
        Ok(history::append(state, Vec::new(), vec![change.clone()], &origin))
    };
    if let Err(error) = update(&api, event).await {
        tracing::warn!(%error, "could not add a forwarded connection to the fleet's history");
    }
}
