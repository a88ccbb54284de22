//! The `wan` tagged addresses, at which other datacenters reach nodes and service instances.

use std::sync::Arc;

use super::{Node, Service};

/// The WAN address tags, in order of preference.
pub const WAN_TAGS: [&str; 3] = ["wan", "wan_ipv4", "wan_ipv6"];

impl Node {
    /// Returns the node with its address replaced by its WAN address, if the node has a WAN address.
    pub fn with_wan_address(self: &Arc<Self>) -> Arc<Node> {
        let tagged = WAN_TAGS.iter().find_map(|tag| self.tagged_addresses.get(*tag));
        match tagged.filter(|address| **address != self.address) {
            Some(address) => Arc::new(Node { address: address.clone(), ..Node::clone(self) }),
            None => Arc::clone(self),
        }
    }
}

impl Service {
    /// Returns the instance with its address and port replaced by its WAN address and port, if the instance has a WAN
    /// address.
    pub fn with_wan_address(self: &Arc<Self>) -> Arc<Service> {
        let Some(tagged) = WAN_TAGS.iter().find_map(|tag| self.tagged_addresses.get(*tag)) else {
            return Arc::clone(self);
        };
        let port = if tagged.port == 0 { self.port } else { tagged.port };
        Arc::new(Service { address: tagged.address.clone(), port, ..Service::clone(self) })
    }
}
