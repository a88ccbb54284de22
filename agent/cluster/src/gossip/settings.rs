//! Gossip settings derived from the agent's configuration, including Consul's member tags.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_core::API_VERSION;
use agent_core::acl::server_credential::CREDENTIAL_TAG;
use agent_core::ca::rotation::CA_GOSSIP_TAG;
use agent_core::leader::autopilot::CLUSTER_TAG;
use agent_core::level::{LEVEL_TAG, Level, REQUESTED_LEVEL_TAG};
use agent_core::peer_version::{VERSION_TAG, check_peer_version};
use agent_core::sites::NON_DEFAULT_AGENT_PORTS_TAG;
use agent_gossip as gossip;
use agent_gossip::config::RECONNECT_TIMEOUT;
use agent_gossip::{Key, KeyRing, NodeId, Tags, Timing};

use super::files::GossipFiles;

/// Join addresses that are retried until one responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryJoin {
    /// Hosts, with or without a port.
    pub addresses: Vec<String>,
    /// Time between two attempts.
    pub interval: Duration,
    /// The maximum number of failed attempts; zero for no limit.
    pub attempts_max: u32,
}

/// The identity that a member advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The node name.
    pub name: String,
    /// The node ID, as a UUID string.
    pub id: String,
    /// The datacenter.
    pub datacenter: String,
    /// The RPC port, if the member is a server.
    pub server_port: Option<u16>,
    /// Whether the server may elect itself leader.
    pub bootstrap: bool,
    /// The number of servers to wait for before bootstrapping; zero to not wait.
    pub expect: u32,
    /// The cluster ID.
    pub cluster: Option<u128>,
    /// The member's feature level: the commands and messages that it supports.
    pub level: Level,
    /// The feature level that this member wants the datacenter to reach; zero for none. The leader acts on this
    /// request.
    pub wants: Level,
    /// The port for WAN connections from other datacenters, once the member accepts such connections.
    pub wan_port: Option<u16>,
    /// The fingerprint of a server's CA. Set only after a CA rotation.
    pub ca: Option<String>,
    /// The name of the release that the agent runs in place of its installed version.
    pub release: Option<String>,
    /// The non-default ports on which this agent listens. `site forward` must not connect to an agent's ports, and the
    /// site learns from this list which further ports to refuse.
    pub unusual_ports: BTreeSet<u16>,
    /// The proofs that a repair of this server has replaced earlier clusters.
    pub retires: Vec<String>,
    /// Whether a hub has removed or replaced this server's site. The client agents then look for a successor.
    pub is_unregistered: bool,
    /// How long a client agent may be failed before it counts as having left.
    pub reconnect_timeout: Option<Duration>,
    /// Whether this server has `limits.request_limits`. Client agents then do not prefer it as the leader.
    pub has_request_limits: bool,
    /// The credential of a server that the leader may have to add. See [`crate::acl::ServerAdmission`].
    pub credential: Option<String>,
}

/// The tag of a server with `limits.request_limits`.
pub(super) const REQUEST_LIMITS_TAG: &str = "request_limits";

impl MemberIdentity {
    /// The member's tags, as Consul's agents set them, with the protocol versions that Consul's clients expect.
    pub fn tags(&self) -> BTreeMap<String, String> {
        let mut tags = BTreeMap::new();
        let mut set = |name: &str, value: String| tags.insert(name.to_owned(), value);
        set("acls", "0".to_owned());
        set("build", format!("{API_VERSION}:"));
        set("dc", self.datacenter.clone());
        set("id", self.id.clone());
        set(VERSION_TAG, env!("CARGO_PKG_VERSION").to_owned());
        set("segment", String::new());
        set("vsn", "2".to_owned());
        set("vsn_max", "3".to_owned());
        set("vsn_min", "2".to_owned());
        match self.server_port {
            Some(port) => {
                set("role", "consul".to_owned());
                set("port", port.to_string());
                set("raft_vsn", "3".to_owned());
            }
            None => {
                set("role", "node".to_owned());
            }
        }
        if self.bootstrap {
            set("bootstrap", "1".to_owned());
        }
        if let Some(port) = self.wan_port {
            set("wan_join_port", port.to_string());
        }
        if let Some(ca) = &self.ca {
            set(CA_GOSSIP_TAG, ca.clone());
        }
        if let Some(timeout) = self.reconnect_timeout {
            set("rc_tm", format!("{}ms", timeout.as_millis()));
        }
        if self.has_request_limits {
            set(REQUEST_LIMITS_TAG, "1".to_owned());
        }
        if let Some(credential) = &self.credential {
            set(CREDENTIAL_TAG, credential.clone());
        }
        if self.is_unregistered {
            set("unregistered", "1".to_owned());
        }
        if !self.retires.is_empty() {
            set("retires", self.retires.join(","));
        }
        if let Some(release) = &self.release {
            set("release", release.clone());
        }
        if !self.unusual_ports.is_empty() {
            set(NON_DEFAULT_AGENT_PORTS_TAG, Vec::from_iter(self.unusual_ports.iter().map(u16::to_string)).join(","));
        }
        if let Some(cluster) = self.cluster {
            set(CLUSTER_TAG, format!("{cluster:032x}"));
        }
        for (name, number) in [("expect", self.expect), (LEVEL_TAG, self.level), (REQUESTED_LEVEL_TAG, self.wants)] {
            if number > 0 {
                set(name, number.to_string());
            }
        }
        tags
    }
}

