//! Remembers which transport works for each address of a pool member or a cluster peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use agent_uplink::{Transport, TransportChoice, Uplink};
use parking_lot::Mutex;

/// The maximum number of addresses whose transport is remembered. Any other address is tried over QUIC first.
const REMEMBERED_ADDRESSES_MAX: usize = 1_024;

/// Maps each dialed address to its transport choice. An address with the default choice has no entry.
#[derive(Default)]
pub(super) struct TransportChoices(Mutex<BTreeMap<SocketAddr, TransportChoice>>);

impl TransportChoices {
    /// The transport to try first.
    pub fn preferred(&self, address: SocketAddr) -> Transport {
        self.0.lock().get(&address).copied().unwrap_or_default().preferred()
    }

    /// Records that an outbound connection has completed its handshake.
    pub fn record_connected(&self, uplink: &Uplink) {
        self.update(uplink.address(), |choice| choice.record_connected(uplink.transport()));
    }

    /// Records that an outbound connection has ended.
    pub fn record_disconnected(&self, uplink: &Uplink, lasted: Duration, keep_alive: Duration) {
        self.update(uplink.address(), |choice| choice.record_outcome(uplink.connection_outcome(lasted, keep_alive)));
    }

    fn update(&self, address: SocketAddr, change: impl FnOnce(&mut TransportChoice)) {
        let mut choices = self.0.lock();
        let mut choice = choices.remove(&address).unwrap_or_default();
        change(&mut choice);
        if choice != TransportChoice::default() {
            if choices.len() == REMEMBERED_ADDRESSES_MAX {
                choices.pop_first();
            }
            choices.insert(address, choice);
        }
    }
}
