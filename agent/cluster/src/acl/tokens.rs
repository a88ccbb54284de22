//! The agent's own tokens, set in the configuration or through the API.
//!
//! The later change wins: a token from the API overrides the configured one until the configuration gets a new token.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use agent_core::digest::Digest;
use agent_node_rules::secret::Secret;
use agent_runtime::mirrored;
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value};

/// The purpose of an agent token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenPurpose {
    /// For requests without a token. Also used if another purpose has no token of its own.
    Default,
    /// For the agent's own registrations and reads.
    Agent,
    /// For requests about this agent while no server is reachable.
    Recovery,
    /// For replicating tokens from another datacenter.
    Replication,
    /// For DNS queries.
    Dns,
    /// For services and checks that are defined in configuration files without a token.
    Registration,
}

/// The names of each token. The first is the stored name; the others are legacy Consul names.
const TOKEN_NAMES: [(TokenPurpose, &[&str]); 6] = [
    (TokenPurpose::Default, &["default", "acl_token"]),
    (TokenPurpose::Agent, &["agent", "acl_agent_token"]),
    (TokenPurpose::Recovery, &["agent_recovery", "agent_master", "acl_agent_master_token"]),
    (TokenPurpose::Replication, &["replication", "acl_replication_token"]),
    (TokenPurpose::Dns, &["dns"]),
    (TokenPurpose::Registration, &["config_file_service_registration", "config_file_registration"]),
];

/// The field of the token file that holds the digests of the configured tokens. Consul's format lacks it.
const CONFIGURED_FIELD: &str = "configured";

impl TokenPurpose {
    /// Parses a token name, including Consul's legacy names.
    pub fn parse(word: &str) -> Option<TokenPurpose> {
        TOKEN_NAMES.iter().find(|(_, words)| words.contains(&word)).map(|(wanted, _)| *wanted)
    }

    fn name(self) -> &'static str {
        TOKEN_NAMES.iter().find(|(purpose, _)| *purpose == self).map_or("", |(_, words)| words[0])
    }
}

/// The agent's own tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentTokens(BTreeMap<TokenPurpose, Secret>);

impl AgentTokens {
    /// The token for a purpose, if set. An empty token means none.
    pub fn get(&self, wanted: TokenPurpose) -> Option<&str> {
        self.0.get(&wanted).map(|secret| secret.0.as_str())
    }

    /// Sets the token for a purpose. An empty token means none.
    pub fn set(&mut self, wanted: TokenPurpose, token: &str) {
        self.0.insert(wanted, Secret(token.to_owned()));
    }

    /// The digest of the token for a purpose; empty for none.
    fn digest(&self, wanted: TokenPurpose) -> String {
        let token = self.get(wanted).filter(|token| !token.is_empty());
        token.map(|token| Digest::of(token.as_bytes()).hex()).unwrap_or_default()
    }
}

/// A token that was set through the API.
#[derive(Debug)]
struct TokenOverride {
    token: Secret,
    /// The digest of the configured token that this one overrides. `None` if the token file does not say.
    configured: Option<String>,
}

/// The agent tokens that were set through the API.
#[derive(Debug, Default)]
pub struct TokenOverrides {
    tokens: RwLock<BTreeMap<TokenPurpose, TokenOverride>>,
    /// The token file, if the tokens persist. Its lock orders the writes.
    file: Option<Mutex<PathBuf>>,
}

impl TokenOverrides {
    /// Loads the tokens from a data directory, except those that `configured` has replaced. Performs blocking I/O.
    pub fn load_from(folder: &Path, configured: &AgentTokens) -> TokenOverrides {
        // The file's name and format are Consul's.
        let file = folder.join("acl-tokens.json");
        let overrides = TokenOverrides { tokens: RwLock::new(read_token_file(&file)), file: Some(Mutex::new(file)) };
        if overrides.follow_configuration(configured) {
            overrides.save_or_log();
        }
        for (purpose, stored) in overrides.tokens.read().iter() {
            if configured.get(*purpose).is_some_and(|token| token != stored.token.0) {
                tracing::warn!(
                    token = purpose.name(),
                    "a token from `lictor acl set-agent-token` overrides the configured one until that one changes"
                );
            }
        }
        overrides
    }

