//! Where a runner gets its data: the agent that it is part of, or an agent that it reaches over HTTP.

use std::sync::Arc;

use agent_api::{ChangeStreams, Client, Error, RawResponse, Response};
use agent_core::store::Watch;
use agent_render::{Dependency, Value};
use agent_runtime::env::BoxFuture;

/// The result of a query.
pub struct Fetched {
    /// The value for templates.
    pub(crate) value: Value,
    /// The response from which the value was decoded.
    pub(crate) response: RawResponse,
}

/// The result of a request that does not block.
pub type ReadResult = Result<Response<Fetched>, Error>;

/// The last response to a query, which outlasts a restart.
pub trait SavedResponse: Send + Sync {
    /// Returns the status and the body.
    fn load(&self) -> Option<(u16, Vec<u8>)>;

    /// Replaces or removes the response.
    fn save(&self, response: Option<&RawResponse>) -> BoxFuture<'_, ()>;
}

/// The source of the data that templates read.
pub trait DataSource: Send + Sync {
    /// Returns the API client for queries.
    fn client(&self) -> Client;

    /// Returns the source for a template that has its own token. Only an agent's configuration can set one.
    fn with_token(&self, _token: &str) -> Option<Arc<dyn DataSource>> {
        None
    }

    /// The agent's node name, if it is known without a request.
    fn node_name(&self) -> Option<&str> {
        None
    }

    /// Whether every response says if ACLs have filtered it. Consul does not tell a caller without a token, and before
    /// version 1.11 tells nobody.
    fn marks_filtered_results(&self) -> bool {
        self.streams().is_none()
    }

    /// Whether [`DataSource::subscribe_during`] currently reports every change of a dependency. If not, its watcher uses
    /// a blocking query.
    fn notifies_of_changes(&self, _: &Dependency) -> bool {
        false
    }

    /// Runs `read`, and returns subscriptions of which one resolves when the result may have changed.
    fn subscribe_during<'a>(&'a self, read: BoxFuture<'a, ReadResult>) -> BoxFuture<'a, (ReadResult, Box<[Watch]>)> {
        Box::pin(async { (read.await, Box::default()) })
    }

    /// Returns the saved response of a dependency in another datacenter. With it, a template can follow its other data
    /// after a restart while that datacenter is unreachable.
    fn saved_response(&self, _: &Dependency) -> Option<Box<dyn SavedResponse>> {
        None
    }

    /// The `/v1/stream` connections that blocking queries share, if this source is reached over the network.
    fn streams(&self) -> Option<Arc<ChangeStreams>> {
        None
    }

    /// Resolves when requests switch to another token, which may have different permissions.
    fn token_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Waits until it is safe to render the templates with the KV keys that they have read.
    ///
    /// A hub's new revision may update the keys first and the templates later. In between, the old templates must not
    /// use the new keys, so the future stays pending.
    fn wait_until_keys_usable(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Whether `dependency` reads KV keys. If so, [`DataSource::wait_until_keys_usable`] must succeed before its value is
/// used.
pub(crate) fn reads_keys(dependency: &Dependency) -> bool {
    matches!(dependency.query(), Dependency::Key { .. } | Dependency::Keys { .. })
}

/// An agent that is reached over its HTTP API.
pub struct RemoteDataSource {
    /// The API client that sends the queries.
    pub client: Client,
    /// The streams on which the agent reports changes.
    pub streams: Arc<ChangeStreams>,
}

impl DataSource for RemoteDataSource {
    fn client(&self) -> Client {
        self.client.clone()
    }

    fn streams(&self) -> Option<Arc<ChangeStreams>> {
        Some(Arc::clone(&self.streams))
    }
}
