//! Decides which actions the agent may perform on behalf of a service or check definition.
//!
//! The agent runs checks and proxies with its own credentials, plugin grants and network access. Each definition
//! therefore records its [`Origin`], and [`Policy::authorize`] decides whether that origin may cause an [`Effect`].
//! `local::permits` derives the effects of a definition at registration. It derives them again before each run, because
//! a configuration reload can withdraw a permission.

mod ports;
mod users;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::plugin::tls::PluginTls;
use crate::secret::reference::REFERENCES_MAX;

pub use ports::{InvalidPortRange, PortRanges};
pub use users::{UsableBy, UsableByError};

/// The request header that identifies a request to an agent's API as coming from an HTTP check. See [`ApiAccess`] for
/// the header's values.
pub const ORIGIN_HEADER: &str = "X-Lictor-Origin";

/// The author of a definition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// A configuration file of this node.
    File,
    /// An API caller whose token has `agent:write` on this node.
    Administrator,
    /// Any other API caller. A registration stored by version 0.7 has this origin until its token has been resolved.
    #[default]
    Token,
    /// The desired state from a hub.
    Hub,
    /// A `discover` block. The operator defines the block's checks, but a discovered device chooses the address that
    /// they connect to.
    Discoverer,
    /// The labels and environment of a container.
    Container,
}

impl Origin {
    /// All origins.
    pub const ALL: [Origin; 6] =
        [Origin::File, Origin::Administrator, Origin::Token, Origin::Hub, Origin::Discoverer, Origin::Container];
}

/// The author of a definition, and the service that the definition belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Author<'a> {
    /// Where the definition comes from.
    pub origin: Origin,
    /// The name of the service; empty for a check of the node.
    pub service: &'a str,
}

/// An action that uses the agent's own privileges. Every origin may connect to an ordinary address, so such a
/// connection is not modeled as an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect<'a> {
    /// Runs a program on the host or in a container.
    RunCommand,
    /// Runs a plugin with the plugin's grants and with the config that the definition's author supplies.
    UsePlugin(&'a str),
    /// Sends the value of a `secret` block.
    ReadSecret(&'a str),
    /// Reads a file for a plugin's TLS connections: a CA, or a client certificate or its key.
    ReadTlsFile {
        /// The plugin.
        plugin: &'a str,
        /// The file.
        path: &'a str,
    },
    /// Presents the agent's certificate, if `enable_agent_tls_for_checks` is set.
    PresentCertificate,
    /// Copies the output of other checks.
    CopyCheckOutput,
    /// Sends HTTP requests to an agent's API.
    CallApi,
    /// Uses an agent's default token for requests to that agent's API.
    UseDefaultToken,
    /// Connects to a port of this agent's API with a protocol that cannot carry [`ORIGIN_HEADER`].
    ConnectToApi(u16),
    /// Connects directly to the local port of another service that is behind a proxy, or to one of that proxy's
    /// upstream listeners. Both kinds of connection bypass intentions.
    BypassProxy(u16),
    /// Publishes a local port other than the service's own port, without mTLS.
    ExposePort(u16),
}

/// The sources from which script checks are accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptPolicy {
    /// Configuration files (`enable_local_script_checks` or `enable_script_checks`).
    pub from_config: bool,
    /// The HTTP API and containers (`enable_script_checks`).
    pub from_api: bool,
}

/// The settings that decide which origins may use a declared plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginAccess {
    /// Whether the plugin has been granted access to resources outside its sandbox. If so, a check's config can make
    /// the plugin access those resources.
    pub has_grants: bool,
    /// The API callers that may use the plugin. If unset, only administrators may use a plugin that has grants, and
    /// every caller may use a plugin that has none.
    pub usable_by: Option<UsableBy>,
    /// Whether the `fleet` block lets the hub use the plugin's grants.
    pub is_usable_by_hub: bool,
    /// The files that every check of the plugin may name in its TLS settings (`allow.tls_files`).
    pub tls_files: Vec<PathBuf>,
}

/// A `secret` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretFile {
    /// The file that contains the value.
    pub path: PathBuf,
    /// The authors that may refer to the secret. Configuration files may refer to it without being listed here.
    pub usable_by: UsableBy,
}

/// The settings of a node that limit what definitions may do. The default is the most restrictive policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The sources of script checks.
    pub scripts: ScriptPolicy,
    /// Whether ACLs are disabled, so that every API caller is an administrator.
    pub is_api_open: bool,
    /// The ports of this agent's HTTP and HTTPS listeners.
    pub api_ports: Vec<u16>,
    /// The address that this agent advertises.
    pub own_address: Option<IpAddr>,
    /// Whether checks from the hub may call the agent's API (`fleet.allow_agent_api`).
    pub hub_may_call_api: bool,
    /// Whether this agent runs the proxies that are registered with it.
    pub runs_proxies: bool,
    /// The ports that every origin may connect to or expose (`shared_ports`).
    pub shared_ports: PortRanges,
    /// The `secret` blocks, by name.
    pub secrets: BTreeMap<String, SecretFile>,
    /// The declared plugins, by name.
    pub plugins: BTreeMap<String, PluginAccess>,
}

