//! The name resolution trait shared by sockets and HTTP. Tests substitute their own resolver.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;

/// The pending result of a DNS lookup.
pub type LookupFuture = Pin<Box<dyn Future<Output = io::Result<Vec<IpAddr>>> + Send>>;

/// Resolves host names.
pub trait NameResolver: Send + Sync {
    /// Returns the addresses of a name, in the order to try them. The run's wall time limit applies.
    fn lookup(&self, name: &str) -> LookupFuture;
}

/// The host's resolver.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl NameResolver for SystemResolver {
    fn lookup(&self, name: &str) -> LookupFuture {
        let name = name.to_owned();
        Box::pin(async move {
            let found = agent_runtime::resolver::resolve(&name, 0).await?;
            Ok(found.iter().map(|address| address.ip().to_canonical()).collect())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_system_resolver_resolves_localhost() {
        let found = SystemResolver.lookup("localhost").await.unwrap();
        assert!(!found.is_empty() && found.iter().all(IpAddr::is_loopback), "{found:?}");
    }
}
