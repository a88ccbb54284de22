//! Who may do what: from the token of a request to its rights.
//!
//! Servers find them in their own state; clients ask a server, and keep the answer for the time without one. What is kept is
//! bounded in bytes, and anything in it can be found again.

mod kept;
mod tokens;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::acl::resolve::{holds, is_bootstrapped, resolve, version};
use agent_core::acl::rules::{Grant, Kind, Rule};
use agent_core::acl::{Default as ByDefault, Resolved, resolve::Place};
use agent_core::state::Command;
use agent_core::state::command::Register;
use agent_core::state::tables::Index;
use agent_core::store::Store;
use arc_swap::ArcSwap;

use crate::env::Env;
use kept::Kept;

pub use crate::message::authorize::{DENIED, Rights, UnknownToken};
pub use tokens::{AgentTokens, Secret, TokenUse};

/// What a client does with a token while no server answers (`acl.down_policy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownPolicy {
    /// Everything is allowed.
    Allow,
    /// Nothing is.
    Deny,
    /// What the token was last allowed; nothing to one that was never seen.
    ExtendCache,
}

/// What configuration says about access control.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessSettings {
    /// Whether there is any (`acl.enabled`).
    pub enabled: bool,
    /// What holds where no rule says anything (`acl.default_policy`).
    pub default: ByDefault,
    /// See there.
    pub down_policy: DownPolicy,
    /// How long a client keeps what a token may do (`acl.token_ttl`).
    pub token_ttl: Duration,
    /// Whether listing keys needs a right of its own (`acl.enable_key_list_policy`).
    pub key_list_policy: bool,
    /// Whether the agent's own tokens outlive it when they are set by the API (`acl.enable_token_persistence`).
    pub keeps_tokens: bool,
    /// The data centre whose tokens, policies and roles count here, too (`primary_datacenter`); empty for this one.
    pub primary: String,
    /// Whether they are copied from there (`acl.enable_token_replication`).
    pub copies: bool,
    /// Where they are kept, and where an operator who has lost all tokens writes so.
    pub data_dir: Option<PathBuf>,
    /// The secret of the first token, which is made at the start (`acl.tokens.initial_management`); empty for none.
    pub first_secret: Secret,
    /// The agent's own.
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
            primary: String::new(),
            copies: false,
            data_dir: None,
            first_secret: Secret::default(),
            tokens: AgentTokens::default(),
        }
    }
}

impl AccessSettings {
    /// The folder for tokens that are set by the API, if they are kept.
    pub fn tokens_folder(&self) -> Option<PathBuf> {
        self.data_dir.clone().filter(|_| self.keeps_tokens)
    }

    /// The data centre that tokens, policies and roles are copied from, if they are.
    pub fn copied_from(&self) -> Option<&str> {
        Some(self.primary.as_str()).filter(|primary| self.enabled && self.copies && !primary.is_empty())
    }

    /// The file by which the first token can be made once more.
    pub fn reset_file(&self) -> Option<PathBuf> {
        Some(self.data_dir.as_ref()?.join("acl-bootstrap-reset"))
    }
}

/// Decides for one agent.
pub struct AccessControl {
    /// What configuration says.
    pub settings: AccessSettings,
    env: Env,
    place: Place,
    node: String,
    /// The agent's own tokens: those of configuration.
    configured: ArcSwap<AgentTokens>,
    /// Those that were set by the API, which win: somebody did so later.
    set: ArcSwap<AgentTokens>,
    kept: Mutex<Kept>,
    /// It holds, and will for good.
    holds: AtomicBool,
}

impl AccessControl {
    /// That of the agent of `node`, whose own tokens were `set` by the API before. It keeps the rights of tokens up to
    /// `kept_bytes_max`.
    pub fn new(
        settings: AccessSettings,
        set: AgentTokens,
        env: Env,
        (datacenter, node): (&str, &str),
        kept_bytes_max: usize,
    ) -> AccessControl {
        AccessControl {
            env,
            place: Place { datacenter: datacenter.to_owned(), default: settings.default },
            node: node.to_owned(),
            configured: ArcSwap::from_pointee(settings.tokens.clone()),
            set: ArcSwap::from_pointee(set),
            kept: Mutex::new(Kept::new(kept_bytes_max)),
            holds: AtomicBool::new(false),
            settings,
        }
    }

    /// One that allows everything.
    pub fn off(env: Env) -> Arc<AccessControl> {
        let settings = AccessSettings::default();
        Arc::new(AccessControl::new(settings, AgentTokens::default(), env, ("", ""), 0))
    }

