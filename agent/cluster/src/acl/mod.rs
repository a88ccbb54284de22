//! Resolves the token of a request to its permissions.
//!
//! A server resolves tokens from its own state. A client agent queries a server, and a secondary datacenter without
//! token replication queries the primary: see `remote`. Local and remote results have separate caches, and each cache
//! is bounded in bytes.

mod cache;
mod delegation;
mod node_tokens;
mod remote;
mod server_admission;
mod tokens;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_core::acl::node_token::NodeTokenPurpose;
use agent_core::acl::resolve::{TokenResolutionContext, acl_state_index, resolve};
use agent_core::acl::rules::{Grant, ResourceKind, Rule};
use agent_core::acl::token_cache::TokenCache;
use agent_core::acl::{DefaultPolicy as ByDefault, ResolvedToken};
use agent_core::digest::Digest;
use agent_core::state::Command;
use agent_core::state::command::Register;
use agent_core::store::Store;
use agent_node_rules::local::SyncToken;
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use cache::ResolvedTokens;
use node_tokens::NodeTokenState;

pub use agent_core::acl::token_cache::{DownPolicy, TokenLookupOutcome};
pub use agent_http::message::authorize::{PERMISSION_DENIED_MESSAGE, TokenPermissions, UnknownToken};
pub use agent_node_rules::secret::Secret;

pub use delegation::{is_delegated_token, is_site_request_token};
pub use node_tokens::NodeTokenRequestParams;
pub use remote::PrimaryDatacenterClient;
pub use server_admission::ServerAdmission;
pub use tokens::{AgentTokens, TokenOverrides, TokenPurpose};

/// The ACL settings of an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessSettings {
    /// Whether ACLs are enabled (`acl.enabled`).
    pub enabled: bool,
    /// The policy that applies when no rule matches (`acl.default_policy`).
    pub default: ByDefault,
    /// The policy that applies when a token cannot be resolved remotely.
    pub down_policy: DownPolicy,
    /// How long a client agent caches a token's permissions (`acl.token_ttl`).
    pub token_ttl: Duration,
    /// Whether listing keys requires its own permission (`acl.enable_key_list_policy`).
    pub key_list_policy: bool,
    /// Whether agent tokens set through the API persist across restarts (`acl.enable_token_persistence`).
    pub keeps_tokens: bool,
    /// Whether this server creates the DNS token that all agents get (`acl.enable_dns_token`).
    pub creates_dns_token: bool,
    /// The datacenter whose tokens, policies and roles also apply here (`primary_datacenter`); empty for this one.
    pub primary: String,
    /// Whether tokens, policies and roles are replicated from the primary (`acl.enable_token_replication`).
    pub copies: bool,
    /// The data directory, which holds the persisted agent tokens and the ACL bootstrap reset file.
    pub data_dir: Option<PathBuf>,
    /// The secret of the bootstrap token created at startup (`acl.tokens.initial_management`); empty for none.
    pub first_secret: Secret,
    /// The agent's own tokens.
    pub tokens: AgentTokens,
}

impl Default for AccessSettings {
    fn default() -> Self {
        AccessSettings {
            enabled: false,
            default: ByDefault::Allow,
            down_policy: DownPolicy::ExtendCache,
            token_ttl: Duration::from_secs(30),
            key_list_policy: false,
            keeps_tokens: false,
            creates_dns_token: false,
            primary: String::new(),
            copies: false,
            data_dir: None,
            first_secret: Secret::default(),
            tokens: AgentTokens::default(),
        }
    }
}

impl AccessSettings {
    /// The directory for tokens set through the API, if token persistence is enabled.
    pub fn tokens_directory(&self) -> Option<PathBuf> {
        self.data_dir.clone().filter(|_| self.keeps_tokens)
    }

    /// The datacenter that tokens, policies and roles are replicated from, if any.
    pub fn replication_source_datacenter(&self) -> Option<&str> {
        Some(self.primary.as_str()).filter(|primary| self.enabled && self.copies && !primary.is_empty())
    }

