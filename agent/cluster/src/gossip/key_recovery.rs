//! Fetches the gossip keys from a server, if this agent was away during a rotation and can no longer gossip.
//!
//! A client agent gets them with a certificate renewal, which works even if its certificate has expired. An
//! `auto_encrypt` client presents its token and its old key instead. A server asks another over RPC. All need a leader,
//! so that a revoked agent gets nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::backoff::{Backoff, with_jitter};
use agent_core::leader::reconcile::GossipPresence;
use agent_core::split_mix::shuffle;
use agent_gossip::{Input, Key};
use agent_raft::Consensus;
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use tokio::time::sleep;

use super::files::GossipFiles;
use super::key_transfer::{KeyRequest, KeyResponse, KeyTransfer};
use super::{GossipHandle, PoolSettings, decode_key, encode_key, known_members, resolve, roster};
use crate::acl::{AccessControl, TokenPurpose};
use crate::ca::joining::{Enrollee, renew_certificate, request_keys_with_token};

/// The first delay leaves time for an ordinary join.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(8), Duration::from_secs(120));

/// How many hosts of the last run are tried in one attempt. Most of them may be client agents.
const GUESSES_MAX: usize = 8;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies of the recovery.
pub struct KeyRecovery<'a> {
    /// The clock, network and random source.
    pub env: &'a Env,
    /// The gossip pool, and the connections to the servers.
    pub transfer: KeyTransfer<'a>,
    /// The join addresses and the files.
    pub settings: PoolSettings,
    /// This agent, as it describes itself in a certificate request.
    pub applicant: Enrollee,
    /// The source of the agent token.
    pub access: &'a AccessControl,
    /// The Raft node, if this agent is a server.
    pub consensus: Option<&'a Consensus>,
    /// The RPC addresses in the configured invitation.
    pub invited_by: Vec<SocketAddr>,
    /// The RPC port to try at a host that is known only by its gossip address.
    pub server_port: u16,
}

/// Whether a server sees a quorum of the Raft voters in gossip. Its keyring is then the datacenter's.
pub fn gossips_with_quorum(gossip: &GossipHandle, consensus: &Consensus, datacenter: &str) -> bool {
    let known = roster::servers_in_datacenter(&gossip.roster(), datacenter);
    let mut voters = consensus.servers();
    voters.retain(|server| server.voter);
    let is_alive =
        |id: &str| known.iter().any(|found| found.server.id == id && found.server.presence == GossipPresence::Alive);
    2 * voters.iter().filter(|voter| is_alive(&voter.id)).count() > voters.len()
}