/// Why a definition may not cause an effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// Running a command is denied. See [`Effect::RunCommand`].
    #[error("Scripts are disabled on this agent")]
    Command,
    /// Using a plugin is denied. See [`Effect::UsePlugin`].
    #[error(
        "Permission denied: this check may not use the plugin {plugin:?}: define the check in a \
         configuration file, or add {remedy}"
    )]
    Plugin {
        /// The plugin.
        plugin: String,
        /// The setting that would permit the use of the plugin.
        remedy: String,
    },
    /// Reading a secret is denied. See [`Effect::ReadSecret`].
    #[error("Permission denied: this check may not use the secret {secret:?}: {remedy}")]
    Secret {
        /// The name of the secret that the check refers to.
        secret: String,
        /// The change that would permit the use of the secret.
        remedy: String,
    },
    /// Reading a TLS file is denied. See [`Effect::ReadTlsFile`].
    #[error(
        "Permission denied: this check may not use the file {path:?}: add it to allow.tls_files in the block of the \
         plugin {plugin:?}"
    )]
    TlsFile {
        /// The plugin.
        plugin: String,
        /// The file.
        path: String,
    },
    /// A reference names a secret that no `secret` block defines.
    #[error("this agent has no secret block named {0:?}: add the block, or correct the reference")]
    UnknownSecret(String),
    /// Connecting to this port of the agent's API is denied. See [`Effect::ConnectToApi`].
    #[error(
        "Permission denied: port {0} belongs to the agent's API: define the service in a configuration file, or add \
         the port to shared_ports"
    )]
    ApiPort(u16),
    /// Connecting to this port of another service's proxy is denied. See [`Effect::BypassProxy`].
    #[error(
        "Permission denied: port {0} belongs to another service of the mesh: deregister that service, or add the \
         port to shared_ports"
    )]
    ProxiedPort(u16),
    /// A new proxy would block access to a port that the HTTP check of another service uses.
    #[error(
        "Permission denied: an HTTP check of another service uses port {0}: deregister that check, or add the port to \
         shared_ports"
    )]
    CheckedPort(u16),
    /// Exposing this port is denied. See [`Effect::ExposePort`].
    #[error(
        "LocalPathPort {0} is not the service's own port: add it to shared_ports, or to -shared-port of `connect proxy`"
    )]
    ExposedPort(u16),
    /// A check has too many references to secrets.
    #[error("a check can have at most {REFERENCES_MAX} references to secrets")]
    TooManyReferences,
    /// The effect is denied, but the definition is still accepted and runs without that effect.
    #[error("Permission denied")]
    Withheld,
}

impl Policy {
    /// Decides whether a definition may cause an effect.
    ///
    /// # Errors
    /// The effect is not permitted. The message names the setting that would permit the effect.
    pub fn authorize(&self, author: Author<'_>, effect: Effect<'_>) -> Result<(), Denial> {
        use Origin::{Administrator, Container, Discoverer, File, Hub, Token};
        let origin = if author.origin == Token && self.is_api_open { Administrator } else { author.origin };
        let is_operator = matches!(origin, File | Administrator);
        let is_shared = |port| self.shared_ports.contains(port);
        let is_allowed = match effect {
            Effect::RunCommand => match origin {
                File => self.scripts.from_config || self.scripts.from_api,
                Administrator | Token | Container => self.scripts.from_api,
                // Allow the hub, because it cannot supply its own command. The hub can only refer to a command from the
                // node's `fleet` block.
                Hub => true,
                Discoverer => false,
            },
            Effect::UsePlugin(name) => self.plugins.get(name).is_none_or(|plugin| match (origin, &plugin.usable_by) {
                (File | Discoverer, _) | (Administrator, None) => true,
                (Hub, _) => plugin.is_usable_by_hub || !plugin.has_grants,
                (_, Some(users)) => users.includes_author(author),
                (_, None) => !plugin.has_grants,
            }),
            Effect::ReadSecret(name) => {
                self.secrets.get(name).is_some_and(|secret| origin == File || secret.usable_by.includes_author(author))
            }
            Effect::ReadTlsFile { plugin, path } => {
                let is_granted = |plugin: &PluginAccess| plugin.tls_files.iter().any(|file| file == Path::new(path));
                // `Discoverer` is allowed, because a discovered device chooses only the address of a check, never the
                // check's TLS files.
                matches!(origin, File | Discoverer) || self.plugins.get(plugin).is_some_and(is_granted)
            }
            Effect::PresentCertificate => origin != Hub,
            Effect::CopyCheckOutput => is_operator,
            Effect::CallApi => is_operator || origin == Token || origin == Hub && self.hub_may_call_api,
            Effect::UseDefaultToken => origin == File,
            Effect::ConnectToApi(port) => {
                origin == File || is_shared(port) || self.is_api_open && self.allows(author, Effect::CallApi)
            }
            Effect::BypassProxy(port) | Effect::ExposePort(port) => is_operator || is_shared(port),
        };
        if is_allowed { Ok(()) } else { Err(self.denial(author, effect)) }
    }