    /// The name of the primary datacenter, if tokens that are not stored locally are resolved there.
    pub fn token_lookup_datacenter(&self) -> Option<&str> {
        Some(self.primary.as_str()).filter(|primary| self.enabled && !self.copies && !primary.is_empty())
    }

    /// Whether cached responses may be served when the request's token cannot be checked.
    pub fn may_serve_cached_responses(&self) -> bool {
        !self.enabled || self.down_policy != DownPolicy::Deny
    }

    /// The path of the reset file, which allows ACLs to be bootstrapped again.
    pub fn bootstrap_reset_file(&self) -> Option<PathBuf> {
        Some(self.data_dir.as_ref()?.join("acl-bootstrap-reset"))
    }
}

/// Resolves tokens for one agent.
pub struct AccessControl {
    /// The configured settings.
    pub settings: AccessSettings,
    env: Env,
    place: TokenResolutionContext,
    node: String,
    /// The agent tokens from the configuration.
    configured: ArcSwap<AgentTokens>,
    /// The agent tokens set through the API. These tokens are more recent than the configured tokens, so they take
    /// precedence.
    set: Arc<TokenOverrides>,
    /// The tokens that the servers have issued to this node.
    issued: NodeTokenState,
    /// Signals a change of the agent's own tokens.
    tokens_changed: watch::Sender<()>,
    kept: Mutex<ResolvedTokens>,
    remote: Mutex<TokenCache>,
    /// The temporary tokens of requests that came over site connections.
    delegations: Mutex<BTreeMap<String, Arc<ResolvedToken>>>,
    primary: OnceLock<Box<dyn PrimaryDatacenterClient>>,
}

impl AccessControl {
    /// The name of this agent's node.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Creates the token resolver for the agent named `node`. The `set` parameter holds the agent tokens that an
    /// operator has assigned through the API. `kept_bytes_max` is the size limit of each token cache.
    pub fn new(
        settings: AccessSettings,
        set: TokenOverrides,
        env: Env,
        (datacenter, node): (&str, &str),
        kept_bytes_max: usize,
    ) -> AccessControl {
        AccessControl {
            env,
            place: TokenResolutionContext { datacenter: datacenter.to_owned(), default: settings.default },
            node: node.to_owned(),
            configured: ArcSwap::from_pointee(settings.tokens.clone()),
            set: Arc::new(set),
            issued: NodeTokenState::default(),
            kept: Mutex::new(ResolvedTokens::new(kept_bytes_max)),
            tokens_changed: watch::Sender::new(()),
            remote: Mutex::new(TokenCache::new(settings.token_ttl, settings.down_policy, kept_bytes_max)),
            delegations: Mutex::default(),
            primary: OnceLock::new(),
            settings,
        }
    }

    /// Creates an `AccessControl` with ACLs disabled.
    pub fn with_acls_disabled(env: Env) -> Arc<AccessControl> {
        let settings = AccessSettings::default();
        Arc::new(AccessControl::new(settings, TokenOverrides::default(), env, ("", ""), 0))
    }

    /// Returns the secret of the token that the agent uses for the purpose `wanted`. An empty string means the
    /// anonymous token.
    ///
    /// For the agent's own work, the node token takes precedence over the default token, because the default token may
    /// lack some of the necessary permissions. For DNS, the default token takes precedence and decides what callers may
    /// see. `TokenPurpose::Default` never returns a node token.
    pub fn token(&self, wanted: TokenPurpose) -> String {
        let issued = |purpose: NodeTokenPurpose| self.issued.tokens.load().get(&purpose).map(str::to_owned);
        let token = match wanted {
            TokenPurpose::Agent => self
                .token_without_default_fallback(wanted)
                .or_else(|| issued(NodeTokenPurpose::Agent))
                .or_else(|| self.configured_token(wanted)),
            TokenPurpose::Dns => self.configured_token(wanted).or_else(|| issued(NodeTokenPurpose::Dns)),
            TokenPurpose::Default | TokenPurpose::Recovery | TokenPurpose::Replication | TokenPurpose::Registration => {
                self.configured_token(wanted)
            }
        };
        token.unwrap_or_default()
    }