    /// The agent's own token for something, or else the one for everything.
    pub fn token(&self, wanted: TokenUse) -> String {
        self.own_token(wanted).or_else(|| self.own_token(TokenUse::Default)).unwrap_or_default()
    }

    /// The agent's own token for something alone.
    pub fn own_token(&self, wanted: TokenUse) -> Option<String> {
        let (set, configured) = (self.set.load(), self.configured.load());
        set.get(wanted).or(configured.get(wanted)).filter(|token| !token.is_empty()).map(str::to_owned)
    }

    /// The tokens that anti-entropy tries for a command, in order. `given` is that of the service or check, or empty.
    ///
    /// Deregistration starts with the agent token, because the token of a service may be deleted before the service.
    pub fn tokens_for(&self, command: &Command, given: &str) -> Vec<String> {
        let agent = self.token(TokenUse::Agent);
        let own = if given.is_empty() { self.token(TokenUse::Default) } else { given.to_owned() };
        let is_of_node = |register: &Register| {
            register.service.is_none() && register.checks.iter().all(|check| check.service_id.is_empty())
        };
        let mut tokens = match command {
            Command::Deregister { .. } => vec![agent, own],
            Command::Register(register) if given.is_empty() && is_of_node(register) => vec![agent, own],
            _ => vec![own],
        };
        tokens.dedup();
        tokens
    }

    /// Gives the agent another token of its own; returns all that were set so.
    pub fn set_token(&self, wanted: TokenUse, token: &str) -> Arc<AgentTokens> {
        let mut tokens = AgentTokens::clone(&self.set.load());
        tokens.set(wanted, token);
        let tokens = Arc::new(tokens);
        self.set.store(Arc::clone(&tokens));
        tokens
    }

    /// Takes the tokens of a configuration that was read again.
    pub fn reload(&self, tokens: AgentTokens) {
        self.configured.store(Arc::new(tokens));
    }

    /// Whether a token is the one for the time without servers, which only this agent knows; and what it may do here.
    pub fn recovery(&self, secret: &str) -> Option<Arc<Resolved>> {
        let is_it = self.settings.enabled && self.own_token(TokenUse::Recovery).is_some_and(|token| token == secret);
        is_it.then(|| {
            let rules = vec![Rule::exact(Kind::Agent, &self.node, Grant::Write), Rule::all(Kind::Node, Grant::Read)];
            Arc::new(Resolved::new(rules, ByDefault::Deny, "agent-recovery"))
        })
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        // Every change of it is complete in itself, so a panic elsewhere leaves it usable.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last change of any rights, on a server.
    pub fn version(&self, store: &Store) -> Index {
        if self.settings.enabled { store.read(version) } else { 0 }
    }

    /// Whether access control holds on a server.
    pub fn holds(&self, store: &Store) -> bool {
        self.settings.enabled
            && (self.holds.load(Ordering::Relaxed) || {
                self.holds.store(store.read(is_bootstrapped), Ordering::Relaxed);
                store.read(holds)
            })
    }

    /// What the token with a secret may do, on a server; an empty one is that of whoever has none.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub fn on_server(&self, store: &Store, secret: &str) -> Result<Rights, UnknownToken> {
        self.at(self.version(store), store, secret)
    }

    /// The same when the last change of any rights is known.
    ///
    /// # Errors
    /// [`UnknownToken`].
    pub fn at(&self, version: Index, store: &Store, secret: &str) -> Result<Rights, UnknownToken> {
        if !self.holds(store) {
            return Ok(None);
        }
        if let Some(resolved) = self.kept().find(secret, version)
            && (resolved.expires_ms == 0 || self.env.clock.wall_ms() < resolved.expires_ms)
        {
            return Ok(Some(resolved));
        }
        let now_ms = self.env.clock.wall_ms();
        let resolved = Arc::new(store.read(|state| resolve(state, secret, now_ms, &self.place)).ok_or(UnknownToken)?);
        self.kept().keep(secret, version, Arc::clone(&resolved));
        Ok(Some(resolved))
    }

    /// What DNS may tell by a token, on a server. One that is not known is worth as much as none.
    pub fn for_dns(&self, store: &Store, token: &str) -> Rights {
        let found = self.on_server(store, token).or_else(|UnknownToken| self.on_server(store, ""));
        found.unwrap_or_default()
    }

