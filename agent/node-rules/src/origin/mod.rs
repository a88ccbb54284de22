//! Decides which actions the agent may perform on behalf of a service or check definition.
//!
//! The agent runs checks and proxies with its own credentials, plugin grants and network access. Each definition
//! therefore records its [`Origin`], and [`OriginPolicy::authorize`] decides whether that origin may cause a
//! [`PrivilegedAction`]. `local::origin_authorization` derives the actions of a definition at registration. It derives
//! them again before each run, because a configuration reload can withdraw a permission.

mod ports;
mod users;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::plugin::tls::PluginTls;
use crate::secret::reference::REFERENCES_MAX;

pub use ports::{InvalidPortRange, PortRanges};
pub use users::{AllowedUsers, AllowedUsersError};

/// The request header that identifies a request to an agent's API as coming from an HTTP check. See [`ApiAccessLevel`]
/// for the header's values.
pub const ORIGIN_HEADER: &str = "X-Lictor-Origin";

/// The source of a service or check definition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// A configuration file of this node.
    File,
    /// An API caller whose token has `agent:write` on this node.
    Administrator,
    /// An API caller that is not an `Administrator`. Version 0.7 did not store origins, so its registrations are loaded
    /// with this one.
    #[default]
    Token,
    /// The desired state from a hub.
    Hub,
    /// A `discover` block. The operator defines the checks in the block, but each discovered device supplies the
    /// address that its checks connect to.
    Discoverer,
    /// The labels and environment of a container.
    Container,
}

impl Origin {
    /// All origins.
    pub const ALL: [Origin; 6] =
        [Origin::File, Origin::Administrator, Origin::Token, Origin::Hub, Origin::Discoverer, Origin::Container];
}

/// The source of a service or check definition, and the service that the definition belongs to.
#[derive(Clone, Copy, Debug)]
pub struct DefinitionAuthor<'a> {
    /// Where the definition comes from.
    pub origin: Origin,
    /// The name of the service; empty for a check of the node.
    pub service: &'a str,
}

/// An action that the agent performs with its own privileges on behalf of a service or check definition. A connection
/// to an ordinary address is not listed here, because it is always allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrivilegedAction<'a> {
    /// Runs a program on the host or in a container.
    RunCommand,
    /// A check runs the named plugin. The plugin has its own grants, but the check's definition supplies its config.
    UsePlugin(&'a str),
    /// A check uses the value of the named `secret` block, for example by sending it to the check's target.
    ReadSecret(&'a str),
    /// Reads a file for a plugin's TLS connections: a CA, or a client certificate or its key.
    ReadTlsFile {
        /// The plugin.
        plugin: &'a str,
        /// The path of the certificate or key file.
        path: &'a str,
    },
    /// A check presents the agent's TLS certificate to its target, if `enable_agent_tls_for_checks` is set.
    PresentCertificate,
    /// An alias check copies the output of the checks that it tracks.
    CopyCheckOutput,
    /// A check sends HTTP requests to an agent's API.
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
    /// Whether configuration files may define script checks (`enable_local_script_checks` or `enable_script_checks`).
    pub from_config: bool,
    /// Whether API callers and containers may define script checks (`enable_script_checks`).
    pub from_api: bool,
}

/// The settings that decide which origins may use a declared plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginUsagePolicy {
    /// Whether the plugin has been granted access to resources outside its sandbox. If so, anyone who can define a
    /// check for the plugin can use that access through the check's config.
    pub has_grants: bool,
    /// The API callers that may use the plugin. If unset, only administrators may use a plugin that has grants, and
    /// every caller may use a plugin that has none.
    pub usable_by: Option<AllowedUsers>,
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
    /// Whose checks may refer to the secret. Checks in configuration files may do so without being listed here.
    pub usable_by: AllowedUsers,
}

/// The settings of a node that limit what definitions may do. The default is the most restrictive policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginPolicy {
    /// Which origins may define script checks.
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
    /// The ports that any service or check may connect to or expose, regardless of who defined it (`shared_ports`).
    pub shared_ports: PortRanges,
    /// The `secret` blocks, by name.
    pub secrets: BTreeMap<String, SecretFile>,
    /// The declared plugins, by name.
    pub plugins: BTreeMap<String, PluginUsagePolicy>,
}