    /// The token that the operator has set for a purpose, or else the default token. Never a node token.
    pub fn configured_token(&self, wanted: TokenPurpose) -> Option<String> {
        self.token_without_default_fallback(wanted)
            .or_else(|| self.token_without_default_fallback(TokenPurpose::Default))
    }

    /// The token that the operator has set for a purpose, without the fallback to the default token.
    pub fn token_without_default_fallback(&self, wanted: TokenPurpose) -> Option<String> {
        let configured = || self.configured.load().get(wanted).map(str::to_owned);
        self.set.get(wanted).or_else(configured).filter(|token| !token.is_empty())
    }

    /// Returns the tokens that anti-entropy tries for a command, in order. `given` is the [`SyncToken`] of the
    /// service or check.
    ///
    /// A deregistration tries the agent token first, because a service's token may be deleted before the service is
    /// deregistered.
    pub fn candidate_tokens_for_command(&self, command: &Command, given: &str) -> Vec<String> {
        let agent = self.token(TokenPurpose::Agent);
        let (own, fallback) = match SyncToken::parse(given) {
            SyncToken::Own(token) => (token.to_owned(), None),
            SyncToken::Default { fallback } => (self.token(TokenPurpose::Default), fallback),
        };
        let is_of_node = |register: &Register| {
            register.service.is_none() && register.checks.iter().all(|check| check.service_id.is_empty())
        };
        let mut tokens = match command {
            Command::Deregister { .. } => vec![agent, own],
            Command::Register(register) if !SyncToken::is_own(given) && is_of_node(register) => vec![agent, own],
            _ => vec![own],
        };
        tokens.extend(fallback.map(str::to_owned));
        tokens.dedup();
        tokens
    }

    /// Sets an agent token, which overrides the configured one.
    pub fn set_token(&self, wanted: TokenPurpose, token: &str) {
        self.set.set(wanted, token, &self.configured.load());
        self.notify_token_watchers();
    }

