//! The catalog operations of anti-entropy: read a node, write commands, and detect a change of servers.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::acl::{AccessControl, PERMISSION_DENIED_MESSAGE, TokenPurpose, UnknownToken};
use agent_cluster::catalog::{Catalog, WriteReply, to_sync_result};
use agent_cluster::client::RemoteCatalog;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::leader::propose::propose_checked;
use agent_cluster::rpc::Pool;
use agent_core::acl::effect::{MissingPermission, WriteAuthorizer};
use agent_core::acl::enforcement::is_bootstrapped;
use agent_core::acl::{Access, Resource};
use agent_core::migration::IMPORT_PENDING_MESSAGE;
use agent_core::state::tables::{Collection, Index, fold_case};
use agent_core::state::{Command, Refusal, Reply, State};
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_node_rules::local::{Input, SyncId, SyncResult};
use agent_raft::consensus::{Consensus, ReadError, ReadMode, WriteError};
use agent_runtime::env::BoxFuture;
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::{Counter, Metrics};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;
use tracing::field::Empty;

/// How long a write waits for the leader to create the `acl.tokens.initial_management` token. In a new datacenter, the
/// first sync may run before that token exists.
const ACL_BOOTSTRAP_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of in-flight commands per batch. Large enough that many commands share one disk sync.
const IN_FLIGHT_WRITES_MAX: usize = 32;

/// The catalog of a server.
pub struct RaftCatalog {
    /// The Raft handle, for writes.
    pub consensus: Consensus,
    /// The feature levels of the datacenter's agents.
    pub levels: Arc<FeatureLevels>,
    /// The state store, for reads.
    pub store: Arc<Store>,
    /// Counters for reads and writes.
    pub metrics: Arc<Metrics>,
    /// The ACL resolver that authorizes requests.
    pub access: Arc<AccessControl>,
    /// This server's own node.
    pub node: String,
    /// The RPC connection pool. While this server cannot write to its disk, it sends its catalog requests to the leader
    /// through this pool, instead of using its own Raft state.
    pub pool: Pool,
}