impl KeyRecovery<'_> {
    /// Runs until the future is dropped. Returns at once if gossip is not encrypted.
    ///
    /// A revoked server keeps the old key, so a client agent with that key can still see a live server. The client
    /// therefore calls `has_leader` after each change of its live servers.
    pub async fn run<F: Future<Output = bool>>(self, has_leader: impl Fn() -> F) {
        let gossip = self.transfer.gossip;
        let mut backoff = BACKOFF;
        let mut servers_with_leader = BTreeMap::new();
        while !self.own_keys().await.is_empty() {
            let version = gossip.roster().version;
            let is_confirmed = self.consensus.is_some() || self.transfer.servers() == servers_with_leader;
            if is_confirmed && !self.is_cut_off() {
                backoff.reset();
                gossip.wait_for_roster_change(version).await;
                continue;
            }
            sleep(with_jitter(backoff.next_delay(), self.env.random.u64())).await;
            let servers = self.transfer.servers();
            let can_ask = self.transfer.has_certificate() || self.transfer.pool.tls().settings().asks_for_certificate;
            if !self.is_cut_off() && (self.consensus.is_some() || !can_ask || Box::pin(has_leader()).await) {
                servers_with_leader = servers;
            } else if can_ask {
                Box::pin(self.ask_servers()).await;
            }
        }
    }

    fn is_cut_off(&self) -> bool {
        let KeyTransfer { gossip, datacenter, .. } = self.transfer;
        match self.consensus {
            Some(consensus) => !gossips_with_quorum(gossip, consensus, datacenter),
            None => roster::servers_in_datacenter(&gossip.roster(), datacenter)
                .iter()
                .all(|found| found.server.presence != GossipPresence::Alive),
        }
    }

    async fn own_keys(&self) -> Vec<Key> {
        self.transfer.gossip.inspect(|machine| machine.keys().keys().cloned().collect()).await.unwrap_or_default()
    }

    async fn ask_servers(&self) {
        let gossip = self.transfer.gossip;
        let members = self.former_members().await;
        let known = roster::servers_in_datacenter(&gossip.roster(), self.transfer.datacenter);
        let in_raft = self.consensus.map(Consensus::servers).unwrap_or_default();
        let servers = known.iter().map(|found| found.server.address).chain(in_raft.iter().map(|server| server.address));
        let guesses = members.iter().map(|member| SocketAddr::new(member.ip(), self.server_port));
        let (servers, mut tried): (Vec<_>, _) =
            (servers.chain(self.invited_by.clone()).chain(guesses).collect(), BTreeSet::new());
        for server in servers.into_iter().filter(|server| tried.insert(*server)) {
            // The next server may have newer keys, if this one has been away too.
            let Some(keys) = self.fetch_keys(server).await else { continue };
            if self.needs_keys(&keys).await && gossip.send_input(Input::ReplaceKeys(keys)).await.is_ok() {
                tracing::warn!(%server, "this agent has missed a rotation of the gossip key: using the server's keys");
                let hosts = members.iter().map(SocketAddr::to_string).chain([server.ip().to_string()]);
                // If this fails, `retry_join` or a member finds the way.
                let _ = gossip.join(&Vec::from_iter(hosts)).await;
                return;
            }
        }
    }

    /// The gossip addresses of `retry_join`, and of some members of the last run.
    async fn former_members(&self) -> Vec<SocketAddr> {
        let data_dir = self.settings.data_dir.clone();
        let mut members =
            spawn_blocking(move || data_dir.map(|dir| known_members(&dir))).await.ok().flatten().unwrap_or_default();
        shuffle(&mut members, self.env.random.u64());
        members.truncate(GUESSES_MAX);
        let configured = resolve(&*self.env.network, &self.settings.retry_join.addresses, self.transfer.gossip.port());
        [configured.await.0, members].concat()
    }

    async fn fetch_keys(&self, server: SocketAddr) -> Option<Vec<Key>> {
        if self.consensus.is_some() {
            let response = self.transfer.call(server, &KeyRequest::Keyring, CALL_TIMEOUT).await;
            return if let Ok(KeyResponse::Keyring(keys)) = response { Some(keys) } else { None };
        }
        let keys = match self.keys_from_renewal(server).await {
            Some(keys) => keys,
            None => self.keys_from_auto_encrypt(server).await?,
        };
        keys.iter().map(|key| decode_key(key).ok()).collect()
    }

    async fn keys_from_renewal(&self, server: SocketAddr) -> Option<Vec<String>> {
        let held = self.transfer.pool.tls().issued_certificate()?;
        let renewed = renew_certificate(self.env, &self.applicant, [server], &held).await;
        let renewed = renewed.inspect_err(|error| tracing::debug!(%error, "could not fetch the gossip keys")).ok()?;
        Some(renewed.gossip_keys).filter(|keys| !keys.is_empty())
    }

    async fn keys_from_auto_encrypt(&self, server: SocketAddr) -> Option<Vec<String>> {
        let tls = self.transfer.pool.tls();
        if !tls.settings().asks_for_certificate {
            return None;
        }
        let token = self.access.configured_token(TokenPurpose::Agent)?;
        let former_key = encode_key(self.own_keys().await.first()?);
        let issued = request_keys_with_token(self.env, &self.applicant, server, tls, token, former_key).await;
        Some(issued.inspect_err(|error| tracing::debug!(%error, "could not fetch the gossip keys")).ok()?.gossip_keys)
    }

    /// Whether this agent cannot gossip with a server that has `keys`. It never returns to a key that an operator has
    /// removed, which may have leaked.
    async fn needs_keys(&self, keys: &[Key]) -> bool {
        let own = self.own_keys().await;
        let Some((primary, own_primary)) = keys.first().cloned().zip(own.first()) else { return false };
        if own.contains(&primary) && keys.contains(own_primary) {
            return false;
        }
        let files = self.settings.data_dir.as_deref().map(GossipFiles::in_data_dir);
        spawn_blocking(move || files.is_none_or(|files| !files.was_removed(&primary))).await.unwrap_or(false)
    }
}
