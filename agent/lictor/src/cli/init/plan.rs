//! Decides this host's role and settings from the flags, the invitation and the existing configuration. Writes nothing.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use agent_cli::host_token::SERVICE_CONFIG_DIR;
use agent_compat::goflag::ParsedFlags;
use agent_core::ca::enrollment::check_node_name;
use agent_core::ca::invitation::{Invitation, Invitee, InviteeSettings, check_site_eligibility};
use agent_daemon::auto_join::SiteServers;
use agent_daemon::config::{self, Config};
use agent_fleet_records::release::ReleaseKey;
use agent_runtime::durable_file::read_bounded;
use agent_runtime::env::hostname;
use agent_runtime::host_memory;
use agent_runtime::interfaces::mac_address_toward;
use agent_tls::HostPort;
use agent_tls::proxy::ProxySettings;

use super::error::InitError;
use super::render::{GENERATED_FILES, GeneratedFile};

const DATA_DIR_DEFAULT: &str = "/var/lib/lictor";

/// A host with at most this much memory gets the `edge` profile.
const SMALL_HOST_MEMORY_BYTES_MAX: u64 = 512 << 20;

/// The flags of `init`.
#[derive(Default)]
pub(super) struct Options {
    pub config_dir: PathBuf,
    pub data_dir: Option<String>,
    pub datacenter: Option<String>,
    pub node: Option<String>,
    pub bind: Option<String>,
    /// Whether `-role` is `server`; `None` without the flag.
    pub is_server: Option<bool>,
    pub addresses: Vec<String>,
    pub release_keys: Vec<ReleaseKey>,
    pub hcl: Option<String>,
    /// The invitation. `None` if none is given, or if its file does not exist.
    pub invitation: Option<Invitation>,
    pub invitation_file: Option<PathBuf>,
    pub starts: bool,
    pub allows_repair: bool,
    pub allows_dns: bool,
}

impl Options {
    pub(super) fn from_flags(flags: &ParsedFlags) -> Result<Options, InitError> {
        let text = |name: &str| flags.last(name).filter(|text| !text.is_empty()).map(str::to_owned);
        let absolute = |path: &str| std::path::absolute(path).map_err(InitError::failed_to_read(Path::new(path)));
        let invitation_file = flags.last("join-file").map(absolute).transpose()?;
        let invitation = match (flags.last("join"), &invitation_file) {
            (Some(_), Some(_)) => return Err(InitError::Flags("-join and -join-file cannot be combined")),
            // Reject an empty `-join`, so that an unset shell variable does not lead to a new cluster.
            (Some(""), None) => return Err(InitError::Flags("-join is empty: pass the output of `lictor invite`")),
            (Some(line), None) => Some(Invitation::parse(line)?),
            (None, Some(file)) => read_invitation(file)?,
            (None, None) => None,
        };
        let data_dir = text("data-dir").as_deref().map(absolute).transpose()?;
        Ok(Options {
            config_dir: absolute(text("config-dir").as_deref().unwrap_or(SERVICE_CONFIG_DIR))?,
            data_dir: data_dir.map(|path| path.components().collect::<PathBuf>().to_string_lossy().into_owned()),
            datacenter: text("datacenter").map(|name| name.to_ascii_lowercase()),
            node: text("node"),
            bind: text("bind"),
            is_server: match flags.last("role") {
                None => None,
                Some(role @ ("server" | "client")) => Some(role == "server"),
                Some(_) => return Err(InitError::Flags("-role must be server or client")),
            },
            addresses: flags.all("address").to_vec(),
            release_keys: flags
                .all("release-key")
                .iter()
                .map(|key| key.parse::<ReleaseKey>())
                .collect::<Result<_, _>>()?,
            hcl: Some(flags.all("hcl").join("\n")).filter(|text| !text.is_empty()),
            invitation,
            invitation_file,
            starts: flags.bool("start"),
            allows_repair: flags.bool("allow-repair"),
            allows_dns: flags.bool("allow-dns"),
        })
    }
}

