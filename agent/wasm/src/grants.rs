//! A plugin's permissions, parsed from its `allow` block. Parse errors include a valid example.
//!
//! Grants are allowlists: anything not listed is denied.

mod network;
mod url;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::{Component, PathBuf};
use std::sync::Arc;

use agent_node_rules::plugin::tls::PluginTls;

pub use network::{GrantedHosts, NetworkGrant, parse_multicast_grant};
pub(crate) use network::{canonical_host, is_special_purpose_address, may_resolve_to};
pub use url::UrlGrant;
pub(crate) use url::port_of;

/// A plugin's permissions. The default grants nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// Hosts and ports for TCP and UDP.
    pub network: Vec<NetworkGrant>,
    /// URLs for HTTP requests.
    pub urls: Vec<UrlGrant>,
    /// Directories to read.
    pub directories: Vec<DirectoryGrant>,
    /// Single files to read.
    pub files: Vec<PathBuf>,
    /// The agent's environment variables to read, by exact name.
    pub environment: Vec<String>,
    /// Hosts to ping.
    pub icmp: Vec<GrantedHosts>,
    /// Multicast groups to send to and join.
    pub multicast: Vec<SocketAddr>,
    /// Serial ports to open.
    pub serial: Vec<PathBuf>,
    /// Unix sockets to connect to.
    pub unix: Vec<PathBuf>,
    /// Paths whose file system usage the plugin may read.
    pub disks: Vec<PathBuf>,
    /// Whether the plugin may read the host's memory usage, load, uptime, CPU use, mounts and process names.
    pub system: bool,
    /// Whether the plugin may keep state between runs.
    pub state: bool,
    /// Whether HTTPS requests go through the agent's `HTTPS_PROXY`.
    pub proxy: bool,
    /// The files that any check is allowed to reference in its TLS settings. The plugin itself cannot read these files.
    pub tls_files: Vec<PathBuf>,
    /// The TLS settings for the current run, which `with_tls` adds to the grants. The caller has already authorized the
    /// files named in these settings.
    pub tls: Option<Arc<PluginTls>>,
    /// The ports of this host to which the plugin must not connect, even if a grant covers them.
    pub closed_ports: Vec<u16>,
}

impl Grants {
    /// Returns the name of the first `allow` setting in which `self` exceeds `limit`. A path is within `limit` only if
    /// `limit` lists that exact path, because a symlink under an allowed directory could point outside the directory.
    pub fn first_setting_beyond_limit(&self, limit: &Grants) -> Option<&'static str> {
        fn are_all_covered<T>(wanted: &[T], limit: &[T], covers: impl Fn(&T, &T) -> bool) -> bool {
            wanted.iter().all(|wanted| limit.iter().any(|limit| covers(limit, wanted)))
        }
        let Grants {
            network,
            urls,
            directories,
            files,
            environment,
            icmp,
            multicast,
            serial,
            unix,
            disks,
            system,
            state,
            proxy,
            tls_files,
            tls: _,
            closed_ports: _,
        } = self;
        let keys = [
            ("network", are_all_covered(network, &limit.network, NetworkGrant::covers)),
            ("urls", urls.iter().all(|url| url.is_within(limit))),
            (
                "directories",
                are_all_covered(directories, &limit.directories, |limit, wanted| limit.host == wanted.host),
            ),
            ("files", are_all_covered(files, &limit.files, PartialEq::eq)),
            ("environment", are_all_covered(environment, &limit.environment, PartialEq::eq)),
            ("icmp", are_all_covered(icmp, &limit.icmp, GrantedHosts::covers)),
            ("multicast", are_all_covered(multicast, &limit.multicast, PartialEq::eq)),
            ("serial", are_all_covered(serial, &limit.serial, PartialEq::eq)),
            ("unix", are_all_covered(unix, &limit.unix, PartialEq::eq)),
            ("disks", are_all_covered(disks, &limit.disks, PartialEq::eq)),
            ("system", !system || limit.system),
            ("state", !state || limit.state),
            ("proxy", !proxy || limit.proxy),
            ("tls_files", are_all_covered(tls_files, &limit.tls_files, PartialEq::eq)),
        ];
        keys.into_iter().find(|(_, is_within)| !is_within).map(|(key, _)| key)
    }

    /// Returns a warning for each grant that is valid, but probably does not mean what it seems to.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.urls.iter().filter_map(UrlGrant::subnet_warning)
    }

    /// Returns the grants for a run with these TLS settings.
    pub fn with_tls(&self, tls: Option<&Arc<PluginTls>>) -> Cow<'_, Grants> {
        match tls {
            None => Cow::Borrowed(self),
            Some(tls) => Cow::Owned(Grants { tls: Some(Arc::clone(tls)), ..self.clone() }),
        }
    }

    /// Whether the run has TLS pins, a CA or a client certificate. A connection without TLS would ignore these
    /// settings.
    pub(crate) fn requires_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_plugin_only_settings())
    }

    /// Returns whether `to` is an address of this host with a port that the plugin must not connect to
    /// (`closed_ports`).
    pub(crate) fn is_forbidden_local_port(&self, to: SocketAddr) -> bool {
        self.closed_ports.contains(&to.port()) && agent_runtime::dial::is_local(to.ip())
    }

    /// Whether an IP address or subnet in `allow.network` grants the socket address `to`.
    pub fn allows_address(&self, to: SocketAddr) -> bool {
        self.network.iter().any(|grant| grant.allows(to))
    }

    /// Whether `allow.network` grants the address `to`, which was resolved from the canonical host name `name`.
    pub(crate) fn allows_resolved_address(&self, name: &str, to: SocketAddr) -> bool {
        self.network.iter().any(|grant| grant.allows_resolved_address(name, to))
    }

    /// Whether `allow.network` limits the addresses to which the canonical host `name` of a granted URL may resolve.
    /// It does if it lists addresses for the URL's port, and does not list the name. Other entries are unrelated.
    pub(crate) fn restricts_addresses_of(&self, name: &str, port: u16) -> bool {
        let hosts = || self.network.iter().filter(|grant| grant.allows_port(port)).map(|grant| &grant.hosts);
        hosts().any(|hosts| matches!(hosts, GrantedHosts::Range(_)))
            && !hosts().any(|hosts| matches!(hosts, GrantedHosts::Name(granted) if granted == name))
    }

    /// Whether the plugin may look up `name` in DNS in order to connect to it. `name` must be normalized with
    /// `canonical_host`.
    ///
    /// Lookups are restricted because a DNS query can leak data from the sandbox. A grant for a host name allows only
    /// the lookup of that name. A grant for an IP address or subnet has to allow every lookup, because any name might
    /// resolve to a granted address.
    pub(crate) fn allows_dns_lookup(&self, name: &str) -> bool {
        self.network.iter().any(|grant| grant.hosts.allows_lookup(name))
    }

    /// Returns whether this URL may be requested. The scheme, host and port must match a grant, and the path must be
    /// under that grant's path.
    pub(crate) fn allows_url(&self, scheme: &str, host: &str, port: u16, path: &str) -> bool {
        self.urls.iter().any(|grant| grant.allows(scheme, host, port, path))
    }
}