    /// Saves the tokens that were set through the API, if token persistence is enabled.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn save_tokens(&self) -> std::io::Result<()> {
        if self.settings.tokens_directory().is_none() {
            return Ok(());
        }
        let set = Arc::clone(&self.set);
        spawn_blocking(move || set.save()).await.map_err(|panic| std::io::Error::other(panic.to_string()))?
    }

    /// Applies the tokens of a reloaded configuration. A new token replaces the one that was set through the API.
    pub fn reload(&self, tokens: AgentTokens) {
        let tokens = Arc::new(tokens);
        self.configured.store(Arc::clone(&tokens));
        if self.set.follow_configuration(&tokens) {
            let set = Arc::clone(&self.set);
            // The task runs without being awaited, and logs its own failure.
            drop(spawn_blocking(move || set.save_or_log()));
        }
        self.notify_token_watchers();
    }

    fn notify_token_watchers(&self) {
        self.tokens_changed.send_replace(());
        // Also wake the task that requests node tokens. The agent needs a node token only for a purpose that has no
        // configured token, so the change may affect which node tokens it needs.
        self.issued.demand.send_modify(|_| {});
    }

    /// Subscribes to changes of any of the agent's own tokens.
    pub fn token_changes(&self) -> watch::Receiver<()> {
        self.tokens_changed.subscribe()
    }

    /// Returns a future that resolves when the agent's token for `wanted` changes from its current value.
    pub fn wait_for_token_change(&self, wanted: TokenPurpose) -> impl Future<Output = ()> {
        let mut changes = self.tokens_changed.subscribe();
        let before = self.token(wanted);
        async move { while changes.changed().await.is_ok() && self.token(wanted) == before {} }
    }

    /// The permissions of the agent recovery token, if `secret` is that token.
    pub fn resolve_recovery_token(&self, secret: &str) -> Option<Arc<ResolvedToken>> {
        // Compare digests, so that the time taken says nothing about the token.
        let is_it = self.settings.enabled
            && self
                .token_without_default_fallback(TokenPurpose::Recovery)
                .is_some_and(|token| Digest::of(token.as_bytes()) == Digest::of(secret.as_bytes()));
        is_it.then(|| {
            let rules = vec![
                Rule::exact(ResourceKind::Agent, &self.node, Grant::Write),
                Rule::for_all_names(ResourceKind::Node, Grant::Read),
            ];
            Arc::new(ResolvedToken::new(rules, ByDefault::Deny, "agent-recovery"))
        })
    }

    fn resolved_tokens(&self) -> MutexGuard<'_, ResolvedTokens> {
        self.kept.lock()
    }

    /// The permissions of a token, on a server. An empty secret is the anonymous token.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub async fn resolve(&self, store: &Store, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        match self.is_resolved_by_primary(store, secret) {
            true => Box::pin(self.resolve_at_primary(store, secret)).await,
            false => self.resolve_locally(store, secret),
        }
    }

    /// Resolves a token as [`AccessControl::resolve`] does, but without waiting. A token of the primary datacenter is
    /// taken from the cache, however old the entry is.
    ///
    /// The result may therefore be outdated. Use it to authorize a request only after `resolve` has been called for
    /// that request, which refreshes the cache.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub fn resolve_cached(&self, store: &Store, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        match self.is_resolved_by_primary(store, secret) {
            true => self.permissions_from_lookup(self.last_lookup(secret).ok_or(UnknownToken)?.0),
            false => self.resolve_locally(store, secret),
        }
    }

    /// Resolves a token from this datacenter's own state.
    fn resolve_locally(&self, store: &Store, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        if is_delegated_token(secret) {
            return self.resolve_delegated_token(secret);
        }
        if !self.settings.enabled {
            return Ok(None);
        }
        if store.is_behind_leader() {
            // This server's state is outdated and may still contain deleted tokens, so reject every token.
            return Err(UnknownToken);
        }
        let version = store.read(acl_state_index);
        if let Some(resolved) = self.resolved_tokens().find(secret, version)
            && (resolved.expires_ms == 0 || self.env.clock.wall_ms() < resolved.expires_ms)
        {
            return Ok(Some(resolved));
        }
        let now_ms = self.env.clock.wall_ms();
        let resolved = store.read(|state| resolve(state, secret, now_ms, &self.place)).ok_or(UnknownToken)?;
        Ok(Some(self.resolved_tokens().insert(secret, version, resolved)))
    }

    /// The permissions for a DNS query, on a server. An unknown token is treated as the anonymous token.
    pub fn dns_permissions(&self, store: &Store, token: &str) -> TokenPermissions {
        let found = self.resolve_cached(store, token).or_else(|UnknownToken| self.resolve_cached(store, ""));
        found.unwrap_or_else(|UnknownToken| Some(Arc::new(ResolvedToken::from_down_policy(ByDefault::Deny))))
    }

    /// Whether [`AccessControl::resolve_dns_tokens`] must run before [`AccessControl::dns_permissions`].
    pub fn must_resolve_dns_tokens(&self, store: &Store, token: &str) -> bool {
        let is_stale = |secret: &str| {
            self.is_resolved_by_primary(store, secret) && self.last_lookup(secret).is_none_or(|(_, is_fresh)| !is_fresh)
        };
        let falls_back =
            || self.settings.token_lookup_datacenter().is_some() && self.resolve_cached(store, token).is_err();
        self.settings.enabled && (is_stale(token) || falls_back() && is_stale(""))
    }

    /// Resolves the tokens that [`AccessControl::dns_permissions`] uses.
    pub async fn resolve_dns_tokens(&self, store: &Store, token: &str) {
        if self.must_resolve_dns_tokens(store, token) && self.resolve(store, token).await.is_err() {
            // The result is ignored here, because `dns_permissions` reads it from the cache.
            let _ = self.resolve(store, "").await;
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::acl::record::Record;
    use agent_core::acl::{Access, Resource};
    use agent_core::state::tables::Collection;
    use agent_core::state::{Command, Proposal, State, apply};

    use super::*;

    fn access_control(settings: AccessSettings, set: TokenOverrides) -> AccessControl {
        let settings = AccessSettings { enabled: true, ..settings };
        AccessControl::new(settings, set, Env::real(), ("dc1", "n1"), 64 << 10)
    }

    fn store_record(store: &Store, record: &Record) {
        let mut state = State::clone(&store.snapshot());
        let index = state.index + 1;
        let command = Command::Documents(vec![record.conditional_put_op()]);
        let applied = apply(&mut state, index, &Proposal { id: 1, now_ms: 1, command });
        store.publish(state, &applied.changes);
    }

    #[test]
    fn a_policy_change_takes_effect_immediately_for_a_cached_token() {
        let store = Store::new(State::default());
        let settings = AccessSettings { default: ByDefault::Deny, ..AccessSettings::default() };
        let control = access_control(settings, TokenOverrides::default());
        let mut policy = Record::new(Collection::AclPolicy, "p", "p");
        store_record(&store, &policy);
        let mut token = Record::new(Collection::AclToken, "t", "secret");
        token.set("Policies", serde_json::json!(["p"]));
        store_record(&store, &token);
        let may = || {
            let rights = control.resolve_cached(&store, "secret").expect("it is there").expect("there are limits");
            rights.rights.allows(Access::Read, Resource::Key("a"))
        };
        assert!(!may());
        policy.modify_index = 1;
        policy.set("Rules", "key \"a\" { policy = \"read\" }".into());
        store_record(&store, &policy);
        assert!(may());
        assert_eq!(control.resolve_cached(&store, "other"), Err(UnknownToken));
    }

    #[tokio::test]
    async fn node_tokens_survive_a_restart_and_never_replace_the_default_token() {
        let folder = tempfile::tempdir().unwrap();
        let settings = AccessSettings { data_dir: Some(folder.path().to_owned()), ..AccessSettings::default() };
        let issued = serde_json::json!({"Secrets": {"agent": "a", "dns": "d"}, "Fingerprint": "1"});
        let before = access_control(settings.clone(), TokenOverrides::default());
        assert!(before.set_node_tokens(serde_json::from_value(issued).unwrap()).await);

        let control = access_control(settings, TokenOverrides::default());
        control.load_node_tokens().await;
        let tokens =
            || [TokenPurpose::Default, TokenPurpose::Agent, TokenPurpose::Dns].map(|wanted| control.token(wanted));
        assert_eq!(tokens(), ["", "a", "d"]);
        control.set_token(TokenPurpose::Default, "default");
        assert_eq!(tokens(), ["default", "a", "default"]);
        control.set_token(TokenPurpose::Agent, "agent");
        assert_eq!(tokens(), ["default", "agent", "default"]);
    }

    #[test]
    fn tokens_set_through_the_api_survive_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let start = || {
            let mut settings = AccessSettings::default();
            settings.tokens.set(TokenPurpose::Default, "from a file");
            let set = TokenOverrides::load_from(folder.path(), &settings.tokens);
            access_control(settings, set)
        };
        let control = start();
        assert_eq!(control.token(TokenPurpose::Agent), "from a file");
        control.set_token(TokenPurpose::Agent, "new");
        control.set.save().unwrap();
        assert_eq!(
            [TokenPurpose::Agent, TokenPurpose::Dns].map(|wanted| start().token(wanted)),
            ["new", "from a file"]
        );
    }
}
