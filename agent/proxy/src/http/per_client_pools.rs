//! Per-client pools, also called private pools: connections that belong to one client.
//!
//! NTLM and Negotiate authenticate a connection, not a request. Once a client has used either scheme, its requests use
//! only upstream connections that no other client shares. Those connections close with the client's own connection.

use std::sync::Arc;

use hyper::header::{AUTHORIZATION, HeaderMap};
use parking_lot::Mutex;

use super::Pool;

/// The maximum number of pools that one client has to itself. Each pool is for one address.
const POOLS_MAX: usize = 16;

/// Whether a request uses NTLM, Negotiate or Kerberos. These schemes authenticate the whole connection.
pub(super) fn uses_connection_based_auth(headers: &HeaderMap) -> bool {
    let schemes = headers.get_all(AUTHORIZATION).iter().map(|value| value.as_bytes().trim_ascii_start());
    let mut schemes = schemes.filter_map(|value| value.split(u8::is_ascii_whitespace).next());
    schemes
        .any(|scheme| [&b"ntlm"[..], b"negotiate", b"kerberos"].iter().any(|known| scheme.eq_ignore_ascii_case(known)))
}

/// The upstream connection pools that belong to one client connection. The connection's requests carry this value in
/// their `extensions`.
///
/// Each entry holds the ID of a shared pool, and the pool that this client uses in its place.
#[derive(Clone, Default)]
pub(crate) struct PerClientPools(Arc<Mutex<Vec<(super::pool::PoolId, Arc<Pool>)>>>);

impl PerClientPools {
    /// Whether this client already has its own pool to use in place of the `shared` pool.
    pub fn has_own_pool_for(&self, shared: &Pool) -> bool {
        self.0.lock().iter().any(|(id, _)| id.refers_to(shared))
    }

    /// Returns the client's own pool for the address of `shared`, and creates that pool if necessary.
    pub(super) fn get_or_create_own_pool_for(&self, shared: &Pool) -> Arc<Pool> {
        let mut pools = self.0.lock();
        if let Some((_, pool)) = pools.iter().find(|(id, _)| id.refers_to(shared)) {
            return Arc::clone(pool);
        }
        if pools.len() == POOLS_MAX {
            pools.remove(0);
        }
        let pool = Arc::new(shared.new_per_client_pool());
        pools.push((shared.id(), Arc::clone(&pool)));
        pool
    }
}