/// Why the agent refuses to perform a privileged action for a service or check definition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// Running a command is denied. See [`PrivilegedAction::RunCommand`].
    #[error("Scripts are disabled on this agent")]
    Command,
    /// Using a plugin is denied. See [`PrivilegedAction::UsePlugin`].
    #[error(
        "Permission denied: this check may not use the plugin {plugin:?}: define the check in a \
         configuration file, or add {remedy}"
    )]
    Plugin {
        /// The name of the plugin that the check tried to use.
        plugin: String,
        /// The setting that would permit the use of the plugin.
        remedy: String,
    },
    /// Reading a secret is denied. See [`PrivilegedAction::ReadSecret`].
    #[error("Permission denied: this check may not use the secret {secret:?}: {remedy}")]
    Secret {
        /// The name of the secret that the check refers to.
        secret: String,
        /// The configuration change that would let the check use `secret`.
        remedy: String,
    },
    /// Reading a TLS file is denied. See [`PrivilegedAction::ReadTlsFile`].
    #[error(
        "Permission denied: this check may not use the file {path:?}: add it to allow.tls_files in the block of the \
         plugin {plugin:?}"
    )]
    TlsFile {
        /// The name of the plugin that the check uses.
        plugin: String,
        /// The path of the certificate or key file that the check may not use.
        path: String,
    },
    /// A check refers to a secret that no `secret` block defines.
    #[error("this agent has no secret block named {0:?}: add the block, or correct the reference")]
    UnknownSecret(String),
    /// Connecting to this port of the agent's API is denied. See [`PrivilegedAction::ConnectToApi`].
    #[error(
        "Permission denied: port {0} belongs to the agent's API: define the service in a configuration file, or add \
         the port to shared_ports"
    )]
    ApiPort(u16),
    /// Connecting to this port is denied, because it belongs to another mesh service or to its proxy. See
    /// [`PrivilegedAction::BypassProxy`].
    #[error(
        "Permission denied: port {0} belongs to another service of the mesh: deregister that service, or add the \
         port to shared_ports"
    )]
    ProxiedPort(u16),
    /// A new proxy would use this port, but an HTTP check of another service already connects to it. A check must not
    /// connect to the ports of another service's proxy, so registering the proxy would break the check.
    #[error(
        "Permission denied: an HTTP check of another service uses port {0}: deregister that check, or add the port to \
         shared_ports"
    )]
    CheckedPort(u16),
    /// Exposing this port is denied. See [`PrivilegedAction::ExposePort`].
    #[error(
        "LocalPathPort {0} is not the service's own port: add it to shared_ports, or to -shared-port of `connect proxy`"
    )]
    ExposedPort(u16),
    /// A check has too many references to secrets.
    #[error("a check can have at most {REFERENCES_MAX} references to secrets")]
    TooManyReferences,
    /// The definition is accepted, but runs without one privilege. For example, a check runs without presenting the
    /// agent's certificate.
    #[error("Permission denied")]
    Withheld,
}

impl OriginPolicy {
    /// Decides whether a definition may cause a privileged action.
    ///
    /// # Errors
    /// The action is not permitted. The message names the setting that would permit the action.
    pub fn authorize(&self, author: DefinitionAuthor<'_>, effect: PrivilegedAction<'_>) -> Result<(), Denial> {
        use Origin::{Administrator, Container, Discoverer, File, Hub, Token};
        let origin = if author.origin == Token && self.is_api_open { Administrator } else { author.origin };
        let is_operator = matches!(origin, File | Administrator);
        let is_shared = |port| self.shared_ports.contains(port);
        let is_allowed = match effect {
            PrivilegedAction::RunCommand => match origin {
                File => self.scripts.from_config || self.scripts.from_api,
                Administrator | Token | Container => self.scripts.from_api,
                // Allow the hub, because it cannot supply its own command. The hub can only refer to a command from the
                // node's `fleet` block.
                Hub => true,
                Discoverer => false,
            },
            PrivilegedAction::UsePlugin(name) => {
                self.plugins.get(name).is_none_or(|plugin| match (origin, &plugin.usable_by) {
                    (File | Discoverer, _) | (Administrator, None) => true,
                    (Hub, _) => plugin.is_usable_by_hub || !plugin.has_grants,
                    (_, Some(users)) => users.allows(author),
                    (_, None) => !plugin.has_grants,
                })
            }
            PrivilegedAction::ReadSecret(name) => {
                self.secrets.get(name).is_some_and(|secret| origin == File || secret.usable_by.allows(author))
            }
            PrivilegedAction::ReadTlsFile { plugin, path } => {
                let is_granted =
                    |plugin: &PluginUsagePolicy| plugin.tls_files.iter().any(|file| file == Path::new(path));
                // `Discoverer` is allowed, because a discovered device chooses only the address of a check, never the
                // check's TLS files.
                matches!(origin, File | Discoverer) || self.plugins.get(plugin).is_some_and(is_granted)
            }
            PrivilegedAction::PresentCertificate => origin != Hub,
            PrivilegedAction::CopyCheckOutput => is_operator,
            PrivilegedAction::CallApi => is_operator || origin == Token || origin == Hub && self.hub_may_call_api,
            PrivilegedAction::UseDefaultToken => origin == File,
            PrivilegedAction::ConnectToApi(port) => {
                origin == File || is_shared(port) || self.is_api_open && self.allows(author, PrivilegedAction::CallApi)
            }
            PrivilegedAction::BypassProxy(port) | PrivilegedAction::ExposePort(port) => is_operator || is_shared(port),
        };
        if is_allowed { Ok(()) } else { Err(self.explain_denial(author, effect)) }
    }