impl RaftCatalog {
    fn leader_catalog_if_disk_is_faulty(&self) -> Option<RemoteCatalog<'_>> {
        Some(RemoteCatalog { pool: &self.pool, address: self.consensus.leader_if_local_disk_is_faulty()?.address })
    }

    /// Writes on behalf of an agent. `own_node` is the node that the agent has authenticated as, if any. Replies
    /// `Bool(false)` if one of the command's records has changed after `seen_index`.
    ///
    /// # Errors
    /// [`WriteError`].
    pub async fn write_on_behalf_of_agent(
        &self,
        command: &Command,
        seen_index: Index,
        token: &str,
        own_node: Option<&str>,
    ) -> WriteReply {
        match self.authorize_and_write(command, Some(seen_index), token, own_node).await {
            Ok(reply) => reply,
            Err(denial) => Ok(Reply::Refused(Refusal::Other(denial))),
        }
    }

    /// The outer error is the reason for an ACL denial.
    async fn authorize_and_write(
        &self,
        command: &Command,
        seen_index: Option<Index>,
        token: &str,
        own_node: Option<&str>,
    ) -> Result<WriteReply, String> {
        // Catch up with the leader first, because a lagging follower may not know about a new token or the current
        // version of a record.
        if self.consensus.barrier(ReadMode::Lease).await.is_err() {
            return Ok(Err(WriteError::NoLeader));
        }
        if self.store.is_import_pending() {
            return Ok(Err(WriteError::Rejected(IMPORT_PENDING_MESSAGE.to_owned())));
        }
        let mut found =
            if self.access.settings.enabled { self.access.resolve(&self.store, token).await } else { Ok(None) };
        if found.is_err() && !token.is_empty() && token == self.access.settings.first_secret.0 {
            Box::pin(self.wait_for_bootstrap()).await;
            found = self.access.resolve(&self.store, token).await;
        }
        let resolved = found.map_err(|UnknownToken| UnknownToken.to_string())?;
        let check = |state: &State, modify_index| -> Result<(), Option<MissingPermission>> {
            if let Some(resolved) = &resolved {
                WriteAuthorizer { rights: &resolved.rights, own_node }
                    .authorize_command(state, command)
                    .map_err(Some)?;
            }
            if seen_index.is_some_and(|seen| seen < modify_index) { Err(None) } else { Ok(()) }
        };
        Ok(match propose_checked(&self.consensus, &self.levels, &self.metrics, &self.store, command, check).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(Some(missing))) => return Err(missing.to_string()),
            Ok(Err(None)) | Err(ServerError::Conflict) => Ok(Reply::Bool(false)),
            Err(ServerError::Refused(refusal)) => Ok(Reply::Refused(refusal)),
            Err(ServerError::Read(_)) => Err(WriteError::NoLeader),
            Err(ServerError::Write(error)) => Err(error),
        })
    }

    /// Waits until ACLs are bootstrapped or a timeout expires. In a new datacenter, the first sync can run before the
    /// `acl.tokens.initial_management` token is created. Without this wait, that sync's write would be rejected and not
    /// retried until the next full sync.
    async fn wait_for_bootstrap(&self) {
        let mut changed = self.store.watch(&[Topic::documents(Collection::AclToken)]);
        let deadline = Instant::now() + ACL_BOOTSTRAP_WAIT_TIMEOUT;
        while !self.store.read(is_bootstrapped) && timeout_at(deadline, &mut changed).await.is_ok() {}
    }

    /// Reads a node's records like [`Catalog::read`], filtered by the calling agent's permissions.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_node_filtered_by_acls(
        &self,
        name: &str,
        past: Index,
        token: &str,
        own_node: Option<&str>,
    ) -> Result<(Index, CatalogNodeRecords), ReadError> {
        let (index, mut remote) = self.read(name, past).await?;
        let owns = own_node.is_some_and(|own| own.eq_ignore_ascii_case(name));
        let rights = self.access.resolve(&self.store, token).await;
        if !owns && rights != Ok(None) {
            let sees = |resource: Resource<'_>| {
                let resolved = rights.as_ref().ok().and_then(Option::as_ref);
                resolved.is_some_and(|resolved| resolved.rights.allows(Access::Read, resource))
            };
            let sees_node = sees(Resource::Node(name));
            remote.node = remote.node.filter(|_| sees_node);
            remote.services.retain(|_, service| sees_node && sees(Resource::Service(&service.name)));
            remote.checks.retain(|_, check| match check.service_name.as_str() {
                "" => sees_node,
                service => sees_node && sees(Resource::Service(service)),
            });
        }
        Ok((index, remote))
    }
}

impl Catalog for RaftCatalog {
    fn write<'a>(&'a self, command: Command, token: &'a str) -> BoxFuture<'a, SyncResult> {
        Box::pin(async move {
            if let Some(leader) = self.leader_catalog_if_disk_is_faulty() {
                return Box::pin(leader.write(&command, token)).await;
            }
            self.authorize_and_write(&command, None, token, Some(&self.node))
                .await
                .map_or_else(SyncResult::Blocked, to_sync_result)
        })
    }

    fn tokens(&self, command: &Command, given: &str) -> Vec<String> {
        self.access.candidate_tokens_for_command(command, given)
    }

    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>> {
        Box::pin(async move {
            self.metrics.increment(Counter::Rpc);
            let leadership = self.consensus.leadership();
            if let Some(leader) = self.leader_catalog_if_disk_is_faulty() {
                let token = self.access.token(TokenPurpose::Agent);
                return tokio::select! {
                    biased;
                    records = Box::pin(leader.read(name, past, &token)) => records,
                    _ = self.consensus.wait_for_leadership_change(&leadership) => Err(ReadError::NoLeader),
                };
            }
            loop {
                let changed = self.store.watch(&[Topic::Node(fold_case(name))]);
                self.consensus.barrier(ReadMode::Lease).await?;
                if self.store.is_import_pending() {
                    return Err(ReadError::NoLeader);
                }
                let state = self.store.snapshot();
                let index = state.node(name).index.max(1);
                if index > past || state.index < past {
                    return Ok((index, CatalogNodeRecords::of(&state, name)));
                }
                drop(state);
                tokio::select! {
                    biased;
                    () = changed => {}
                    () = self.consensus.wait_for_leader_loss() => {}
                }
            }
        })
    }

