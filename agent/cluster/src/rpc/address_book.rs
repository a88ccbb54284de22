//! The current addresses of servers, by node ID.
//!
//! The addresses come from gossip, because the addresses in the Raft membership are outdated if the servers moved while
//! they were down. Raft looks up an address for every message, so the addresses are cached until the gossip roster
//! changes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use agent_core::leader::autopilot::GossipServer;
use agent_core::leader::reconcile::GossipPresence;
use arc_swap::ArcSwap;

use crate::acl::ServerAdmission;
use crate::gossip::{GossipHandle, Roster, roster};

/// The addresses of the datacenter's servers, by node ID. Empty until `set_gossip_source` has supplied the gossip pool.
#[derive(Default)]
pub struct AddressBook {
    source: OnceLock<GossipSource>,
    page: ArcSwap<CachedAddresses>,
}

struct GossipSource {
    gossip: GossipHandle,
    datacenter: String,
    admission: Arc<ServerAdmission>,
}

/// The server addresses from one version of the gossip member list.
#[derive(Default)]
struct CachedAddresses {
    /// The roster's version.
    version: u64,
    servers: BTreeMap<String, GossipServer>,
}

impl CachedAddresses {
    fn of(roster: &Roster, datacenter: &str) -> CachedAddresses {
        let servers = roster::servers_in_datacenter(roster, datacenter).into_iter().map(|candidate| candidate.server);
        // Include only servers that are alive in gossip, because any other server may have changed its address.
        let heard = servers.filter(|server| server.presence == GossipPresence::Alive);
        CachedAddresses { version: roster.version, servers: heard.map(|server| (server.id.clone(), server)).collect() }
    }
}

impl AddressBook {
    /// Sets the gossip pool whose roster supplies the addresses.
    pub fn set_gossip_source(&self, gossip: GossipHandle, datacenter: String, admission: Arc<ServerAdmission>) {
        // `set` cannot fail, because this method is called only once, at startup.
        let _ = self.source.set(GossipSource { gossip, datacenter, admission });
    }

    /// The address of the server with this node ID, if it is alive in gossip and admitted there. Any host can claim
    /// the node ID of a server that is down.
    pub fn address_of(&self, node_id: &str) -> Option<SocketAddr> {
        let GossipSource { gossip, datacenter, admission } = self.source.get()?;
        let roster = gossip.roster();
        if self.page.load().version != roster.version {
            self.page.store(Arc::new(CachedAddresses::of(&roster, datacenter)));
        }
        let page = self.page.load();
        page.servers.get(node_id).filter(|server| admission.admits(&roster, server)).map(|server| server.address)
    }
}