    /// Whether a definition may cause a privileged action. Like [`OriginPolicy::authorize`], but without the reason for
    /// a denial.
    pub fn allows(&self, author: DefinitionAuthor<'_>, effect: PrivilegedAction<'_>) -> bool {
        self.authorize(author, effect).is_ok()
    }

    /// Decides whether a check of `plugin` may use the files that its TLS settings name.
    ///
    /// # Errors
    /// A file is not permitted.
    pub fn authorize_tls_files(
        &self,
        author: DefinitionAuthor<'_>,
        plugin: &str,
        tls: Option<&PluginTls>,
    ) -> Result<(), Denial> {
        let mut files = tls.into_iter().flat_map(PluginTls::files);
        files.try_for_each(|path| self.authorize(author, PrivilegedAction::ReadTlsFile { plugin, path }))
    }

    fn explain_denial(&self, author: DefinitionAuthor<'_>, effect: PrivilegedAction<'_>) -> Denial {
        match effect {
            PrivilegedAction::RunCommand => Denial::Command,
            PrivilegedAction::UsePlugin(name) => {
                let remedy = match author.origin {
                    Origin::Hub => "the plugin to fleet.usable_plugins".to_owned(),
                    _ => format!(
                        "{:?} to usable_by in the plugin block",
                        AllowedUsers::narrowest_usable_by_entry(author).unwrap_or_default()
                    ),
                };
                Denial::Plugin { plugin: name.to_owned(), remedy }
            }
            PrivilegedAction::ReadSecret(name) if !self.secrets.contains_key(name) => {
                Denial::UnknownSecret(name.to_owned())
            }
            PrivilegedAction::ReadSecret(name) => {
                let remedy = match AllowedUsers::narrowest_usable_by_entry(author) {
                    Some(entry) => format!("add {entry:?} to usable_by in the secret block"),
                    None => "define the check in a configuration file".to_owned(),
                };
                Denial::Secret { secret: name.to_owned(), remedy }
            }
            PrivilegedAction::ReadTlsFile { plugin, path } => {
                Denial::TlsFile { plugin: plugin.to_owned(), path: path.to_owned() }
            }
            PrivilegedAction::ConnectToApi(port) => Denial::ApiPort(port),
            PrivilegedAction::BypassProxy(port) => Denial::ProxiedPort(port),
            PrivilegedAction::ExposePort(port) => Denial::ExposedPort(port),
            PrivilegedAction::PresentCertificate
            | PrivilegedAction::CopyCheckOutput
            | PrivilegedAction::CallApi
            | PrivilegedAction::UseDefaultToken => Denial::Withheld,
        }
    }
}

/// How much of an agent's API an HTTP health check may use when it calls that API. The variants are ordered from the
/// most access to the least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiAccessLevel {
    /// Unrestricted: the request is treated like any other API request.
    #[default]
    Full,
    /// Only the permissions of the request's own token. A request without a token uses the anonymous token.
    OwnToken,
    /// Only `/v1/status/`.
    StatusOnly,
}

impl ApiAccessLevel {
    /// Returns the value to send in [`ORIGIN_HEADER`], so that the request gets only this level of access. Returns
    /// `None` for full access, which needs no header.
    pub fn origin_header_value(self) -> Option<&'static str> {
        match self {
            ApiAccessLevel::Full => None,
            ApiAccessLevel::OwnToken => Some("api"),
            ApiAccessLevel::StatusOnly => Some("external"),
        }
    }

    /// Returns the access for a request with these values of [`ORIGIN_HEADER`]. The strictest value applies, so that a
    /// check's definition cannot gain access by adding its own copy of the header.
    pub fn from_origin_headers<'a>(values: impl Iterator<Item = &'a [u8]>) -> ApiAccessLevel {
        let access = |value: &[u8]| if value == b"api" { ApiAccessLevel::OwnToken } else { ApiAccessLevel::StatusOnly };
        values.map(access).max().unwrap_or_default()
    }
}

/// What one run of a check may do. The default value imposes no restrictions and provides no secrets. It suits a check
/// from a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckRunPermissions {
    /// Whether the agent's certificate is withheld from the check, so that the check cannot present it to its target.
    pub withholds_certificate: bool,
    /// How much of an agent's API the check may use.
    pub api: ApiAccessLevel,
    /// The ports of this host to which the check must not connect.
    pub closed_ports: Vec<u16>,
    /// The files of the secrets that the check refers to, by secret name.
    pub secrets: BTreeMap<String, PathBuf>,
}