/// Reads the invitation in `file`. Returns `None` if the file does not exist, because an earlier `init` may have erased
/// the file.
fn read_invitation(file: &Path) -> Result<Option<Invitation>, InitError> {
    let bytes = match read_bounded(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(InitError::failed_to_read(file))?,
    };
    let text =
        agent_compat::text::decode(&bytes).map_err(|error| InitError::failed_to_read(file)(io::Error::other(error)))?;
    Ok(Some(Invitation::parse(&text)?))
}

/// How this host obtains its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EnrollmentKind {
    /// The first server of a new cluster.
    FirstServer,
    /// A server or client agent that a member of the cluster has invited.
    Member(Invitation, InviteeSettings),
    /// The first server of a secondary datacenter.
    Secondary(Invitation),
    /// The first server of a site.
    Site(Invitation),
    /// A client agent of a site, which joins with the hub's invitation.
    SiteClient(Invitation),
}

impl EnrollmentKind {
    fn of(options: &Options) -> Result<EnrollmentKind, InitError> {
        let wants_client = options.is_server == Some(false);
        let Some(invitation) = options.invitation.clone() else {
            return match &options.invitation_file {
                Some(file) => Err(InitError::failed_to_read(file)(rustix::io::Errno::NOENT.into())),
                None if wants_client => Err(InitError::Flags("a client agent needs an invitation: add -join")),
                None => Ok(EnrollmentKind::FirstServer),
            };
        };
        if invitation.is_site {
            return Ok(if wants_client {
                EnrollmentKind::SiteClient(invitation)
            } else {
                EnrollmentKind::Site(invitation)
            });
        }
        let membership = invitation.membership.clone().ok_or(InitError::UnsecuredCluster)?;
        match (membership.invitee, options.is_server) {
            (Invitee::Datacenter, Some(false)) => Err(InitError::OtherRole("the first server of a datacenter")),
            (Invitee::Datacenter, _) if membership.primary.is_empty() => Err(InitError::NoReplication),
            (Invitee::Datacenter, _) if membership.primary == invitation.datacenter => {
                Ok(EnrollmentKind::Secondary(invitation))
            }
            (Invitee::Datacenter, _) => Err(InitError::NotFromPrimary(membership.primary)),
            _ if !membership.is_secured && membership.primary.is_empty() => Err(InitError::UnsecuredCluster),
            (Invitee::Server, Some(false)) => Err(InitError::OtherRole("a server")),
            (Invitee::Client, Some(true)) => Err(InitError::OtherRole("a client agent")),
            _ => Ok(EnrollmentKind::Member(invitation, membership)),
        }
    }

    pub(super) fn invitation(&self) -> Option<&Invitation> {
        match self {
            EnrollmentKind::FirstServer => None,
            EnrollmentKind::Member(invitation, _)
            | EnrollmentKind::Secondary(invitation)
            | EnrollmentKind::Site(invitation)
            | EnrollmentKind::SiteClient(invitation) => Some(invitation),
        }
    }

    pub(super) fn is_server(&self) -> bool {
        match self {
            EnrollmentKind::FirstServer | EnrollmentKind::Secondary(_) | EnrollmentKind::Site(_) => true,
            EnrollmentKind::Member(_, membership) => membership.invitee == Invitee::Server,
            EnrollmentKind::SiteClient(_) => false,
        }
    }

    /// Whether this host forms a new cluster.
    pub(super) fn is_first_server(&self) -> bool {
        matches!(self, EnrollmentKind::FirstServer | EnrollmentKind::Secondary(_) | EnrollmentKind::Site(_))
    }