/// The settings of one pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolSettings {
    /// This member's identity.
    pub identity: MemberIdentity,
    /// The listen address; port zero selects an ephemeral port.
    pub bind: SocketAddr,
    /// The advertised address; port zero means the bound port.
    pub advertise: SocketAddr,
    /// The gossip intervals and timeouts.
    pub timing: Timing,
    /// The networks that members may connect from. If it is empty, [`agent_gossip::admission`] decides.
    pub allowed: Vec<Cidr>,
    /// Whether an empty `allowed` admits the whole internet, even without a key.
    pub accepts_any_address: bool,
    /// The key from `encrypt`, used until a keyring file exists.
    pub key: Option<Key>,
    /// Whether to reject unencrypted packets while the keyring has keys.
    pub verify_incoming: bool,
    /// Whether to encrypt outgoing packets while the keyring has keys.
    pub verify_outgoing: bool,
    /// How long failed members are retained.
    pub reconnect_timeout: Duration,
    /// The directory for the keyring and peers; `None` disables persistence.
    pub data_dir: Option<PathBuf>,
    /// Whether the keyring is stored in a file.
    pub keyring_file: bool,
    /// Whether to rejoin the previous peers even after a graceful leave.
    pub rejoin_after_leave: bool,
    /// Addresses to join at startup. The agent does not start if none responds.
    pub start_join: Vec<String>,
    /// Addresses to retry until one responds.
    pub retry_join: RetryJoin,
}

impl PoolSettings {
    /// Settings with Consul's LAN timing, no join addresses and no data directory.
    pub fn lan(identity: MemberIdentity, address: SocketAddr) -> PoolSettings {
        PoolSettings {
            identity,
            bind: address,
            advertise: address,
            timing: Timing::LAN,
            allowed: Vec::new(),
            accepts_any_address: false,
            key: None,
            verify_incoming: true,
            verify_outgoing: true,
            reconnect_timeout: RECONNECT_TIMEOUT,
            data_dir: None,
            keyring_file: true,
            rejoin_after_leave: false,
            start_join: Vec::new(),
            retry_join: RetryJoin { addresses: Vec::new(), interval: Duration::from_secs(30), attempts_max: 0 },
        }
    }

    /// The paths of the keyring file and the saved member list; `None` if there is no data directory.
    pub(super) fn files(&self) -> Option<GossipFiles> {
        self.data_dir.as_deref().map(GossipFiles::in_data_dir)
    }

    /// Builds the configuration of the gossip state machine.
    pub(super) fn gossip_config(&self, bound: SocketAddr, keys: KeyRing, wall_ms: u64) -> gossip::Config {
        let MemberIdentity { name, id, datacenter, .. } = &self.identity;
        let id = uuid::Uuid::parse_str(id).unwrap_or_default().as_u128();
        let port = if self.advertise.port() == 0 { bound.port() } else { self.advertise.port() };
        let address = SocketAddr::new(self.advertise.ip(), port);
        let tags = Tags::new(self.identity.tags()).unwrap_or_else(|error| {
            // The tags exceed the size limit only if the datacenter name is very long. Log an error, because without
            // tags other members do not know this agent's role.
            tracing::error!(%error, "this agent's metadata is too large for a gossip message: choose a shorter datacenter name");
            Tags::default()
        });
        gossip::Config {
            tags,
            incarnation: wall_ms,
            timing: self.timing,
            allowed: self.allowed.clone(),
            accepts_any_address: self.accepts_any_address,
            refuse_version: |name, tags| Some(check_peer_version(name, tags.get(VERSION_TAG)).err()?.to_string()),
            keys,
            verify_incoming: self.verify_incoming,
            verify_outgoing: self.verify_outgoing,
            reconnect_timeout: self.reconnect_timeout,
            tombstone_timeout: self.reconnect_timeout,
            ..gossip::Config::lan(name, NodeId(id), address, &format!("lan.{datacenter}"))
        }
    }
}