    /// What a client was last told about a token, and whether it may go by that without asking.
    pub fn last_told(&self, secret: &str) -> Option<(Arc<Resolved>, bool)> {
        let (resolved, told) = self.kept().last(secret)?;
        let is_live = resolved.expires_ms == 0 || self.env.clock.wall_ms() < resolved.expires_ms;
        is_live.then(|| (resolved, told.elapsed() < self.settings.token_ttl))
    }

    /// Keeps what a client is told about a token.
    pub fn told(&self, secret: &str, resolved: &Arc<Resolved>) {
        self.kept().keep(secret, 0, Arc::clone(resolved));
    }

    /// What a token may do on a client while no server answers. What was told last counts for another while, so that not every
    /// request waits for the servers.
    pub fn without_servers(&self, secret: &str) -> Rights {
        match (self.settings.down_policy, self.last_told(secret)) {
            (DownPolicy::Allow, _) => None,
            (DownPolicy::ExtendCache, Some((resolved, _))) => {
                self.told(secret, &resolved);
                Some(resolved)
            }
            (DownPolicy::Deny | DownPolicy::ExtendCache, _) => {
                Some(Arc::new(Resolved::new(Vec::new(), ByDefault::Deny, "")))
            }
        }
    }

    /// Forgets a token that servers do not know any more.
    pub fn forget(&self, secret: &str) {
        self.kept().forget(secret);
    }
}

#[cfg(test)]
mod tests {
    use agent_core::acl::record::Record;
    use agent_core::acl::{Access, Resource};
    use agent_core::state::tables::Collection;
    use agent_core::state::{Command, Proposal, State, apply};

    use super::*;

    fn control(settings: AccessSettings, set: AgentTokens) -> AccessControl {
        let settings = AccessSettings { enabled: true, ..settings };
        AccessControl::new(settings, set, Env::real(), ("dc1", "n1"), 64 << 10)
    }

    fn put(store: &Store, record: &Record) {
        let mut state = State::clone(&store.snapshot());
        let index = state.index + 1;
        let command = Command::Documents(vec![record.put()]);
        let applied = apply(&mut state, index, &Proposal { id: 1, now_ms: 1, command });
        store.publish(state, &applied.changes);
    }

    #[test]
    fn a_change_of_a_policy_counts_at_once() {
        let store = Store::new(State::default());
        let settings = AccessSettings { default: ByDefault::Deny, ..AccessSettings::default() };
        let control = control(settings, AgentTokens::default());
        let mut policy = Record::new(Collection::AclPolicy, "p", "p");
        put(&store, &policy);
        let mut token = Record::new(Collection::AclToken, "t", "secret");
        token.set("Policies", serde_json::json!(["p"]));
        put(&store, &token);
        let may = || {
            let rights = control.on_server(&store, "secret").expect("it is there").expect("there are limits");
            rights.rights.allows(Access::Read, Resource::Key("a"))
        };
        assert!(!may());
        policy.modify_index = 1;
        policy.set("Rules", "key \"a\" { policy = \"read\" }".into());
        put(&store, &policy);
        assert!(may());
        assert_eq!(control.on_server(&store, "other"), Err(UnknownToken));
    }

    #[tokio::test(start_paused = true)]
    async fn without_servers_the_last_answer_counts_for_another_while() {
        let control = control(AccessSettings::default(), AgentTokens::default());
        let resolved = Arc::new(Resolved::new(vec![Rule::all(Kind::Key, Grant::Read)], ByDefault::Deny, "a"));
        control.told("seen", &resolved);
        tokio::time::advance(control.settings.token_ttl).await;
        assert_eq!(control.last_told("seen"), Some((Arc::clone(&resolved), false)));
        assert_eq!(control.without_servers("seen"), Some(Arc::clone(&resolved)));
        assert_eq!(control.last_told("seen"), Some((resolved, true)));
        let never_seen = control.without_servers("other").expect("there are limits");
        assert!(!never_seen.rights.allows(Access::Read, Resource::Key("a")));
    }

    #[test]
    fn tokens_that_were_set_are_there_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let start = || {
            let mut settings = AccessSettings::default();
            settings.tokens.set(TokenUse::Default, "from a file");
            control(settings, AgentTokens::kept_in(folder.path()))
        };
        let control = start();
        assert_eq!(control.token(TokenUse::Agent), "from a file");
        control.set_token(TokenUse::Agent, "new").keep(folder.path()).unwrap();
        assert_eq!([TokenUse::Agent, TokenUse::Dns].map(|wanted| start().token(wanted)), ["new", "from a file"]);
    }
}