    /// The primary datacenter, if this host is in a secondary.
    pub(super) fn primary(&self) -> Option<&str> {
        match self {
            EnrollmentKind::Secondary(invitation) => Some(&invitation.datacenter),
            EnrollmentKind::Member(_, membership) => Some(&*membership.primary).filter(|name| !name.is_empty()),
            EnrollmentKind::FirstServer | EnrollmentKind::Site(_) | EnrollmentKind::SiteClient(_) => None,
        }
    }

    pub(super) fn is_site_node(&self) -> bool {
        match self {
            EnrollmentKind::FirstServer | EnrollmentKind::Secondary(_) => false,
            EnrollmentKind::Member(_, membership) => membership.is_at_site,
            EnrollmentKind::Site(_) | EnrollmentKind::SiteClient(_) => true,
        }
    }

    fn datacenter(&self, wanted: Option<String>, node: &str) -> Result<String, InitError> {
        match (self, wanted) {
            (EnrollmentKind::Member(Invitation { datacenter, .. }, _), Some(wanted)) if wanted != *datacenter => {
                Err(InitError::OtherDatacenter { invited: datacenter.clone(), wanted })
            }
            (EnrollmentKind::Member(invitation, _), _) => Ok(invitation.datacenter.clone()),
            (EnrollmentKind::Secondary(_), wanted) => {
                wanted.ok_or(InitError::Flags("the invitation is for a new datacenter: name it with -datacenter"))
            }
            (EnrollmentKind::Site(invitation), wanted) => {
                let site = wanted.unwrap_or_else(|| node.split('.').next().unwrap_or(node).to_ascii_lowercase());
                check_site_eligibility(&invitation.datacenter, &site, "")?;
                Ok(site)
            }
            (EnrollmentKind::FirstServer | EnrollmentKind::SiteClient(_), wanted) => {
                Ok(wanted.unwrap_or_else(|| "dc1".to_owned()))
            }
        }
    }
}

/// Everything that determines the files of a new host.
pub(super) struct Plan {
    pub kind: EnrollmentKind,
    pub config_dir: PathBuf,
    pub data_dir: PathBuf,
    pub node: String,
    /// The datacenter. For a client agent of a site, the real name may be unknown until the site's server reports it.
    pub datacenter: String,
    /// Whether a flag or a file has named the datacenter.
    pub is_datacenter_chosen: bool,
    /// Whether a flag or a file has named the node.
    is_node_chosen: bool,
    /// For a client agent of a site: the RPC addresses of its servers.
    pub site_servers: Vec<SocketAddr>,
    pub bind: Option<String>,
    pub wan_addresses: Vec<String>,
    /// Replaces `wan_addresses` if those name only this server.
    pub own_wan_address: Option<IpAddr>,
    /// The keys that may sign releases. They come only from the flags, because the hub must not choose them.
    pub release_keys: Vec<ReleaseKey>,
    /// The proxy variables to keep for a site's server.
    pub proxy: Option<[String; 2]>,
    pub uses_edge_profile: bool,
    pub allows_repair: bool,
    pub allows_dns: bool,
    pub hcl: Option<String>,
    /// The configuration files that `init` does not own.
    other_files: Vec<PathBuf>,
}