    pub(super) fn get(&self, wanted: TokenPurpose) -> Option<String> {
        self.tokens.read().get(&wanted).map(|stored| stored.token.0.clone())
    }

    pub(super) fn set(&self, wanted: TokenPurpose, token: &str, configured: &AgentTokens) {
        let stored = TokenOverride { token: Secret(token.to_owned()), configured: Some(configured.digest(wanted)) };
        self.tokens.write().insert(wanted, stored);
    }

    /// Drops each token for whose purpose the configuration has a new one. Returns whether the file is outdated.
    pub(super) fn follow_configuration(&self, configured: &AgentTokens) -> bool {
        let mut has_changed = false;
        self.tokens.write().retain(|purpose, stored| {
            let current = configured.digest(*purpose);
            let previous = stored.configured.replace(current.clone());
            has_changed |= previous.as_ref() != Some(&current);
            let is_replaced = !current.is_empty() && previous.is_some_and(|previous| previous != current);
            if is_replaced {
                tracing::info!(token = purpose.name(), "a new configured token replaces the one set through the API");
            }
            !is_replaced
        });
        has_changed
    }

    /// Writes the token file, if the tokens persist. Performs blocking I/O.
    pub(super) fn save(&self) -> io::Result<()> {
        let Some(file) = self.file.as_ref().map(Mutex::lock) else { return Ok(()) };
        let mut fields = serde_json::json!({});
        for (purpose, stored) in self.tokens.read().iter() {
            fields[purpose.name()] = stored.token.0.as_str().into();
            fields[CONFIGURED_FIELD][purpose.name()] = stored.configured.as_deref().into();
        }
        mirrored::write(&file, fields.to_string().as_bytes())
    }

    /// Saves a change that the next start would repeat, so that a failure loses nothing.
    pub(super) fn save_or_log(&self) {
        if let Err(error) = self.save() {
            tracing::warn!(%error, "could not update the file of the agent tokens that were set through the API");
        }
    }
}

fn read_token_file(file: &Path) -> BTreeMap<TokenPurpose, TokenOverride> {
    let parse = |bytes: &[u8]| -> io::Result<Map<String, Value>> {
        Ok(serde_json::from_str(&agent_compat::text::decode(bytes).map_err(io::Error::other)?)?)
    };
    let fields = match mirrored::read_validated(file, |bytes| parse(bytes).is_ok()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Map::new()),
        read => read.and_then(|bytes| parse(&bytes)),
    };
    let fields = fields.unwrap_or_else(|error| {
        tracing::error!(file = %file.display(), %error, "could not read the agent tokens that were set through the API; set them again");
        Map::new()
    });
    let decode = |(word, token): (&String, &Value)| {
        let configured = fields.get(CONFIGURED_FIELD).and_then(|digests| digests[word].as_str()).map(str::to_owned);
        Some((TokenPurpose::parse(word)?, TokenOverride { token: Secret(token.as_str()?.to_owned()), configured }))
    };
    fields.iter().filter_map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(token: &str) -> AgentTokens {
        let mut tokens = AgentTokens::default();
        tokens.set(TokenPurpose::Agent, token);
        tokens
    }

    #[test]
    fn a_stored_token_lasts_until_the_configuration_has_a_new_one() {
        for (starts, expected) in [
            (["old", "old"], Some("stored")),
            (["", ""], Some("stored")),
            (["new", "new"], None),
            (["new", "old"], None),
            (["", "old"], None),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let start = |token| TokenOverrides::load_from(folder.path(), &configuration(token));
            let first = start("old");
            first.set(TokenPurpose::Agent, "stored", &configuration("old"));
            first.save().unwrap();

            let [_, last] = starts.map(|token| start(token).get(TokenPurpose::Agent));

            assert_eq!(last.as_deref(), expected, "{starts:?}");
        }
    }

    #[test]
    fn a_token_in_consuls_file_overrides_only_the_first_configured_token() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("acl-tokens.json"), r#"{"agent": "stored"}"#).unwrap();
        let start = |token| TokenOverrides::load_from(folder.path(), &configuration(token)).get(TokenPurpose::Agent);
        assert_eq!(["old", "old", "new"].map(start), [Some("stored".to_owned()), Some("stored".to_owned()), None]);
    }
}