    fn members(&self) -> usize {
        self.store.read(|state| state.nodes.len())
    }

    fn wait_for_new_server<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut leadership = self.consensus.leadership();
            // `seen` is the Raft term of the last known leader. A term has at most one leader, so a different term
            // counts as a new leader. No leader has term zero, so if `seen` is zero, any leader counts as new.
            while leadership.leader.is_none() || leadership.term == *seen {
                leadership = self.consensus.wait_for_leadership_change(&leadership).await;
            }
            self.store.wait_for_import().await;
            *seen = leadership.term;
        })
    }
}

/// Writes the commands of one sync to the catalog, and reports the result of each. The first command, which may
/// register the node, must be applied before the others. The others are written concurrently.
pub(super) async fn write_sync_batch(
    catalog: Arc<dyn Catalog>,
    id: SyncId,
    writes: Vec<(Command, String)>,
    reports: mpsc::Sender<Input>,
) {
    let mut results = vec![SyncResult::Failed("the catalog update was not completed".to_owned()); writes.len()];
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_WRITES_MAX));
    let mut running = JoinSet::new();
    for (place, (command, token)) in writes.into_iter().enumerate() {
        if place == 0 {
            results[0] = write_with_first_authorized_token(&*catalog, command, &token).await;
            continue;
        }
        let catalog = catalog.clone();
        let permits = permits.clone();
        running.spawn_boxed(async move {
            let _permit = permits.acquire_owned().await;
            (place, write_with_first_authorized_token(&*catalog, command, &token).await)
        });
    }
    while let Some(written) = running.join_next().await {
        if let Ok((place, result)) = written {
            results[place] = result;
        }
    }
    // Ignore a send error, because the event loop may have stopped.
    let _ = reports.send(Input::SyncDone { id, results }).await;
}

/// Writes a command with the first token that is authorized for it.
async fn write_with_first_authorized_token(catalog: &dyn Catalog, command: Command, given: &str) -> SyncResult {
    let mut result = SyncResult::Blocked(PERMISSION_DENIED_MESSAGE.to_owned());
    for token in catalog.tokens(&command, given) {
        result = write_with_token(catalog, command.clone(), &token).await;
        if !matches!(result, SyncResult::Blocked(_)) {
            break;
        }
    }
    result
}

async fn write_with_token(catalog: &dyn Catalog, command: Command, token: &str) -> SyncResult {
    let span = tracing::debug_span!(target: agent_core::trace_target!(), "sync", trace_id = Empty, check = format_check_ids(&command));
    catalog.write(command, token).instrument(span).await
}

/// The IDs of the checks in a registration, for logging.
fn format_check_ids(command: &Command) -> Option<String> {
    let Command::Register(register) = command else { return None };
    let ids: Vec<&str> = register.checks.iter().map(|check| &*check.id).collect();
    (!ids.is_empty()).then(|| ids.join(","))
}

/// Notifies the event loop when the servers change, since a new server may lack this agent's writes.
pub(super) async fn report_server_changes(catalog: Arc<dyn Catalog>, reports: mpsc::Sender<Input>) {
    let mut seen = 0;
    loop {
        catalog.wait_for_new_server(&mut seen).await;
        for input in [Input::ClusterSize(catalog.members()), Input::ServersChanged] {
            if reports.send(input).await.is_err() {
                return;
            }
        }
    }
}
