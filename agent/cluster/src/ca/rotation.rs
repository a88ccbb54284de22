//! Replaces the built-in CA, and revokes nodes. The rules are in [`agent_core::ca::rotation`] and
//! [`agent_core::ca::node_keys`].

use std::time::Duration;

use agent_core::acl::node_token;
use agent_core::ca::enrollment::revoke_node_op;
use agent_core::ca::node_keys::{ServerRemovalError, check_quorum_after_removal, expel_node_ops};
use agent_core::ca::revocation::request_key_rotation_op;
use agent_core::ca::rotation::{self, CaDependents, FormerCa, RotationError, check_can_rotate};
use agent_core::leader::reconcile::GossipPresence;
use agent_core::state::State;
use agent_core::state::document::OPS_MAX;
use agent_core::state::tables::{DocumentOp, UnixMs};
use agent_http::message::ApiError;
use agent_raft::{Change, ChangeError};
use agent_tls::AgentTls;
use agent_tls::issue::IssuanceError;
use hyper::StatusCode;

use super::creation::generate_ca;
use crate::gossip::{GossipHandle, roster};
use crate::{Server, ServerError};

/// Why a rotation or a revocation failed.
#[derive(Debug, thiserror::Error)]
pub enum CaOperationError {
    /// The servers use certificate files instead of the built-in CA.
    #[error("this datacenter uses certificate files, so lictor cannot replace its CA: install a new CA in ca_file")]
    CertificateFiles,
    /// The CA cannot be replaced or removed at present, for example because nodes still need it.
    #[error(transparent)]
    Rotation(#[from] RotationError),
    /// The server to be revoked is needed for the quorum.
    #[error("cannot revoke server {0}, because {1}")]
    Quorum(String, ServerRemovalError),
    /// Withdrawing the CA now would leave the servers unable to connect to each other. After a withdrawal, the CA's
    /// certificates work only for nodes that have recorded their public keys in the replicated state. Too few servers
    /// are alive and have done so.
    #[error(
        "cannot withdraw the CA, because too few servers are alive and have recorded their keys: start the servers"
    )]
    TooFewServers,
    /// A server was asked to revoke itself. The server that handles a revocation generates the new CA key, and a
    /// revoked server must not know that key.
    #[error("server {0} cannot revoke itself: send the request to another server with -http-addr")]
    OwnName(String),
    /// The server could not be removed from Raft.
    #[error("could not remove the server from Raft: {0}; repeat the command")]
    Membership(#[from] ChangeError),
    /// The new CA could not be generated.
    #[error(transparent)]
    Issue(#[from] IssuanceError),
    /// The state could not be read or written.
    #[error(transparent)]
    Server(#[from] ServerError),
}

impl From<CaOperationError> for ApiError {
    fn from(error: CaOperationError) -> ApiError {
        match error {
            CaOperationError::Server(error) => error.into(),
            CaOperationError::Rotation(RotationError::Unknown(_)) => ApiError::not_found(error.to_string()),
            CaOperationError::Membership(_) | CaOperationError::Issue(_) => ApiError::internal(error.to_string()),
            _ => ApiError::new(StatusCode::CONFLICT, error.to_string()),
        }
    }
}

/// The server components that rotate the CA and revoke nodes. The caller must first authorize the request and wait for
/// a read barrier.
pub struct CaOperations<'a> {
    /// This server's access to the replicated state.
    pub server: Server<'a>,
    /// The server's TLS configuration.
    pub tls: &'a AgentTls,
    /// The gossip pool, which shows the live servers.
    pub gossip: &'a GossipHandle,
    /// The server's node name.
    pub node_name: &'a str,
    /// Whether this is a secondary datacenter, in which the shared DNS token is a replica.
    pub is_secondary: bool,
}

impl CaOperations<'_> {
    /// Whether a node has, or had, a copy of the CA's key. Every server has a copy.
    ///
    /// To tell whether the node is a server, this method reads the node's record in the replicated state. Only if there
    /// is no record does it check Raft membership, which is less trustworthy. Servers are added to Raft based on
    /// gossip, and any holder of the gossip key can claim to be a server there.
    pub fn has_ca_key(&self, node: &str) -> bool {
        let is_member = || self.server.consensus.servers().iter().any(|server| server.node.eq_ignore_ascii_case(node));
        self.server.read(|state| state.is_recorded_as_server(node)).unwrap_or_else(is_member)
    }

    /// Replaces the CA. The former CAs stay trusted for the `grace` period. If `grace` is `None`, they are withdrawn at
    /// once.
    ///
    /// # Errors
    /// See [`CaOperationError`].
    pub async fn rotate(&self, grace: Option<Duration>) -> Result<(), CaOperationError> {
        self.check_rotation_allowed()?;
        if grace.is_none() {
            self.check_quorum_without("").map_err(|_| CaOperationError::TooFewServers)?;
        }
        let Some(grace) = grace else { return self.replace_ca_and_node_tokens().await };
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        self.replace_ca(self.server.env.clock.wall_ms().saturating_add(grace_ms)).await
    }

    /// Revokes a client agent. The same write replaces the secret of the shared DNS token, and requests a new gossip key.
    ///
    /// # Errors
    /// The revocation could not be written.
    pub async fn revoke_client(&self, node: &str) -> Result<(), CaOperationError> {
        // Expel the node only if the datacenter uses invitations, because an expelled node can rejoin only with an
        // invitation.
        let uses_invitations = !self.tls.uses_certificate_files() && self.server.read(State::agent_ca).is_some();
        self.write_with_retries(|state| {
            let revocation =
                if uses_invitations { expel_node_ops(state, node, false) } else { vec![revoke_node_op(node)] };
            let mut ops = [revocation, node_token::delete_node_tokens_ops(state, node)].concat();
            ops.extend(self.replace_dns_secret_op(state));
            ops.push(request_key_rotation_op(state));
            Ok(ops)
        })
        .await
    }

    /// Removes a server from Raft, and revokes it. The server knows the private keys of the existing CAs, so this also
    /// replaces the CA and stops trusting the old ones.
    ///
    /// # Errors
    /// See [`CaOperationError`]. An interrupted revocation can be repeated.
    pub async fn revoke_server(&self, node: &str) -> Result<(), CaOperationError> {
        self.check_rotation_allowed()?;
        self.check_quorum_without(node).map_err(|cause| CaOperationError::Quorum(node.to_owned(), cause))?;
        if node.eq_ignore_ascii_case(self.node_name) {
            return Err(CaOperationError::OwnName(node.to_owned()));
        }
        // Remove the server before revoking it, because the removal may need the server's vote. Remove it again
        // afterwards, because Autopilot may have added it back. The server must be gone before the new CA key is
        // written to the log.
        self.remove_from_raft(node).await?;
        self.write_with_retries(|state| Ok(expel_node_ops(state, node, true))).await?;
        self.remove_from_raft(node).await?;
        self.replace_ca_and_node_tokens().await?;
        // Request the gossip key last, because a certificate from the former CA could fetch it.
        self.write_with_retries(|state| {
            Ok([expel_node_ops(state, node, false), vec![request_key_rotation_op(state)]].concat())
        })
        .await
    }

    /// Replaces the secret of the shared DNS token, if this datacenter owns one.
    ///
    /// # Errors
    /// The token could not be written.
    pub async fn replace_dns_secret(&self) -> Result<(), CaOperationError> {
        while let Some(op) = self.server.read(|state| self.replace_dns_secret_op(state)) {
            if self.server.write_documents(vec![op]).await? {
                break;
            }
        }
        Ok(())
    }

    fn replace_dns_secret_op(&self, state: &State) -> Option<DocumentOp> {
        node_token::replace_dns_secret_op(state, || self.server.env.uuid()).filter(|_| !self.is_secondary)
    }

    /// Deletes a former CA. `dependents` finds what still needs it.
    ///
    /// # Errors
    /// See [`CaOperationError`].
    pub async fn remove_former_ca(
        &self,
        fingerprint: &str,
        dependents: &(dyn Fn(&State, &FormerCa) -> CaDependents + Sync),
    ) -> Result<(), CaOperationError> {
        let remove =
            |state: &State| rotation::remove_former_ca(state, fingerprint, &|former| dependents(state, former));
        self.server.read(remove)?;
        self.write_with_retries(remove).await
    }

    fn check_rotation_allowed(&self) -> Result<(), CaOperationError> {
        if self.tls.uses_certificate_files() {
            return Err(CaOperationError::CertificateFiles);
        }
        Ok(self.server.read(check_can_rotate)?)
    }

    fn check_quorum_without(&self, node: &str) -> Result<(), ServerRemovalError> {
        let known = roster::servers_in_datacenter(&self.gossip.roster(), self.server.datacenter);
        let works = |voter: &agent_raft::Server| {
            known.iter().any(|found| found.server.id == voter.id && found.server.presence == GossipPresence::Alive)
                && self.server.read(|state| state.is_recorded_as_server(&voter.node)) == Some(true)
        };
        let servers = self.server.consensus.servers();
        let remaining = servers.iter().filter(|server| server.voter && !server.node.eq_ignore_ascii_case(node));
        check_quorum_after_removal(&remaining.map(works).collect::<Vec<_>>())
    }

    async fn remove_from_raft(&self, node: &str) -> Result<(), ChangeError> {
        for server in self.server.consensus.servers_as_recorded_in_log() {
            if server.node.eq_ignore_ascii_case(node) {
                self.server.consensus.change_membership(&Change::Remove(server.id)).await?;
            }
        }
        Ok(())
    }

    async fn replace_ca(&self, trusted_until_ms: UnixMs) -> Result<(), CaOperationError> {
        let next = generate_ca(self.server.env, self.server.datacenter)?;
        let now_ms = self.server.env.clock.wall_ms();
        self.write_with_retries(|state| rotation::rotate(state, next.clone(), now_ms, trusted_until_ms)).await?;
        tracing::info!(fingerprint = next.fingerprint(), "replaced the built-in CA");
        Ok(())
    }

    /// Replaces the CAs, the node tokens and the DNS token. Called when a copy of the replicated state may be in the wrong hands, for
    /// example after a server is revoked. Such a copy reveals the CA keys and the tokens.
    ///
    /// The other secrets in the state are left unchanged, because replacing them requires an operator.
    async fn replace_ca_and_node_tokens(&self) -> Result<(), CaOperationError> {
        self.replace_ca(0).await?;
        for ops in self.server.read(node_token::delete_all_node_tokens_ops).chunks(OPS_MAX) {
            self.server.update_documents(ops.to_vec()).await?;
        }
        self.replace_dns_secret().await
    }

    /// Writes the operations that `change` computes from the state. Calls `change` again and retries if a concurrent
    /// write conflicts.
    async fn write_with_retries(
        &self,
        change: impl Fn(&State) -> Result<Vec<DocumentOp>, RotationError>,
    ) -> Result<(), CaOperationError> {
        while !self.server.write_documents(self.server.read(&change)?).await? {}
        Ok(())
    }
}