/// Read-only access to a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryGrant {
    /// The absolute path on the host.
    pub host: PathBuf,
    /// The absolute path at which the plugin sees the directory.
    pub guest: String,
}

impl DirectoryGrant {
    /// Parses `/etc/ssl/certs`, which is mounted at the same path, or `/srv/data=/data`, which is mounted at `/data`.
    /// The directory need not exist yet, because it is opened when a run uses it.
    pub fn parse(text: &str) -> Result<DirectoryGrant, GrantError> {
        let wrong = |why: &str| {
            GrantError(format!(
                "allow.directories {text:?}: {why}; write a path such as \"/etc/ssl/certs\", or \"/srv/data=/data\" to mount it at /data"
            ))
        };
        let (host, guest) = text.split_once('=').unwrap_or((text, text));
        for (path, whose) in [(host, "the path"), (guest, "the path inside the plugin")] {
            if !path.starts_with('/') {
                return Err(wrong(&format!("{whose} must be absolute")));
            }
            if path.split('/').any(|segment| segment == "..") || path.contains('\0') {
                return Err(wrong(&format!("{whose} must not contain ..")));
            }
        }
        Ok(DirectoryGrant { host: host.into(), guest: guest.to_owned() })
    }
}

/// Parses an entry of a setting such as `allow.files` or `allow.serial`, which `key` names. Such a grant covers exactly
/// one path.
pub fn parse_exact_path_grant(key: &str, text: &str) -> Result<PathBuf, GrantError> {
    let path = PathBuf::from(text);
    let is_plain = !text.contains(['\0', '*']) && path.components().all(|part| part != Component::ParentDir);
    match path.is_absolute() && is_plain {
        true => Ok(path),
        false => Err(GrantError(format!("allow.{key} {text:?}: write an absolute path without .. or wildcards"))),
    }
}

/// Checks the name of an environment variable to grant: 1 to 255 characters of `A-Z`, `a-z`, `0-9` and `_`.
pub fn parse_environment_grant(name: &str) -> Result<String, GrantError> {
    let plain = (1..=255).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    match plain {
        true => Ok(name.to_owned()),
        false => Err(GrantError(format!(
            "allow.environment {name:?}: not a valid variable name; write an exact name such as \"REDIS_PASSWORD\" (no patterns)"
        ))),
    }
}

/// An invalid grant. The message includes a valid example.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrantError(pub(crate) String);

#[cfg(test)]
mod tests;
