//! The agent's own tokens, set in the configuration or through the API.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use agent_core::secret::Secret;
use agent_runtime::mirrored;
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

impl TokenPurpose {
    /// Parses a token name, including Consul's legacy names.
    pub fn parse(word: &str) -> Option<TokenPurpose> {
        TOKEN_NAMES.iter().find(|(_, words)| words.contains(&word)).map(|(wanted, _)| *wanted)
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

    /// Loads the tokens from a data directory. Performs blocking I/O.
    pub fn load_from(folder: &Path) -> AgentTokens {
        let (file, mut tokens) = (token_file_path(folder), AgentTokens::default());
        let parse = |bytes: &[u8]| -> io::Result<Map<String, Value>> {
            Ok(serde_json::from_str(&agent_compat::text::decode(bytes).map_err(io::Error::other)?)?)
        };
        let kept = match mirrored::read_validated(&file, |bytes| parse(bytes).is_ok()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return tokens,
            read => read.and_then(|bytes| parse(&bytes)),
        };
        let kept = kept.unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "could not read the agent tokens that were set through the API; set them again");
            Map::new()
        });
        for (word, token) in &kept {
            if let (Some(wanted), Some(token)) = (TokenPurpose::parse(word), token.as_str()) {
                tokens.set(wanted, token);
            }
        }
        tokens
    }

    /// Stores the tokens in a data directory. Performs blocking I/O.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn save_to(&self, folder: &Path) -> io::Result<()> {
        let token = |(wanted, words): &(TokenPurpose, &[&str])| Some((words[0].to_owned(), self.get(*wanted)?.into()));
        let kept: Map<String, Value> = TOKEN_NAMES.iter().filter_map(token).collect();
        mirrored::write(&token_file_path(folder), Value::Object(kept).to_string().as_bytes())
    }
}

/// Returns the path of the token file. Its name and format are Consul's.
fn token_file_path(folder: &Path) -> PathBuf {
    folder.join("acl-tokens.json")
}