    /// Whether a definition may cause an effect. Like [`Policy::authorize`], but without the reason for a denial.
    pub fn allows(&self, author: Author<'_>, effect: Effect<'_>) -> bool {
        self.authorize(author, effect).is_ok()
    }

    /// Decides whether a check of `plugin` may use the files that its TLS settings name.
    ///
    /// # Errors
    /// A file is not permitted.
    pub fn authorize_tls_files(&self, author: Author<'_>, plugin: &str, tls: Option<&PluginTls>) -> Result<(), Denial> {
        let mut files = tls.into_iter().flat_map(PluginTls::files);
        files.try_for_each(|path| self.authorize(author, Effect::ReadTlsFile { plugin, path }))
    }

    fn denial(&self, author: Author<'_>, effect: Effect<'_>) -> Denial {
        match effect {
            Effect::RunCommand => Denial::Command,
            Effect::UsePlugin(name) => {
                let remedy = match author.origin {
                    Origin::Hub => "the plugin to fleet.usable_plugins".to_owned(),
                    _ => format!(
                        "{:?} to usable_by in the plugin block",
                        UsableBy::entry_for(author).unwrap_or_default()
                    ),
                };
                Denial::Plugin { plugin: name.to_owned(), remedy }
            }
            Effect::ReadSecret(name) if !self.secrets.contains_key(name) => Denial::UnknownSecret(name.to_owned()),
            Effect::ReadSecret(name) => {
                let remedy = match UsableBy::entry_for(author) {
                    Some(entry) => format!("add {entry:?} to usable_by in the secret block"),
                    None => "define the check in a configuration file".to_owned(),
                };
                Denial::Secret { secret: name.to_owned(), remedy }
            }
            Effect::ReadTlsFile { plugin, path } => {
                Denial::TlsFile { plugin: plugin.to_owned(), path: path.to_owned() }
            }
            Effect::ConnectToApi(port) => Denial::ApiPort(port),
            Effect::BypassProxy(port) => Denial::ProxiedPort(port),
            Effect::ExposePort(port) => Denial::ExposedPort(port),
            Effect::PresentCertificate | Effect::CopyCheckOutput | Effect::CallApi | Effect::UseDefaultToken => {
                Denial::Withheld
            }
        }
    }
}

/// The access that an agent's API grants to a request from an HTTP check. The variants are ordered from the most access
/// to the least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiAccess {
    /// Unrestricted: the request is treated like any other API request.
    #[default]
    Full,
    /// Only the permissions of the request's own token. A request without a token uses the anonymous token.
    OwnToken,
    /// Only `/v1/status/`.
    StatusOnly,
}

impl ApiAccess {
    /// Returns the value of [`ORIGIN_HEADER`] that requests this access; `None` if no header is needed.
    pub fn header(self) -> Option<&'static str> {
        match self {
            ApiAccess::Full => None,
            ApiAccess::OwnToken => Some("api"),
            ApiAccess::StatusOnly => Some("external"),
        }
    }

    /// Reads the values of [`ORIGIN_HEADER`]. The strictest value applies, because a check can add headers of its own.
    pub fn of_headers<'a>(values: impl Iterator<Item = &'a [u8]>) -> ApiAccess {
        let access = |value: &[u8]| if value == b"api" { ApiAccess::OwnToken } else { ApiAccess::StatusOnly };
        values.map(access).max().unwrap_or_default()
    }
}

/// The restrictions on one run of a check. The default value is for a check that comes from a configuration file and
/// uses no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permit {
    /// Whether the check must not present the agent's certificate.
    pub withholds_certificate: bool,
    /// The access that an agent's API grants to the check's HTTP requests.
    pub api: ApiAccess,
    /// The ports of this host to which the check must not connect.
    pub closed_ports: Vec<u16>,
    /// The files of the secrets that the check refers to, by secret name.
    pub secrets: BTreeMap<String, PathBuf>,
}
