//! Connections that belong to one client.
//!
//! NTLM and Negotiate authenticate a connection, not a request. Once a client has used either scheme, its requests use
//! only upstream connections that no other client shares. Those connections close with the client's own connection.

use std::sync::Arc;

use hyper::header::{AUTHORIZATION, HeaderMap};
use parking_lot::Mutex;

use super::Pool;

/// The maximum number of private pools per client. Each pool is for one address.
const POOLS_MAX: usize = 16;

/// Whether a request starts or continues the authentication of its connection.
pub(super) fn authenticates_connection(headers: &HeaderMap) -> bool {
    let schemes = headers.get_all(AUTHORIZATION).iter().map(|value| value.as_bytes().trim_ascii_start());
    let mut schemes = schemes.filter_map(|value| value.split(u8::is_ascii_whitespace).next());
    schemes
        .any(|scheme| [&b"ntlm"[..], b"negotiate", b"kerberos"].iter().any(|known| scheme.eq_ignore_ascii_case(known)))
}

/// The private pools of one client connection, each with the ID of the shared pool that it replaces. The connection's
/// requests carry this value as an extension.
#[derive(Clone, Default)]
pub(crate) struct PrivatePools(Arc<Mutex<Vec<(super::pool::PoolId, Arc<Pool>)>>>);

impl PrivatePools {
    /// Whether the client already has a private pool for the address of the `shared` pool.
    pub fn has_replacement_for(&self, shared: &Pool) -> bool {
        self.0.lock().iter().any(|(id, _)| id.refers_to(shared))
    }

    /// Returns the client's private replacement for a shared pool.
    pub(super) fn replacement_for(&self, shared: &Pool) -> Arc<Pool> {
        let mut pools = self.0.lock();
        if let Some((_, pool)) = pools.iter().find(|(id, _)| id.refers_to(shared)) {
            return Arc::clone(pool);
        }
        if pools.len() == POOLS_MAX {
            pools.remove(0);
        }
        let pool = Arc::new(shared.new_private());
        pools.push((shared.id(), Arc::clone(&pool)));
        pool
    }
}