impl Plan {
    pub(super) fn new(options: &Options) -> Result<Plan, InitError> {
        let kind = EnrollmentKind::of(options)?;
        if !options.addresses.is_empty() && (!kind.is_server() || kind.is_site_node()) {
            return Err(InitError::Flags("-address applies only to the servers of a hub: remove it"));
        }
        if !options.release_keys.is_empty() && !kind.is_site_node() {
            return Err(InitError::Flags("-release-key applies only to the nodes of a site: remove it"));
        }
        if options.allows_repair && !kind.is_site_node() {
            return Err(InitError::Flags("-allow-repair applies only to the nodes of a site: remove it"));
        }
        if options.allows_dns && (!kind.is_server() || kind.primary().is_some()) {
            return Err(InitError::Flags(
                "-allow-dns applies only to a server of the primary datacenter, and from there to every agent: remove it",
            ));
        }
        let other_files = operator_config_files(&options.config_dir)?;
        let keys = ["data_dir", "node_name", "datacenter", "bind_addr", "profile", "wan.proxy"];
        let [data_dir, node, datacenter, bind, profile, proxy] = config::read_string_settings(&other_files, keys)?;
        let choose = |flag, given: &Option<String>, key, written: Option<String>| match (given.clone(), written) {
            (Some(given), Some(written)) if given != written => {
                Err(InitError::FlagConflict { flag, given, key, written, directory: options.config_dir.clone() })
            }
            (given, written) => Ok(given.or(written)),
        };
        let data_dir = choose("data-dir", &options.data_dir, "data_dir", data_dir)?;
        let node = choose("node", &options.node, "node_name", node)?;
        let is_node_chosen = node.is_some();
        let node = node.unwrap_or_else(hostname);
        check_node_name(&node).map_err(InitError::NodeName)?;
        let datacenter = datacenter.map(|name| name.to_ascii_lowercase());
        let datacenter = choose("datacenter", &options.datacenter, "datacenter", datacenter)?;
        let wan_addresses = match &kind {
            EnrollmentKind::Member(_, membership) if options.addresses.is_empty() => membership.wan_addresses.clone(),
            _ => options.addresses.clone(),
        };
        Ok(Plan {
            config_dir: options.config_dir.clone(),
            data_dir: data_dir.as_deref().unwrap_or(DATA_DIR_DEFAULT).into(),
            is_datacenter_chosen: datacenter.is_some(),
            is_node_chosen,
            site_servers: Vec::new(),
            datacenter: kind.datacenter(datacenter, &node)?,
            bind: choose("bind", &options.bind, "bind_addr", bind)?,
            proxy: (kind.is_server() && kind.is_site_node() && proxy.is_none())
                .then(ProxySettings::environment_variables)
                .filter(|[url, _]| !url.is_empty() && !ProxySettings::new(url, "").is_malformed()),
            uses_edge_profile: profile.is_none() && is_small_host(),
            release_keys: options.release_keys.clone(),
            hcl: options.hcl.clone(),
            allows_repair: options.allows_repair,
            allows_dns: options.allows_dns,
            kind,
            node,
            wan_addresses,
            own_wan_address: None,
            other_files,
        })
    }

    /// Keeps later servers from inheriting this server's IP address. Sites then learn the addresses of all servers.
    pub(super) fn separate_own_address(&mut self, config: &Config) {
        if let [only] = &self.wan_addresses[..]
            && let Some(own) = as_own_wan_address(config, only)
        {
            (self.wan_addresses, self.own_wan_address) = (Vec::new(), Some(own));
        }
    }

    /// A device that has its server's host name got it from a disk image, and is named after its MAC address too.
    pub(super) fn use_site_servers(&mut self, SiteServers { addresses, names }: SiteServers) {
        if !self.is_node_chosen
            && names.contains(&self.node.to_lowercase())
            && let Some([.., a, b, c]) = addresses.iter().find_map(|server| mac_address_toward(server.ip()))
        {
            self.node = format!("{}-{a:02x}{b:02x}{c:02x}", self.node);
        }
        self.site_servers = addresses;
    }

    /// The directory in which a hub's templates may write.
    pub(super) fn template_dir(&self) -> PathBuf {
        let mut path = self.data_dir.components().collect::<PathBuf>().into_os_string();
        path.push("-files");
        path.into()
    }

