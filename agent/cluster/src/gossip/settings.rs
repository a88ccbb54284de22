//! Gossip settings derived from the agent's configuration, including Consul's member tags.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_core::API_VERSION;
use agent_core::gossip::config::RECONNECT_TIMEOUT;
use agent_core::gossip::{self, Key, KeyRing, NodeId, Tags, Timing};
use agent_core::leader::autopilot::CLUSTER_TAG;
use agent_core::level::{LEVEL_TAG, Level, WANTS_TAG};

use super::files::Files;

/// Addresses that are tried until one answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryJoin {
    /// Hosts, with or without a port.
    pub addresses: Vec<String>,
    /// Time between two attempts.
    pub interval: Duration,
    /// How many attempts may fail; zero never gives up.
    pub attempts_max: u32,
}

/// The identity that a member advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The node name.
    pub name: String,
    /// The node id, a UUID in text form.
    pub id: String,
    /// The data centre.
    pub datacenter: String,
    /// The port of its RPC when it is a server.
    pub server_port: Option<u16>,
    /// Whether it may elect itself.
    pub bootstrap: bool,
    /// How many servers it waits for; zero when it does not.
    pub expect: u32,
    /// The cluster it is a member of.
    pub cluster: Option<u128>,
    /// Which commands and messages it understands.
    pub level: Level,
    /// The level that it has the data centre go to; zero when it waits for none.
    pub wants: Level,
    /// The port on which it answers other data centres, once it does.
    pub wan_port: Option<u16>,
}

impl MemberIdentity {
    /// The member's tags, as Consul's agents set them, with the protocol versions that Consul's clients expect.
    pub fn tags(&self) -> BTreeMap<String, String> {
        let mut tags = BTreeMap::new();
        let mut set = |name: &str, value: String| tags.insert(name.to_owned(), value);
        set("acls", "0".to_owned());
        set("build", format!("{API_VERSION}:"));
        set("dc", self.datacenter.clone());
        set("id", self.id.clone());
        set("lictor", env!("CARGO_PKG_VERSION").to_owned());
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
        if let Some(cluster) = self.cluster {
            set(CLUSTER_TAG, format!("{cluster:032x}"));
        }
        for (name, number) in [("expect", self.expect), (LEVEL_TAG, self.level), (WANTS_TAG, self.wants)] {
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
    /// Who we are.
    pub identity: MemberIdentity,
    /// Where to listen; port zero lets the system choose.
    pub bind: SocketAddr,
    /// Where others reach us; port zero is the one that is listened on.
    pub advertise: SocketAddr,
    /// How fast the pool runs.
    pub timing: Timing,
    /// Networks members may come from; empty lets everyone in.
    pub allowed: Vec<Cidr>,
    /// The key of `encrypt`, used until there is a file of keys.
    pub key: Option<Key>,
    /// Refuses plain packets while there are keys.
    pub verify_incoming: bool,
    /// Seals what is sent while there are keys.
    pub verify_outgoing: bool,
    /// How long failed members are remembered.
    pub reconnect_timeout: Duration,
    /// Where keys and peers are kept; `None` keeps nothing.
    pub data_dir: Option<PathBuf>,
    /// Whether keys are kept in a file.
    pub keyring_file: bool,
    /// Joins its peers again although it left.
    pub rejoin_after_leave: bool,
    /// Addresses to join at the start; the agent does not start if none answers.
    pub start_join: Vec<String>,
    /// Addresses to join as soon as one answers.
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

    /// Where its files are.
    pub(super) fn files(&self) -> Option<Files> {
        self.data_dir.as_deref().map(Files::below)
    }

    /// What the machine is told.
    pub(super) fn machine(&self, bound: SocketAddr, keys: KeyRing, wall_ms: u64) -> gossip::Config {
        let MemberIdentity { name, id, datacenter, .. } = &self.identity;
        let id = uuid::Uuid::parse_str(id).unwrap_or_default().as_u128();
        let port = if self.advertise.port() == 0 { bound.port() } else { self.advertise.port() };
        let address = SocketAddr::new(self.advertise.ip(), port);
        let tags = Tags::new(self.identity.tags()).unwrap_or_else(|error| {
            // Only a very long name of a data centre makes them too large; without tags nobody knows what we are.
            tracing::error!(%error, "this agent's metadata is too large for a gossip message: choose a shorter datacenter name");
            Tags::default()
        });
        gossip::Config {
            tags,
            incarnation: wall_ms,
            timing: self.timing,
            allowed: self.allowed.clone(),
            keys,
            verify_incoming: self.verify_incoming,
            verify_outgoing: self.verify_outgoing,
            reconnect_timeout: self.reconnect_timeout,
            tombstone_timeout: self.reconnect_timeout,
            ..gossip::Config::lan(name, NodeId(id), address, &format!("lan.{datacenter}"))
        }
    }
}