    /// Returns the configuration that the agent will load. Fails if other configuration files weaken or contradict the
    /// settings that `init` generates in `files`.
    pub(super) fn validate(&self, files: &[GeneratedFile]) -> Result<Config, InitError> {
        let unwritten = files.iter().filter(|file| file.name.ends_with(".hcl"));
        let unwritten: Vec<(&str, &str)> = unwritten.map(|file| (file.name, file.text.as_str())).collect();
        let config = config::load_with_in_memory_files(&unwritten, &self.other_files)?.config;
        // Load only the generated files, without `init.local.hcl`, to find the values that `init` itself has chosen.
        let own: Vec<_> =
            unwritten.iter().copied().filter(|(name, _)| *name != super::render::EXTRA_HCL_FILE).collect();
        match first_overridden_setting(&self.kind, &config::load_with_in_memory_files(&own, &[])?.config, &config) {
            Some(setting) => Err(InitError::ManagedSetting { setting, directory: self.config_dir.clone() }),
            None => Ok(config),
        }
    }
}

fn first_overridden_setting(kind: &EnrollmentKind, own: &Config, merged: &Config) -> Option<&'static str> {
    let tls = &merged.agent_tls;
    let acl = &merged.access;
    let verification =
        |Config { agent_tls: tls, .. }: &Config| (tls.verify_incoming, tls.verify_outgoing, tls.verify_server_name);
    let overridden = [
        ("data_dir", merged.data_dir != own.data_dir),
        ("node_name", merged.identity.node_name != own.identity.node_name),
        ("datacenter", merged.identity.datacenter != own.identity.datacenter),
        ("server", merged.server.enabled != own.server.enabled),
        ("bootstrap or bootstrap_expect", merged.server.bootstrap || merged.server.bootstrap_expect != 0),
        ("acl.enabled or acl.default_policy", (acl.enabled, acl.default) != (own.access.enabled, own.access.default)),
        ("acl.tokens.initial_management", acl.first_secret != own.access.first_secret),
        ("primary_datacenter", acl.primary != own.access.primary),
        ("acl.enable_token_replication", own.access.copies && !acl.copies),
        // The operator's files must not set their own gossip key. The exception is `EnrollmentKind::FirstServer`, which
        // may be replacing a lost cluster and then needs the old key. A site gets no such exception, because all sites
        // built from one disk image would then share a key.
        ("encrypt", merged.gossip.key != own.gossip.key && *kind != EnrollmentKind::FirstServer),
        ("an encrypt_verify option", !(merged.gossip.verify_incoming && merged.gossip.verify_outgoing)),
        ("disable_keyring_file", !merged.gossip.keyring_file),
        ("an invitation in retry_join", merged.gossip.invitation.is_some()),
        ("a verify option", verification(merged) != verification(own)),
        (
            "a certificate file for RPC",
            [&tls.cert_file, &tls.ca_file, &tls.ca_path].iter().any(|file| !file.is_empty()),
        ),
    ];
    overridden.into_iter().find_map(|(setting, is_overridden)| is_overridden.then_some(setting))
}

pub(super) fn operator_config_files(directory: &Path) -> Result<Vec<PathBuf>, InitError> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(InitError::failed_to_write(directory))?,
    };
    // Like the agent, skip the directory's other files, such as backups.
    let is_config = |path: &Path| {
        path.extension().is_some_and(|it| ["hcl", "json"].iter().any(|known| it.eq_ignore_ascii_case(known)))
    };
    let is_other =
        |path: &PathBuf| path.is_file() && is_config(path) && !GENERATED_FILES.iter().any(|name| path.ends_with(name));
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_other).collect();
    files.sort();
    Ok(files)
}

/// Returns the IP address in `text`, if this server advertises it to other datacenters.
pub(super) fn as_own_wan_address(config: &Config, text: &str) -> Option<IpAddr> {
    let given = HostPort::parse(text, agent_wan_rules::dialing::PORT)?;
    let own = config.wan.advertise.unwrap_or(config.network.advertise);
    given.ip().filter(|ip| *ip == own && config.network.ports.serf_wan == Some(given.port))
}

fn is_small_host() -> bool {
    let memory = host_memory::read();
    [memory.total, memory.cgroup].into_iter().flatten().any(|bytes| bytes <= SMALL_HOST_MEMORY_BYTES_MAX)
}
