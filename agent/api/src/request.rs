//! Typed requests: a call, its options, and the decoder of its response.

use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::BoxFuture;

use crate::{BlockingQuery, Call, ChangeStreams, Client, Error, RawResponse};

/// How long to wait for a lagging server. After a stream signals a change, the query fetches the new result. The server
/// that answers may not have applied the change yet.
const SERVER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

type Decoder<T> = Arc<dyn Fn(RawResponse) -> Result<T, Error> + Send + Sync>;

/// A request with a result of type `T`. Await it to send it once, or call [`Request::watch`].
#[must_use = "a request is only sent when it is awaited"]
pub struct Request<T> {
    client: Client,
    call: Call,
    max_stale: Duration,
    decode: Decoder<T>,
}

/// A result with its index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response<T> {
    /// The value of `X-Consul-Index`; 0 if the endpoint does not support blocking.
    pub index: u64,
    /// The decoded result.
    pub value: T,
}

impl<T> Request<T> {
    pub(crate) fn new(client: Client, call: Call, decode: Decoder<T>) -> Self {
        Request { client, call, max_stale: Duration::ZERO, decode }
    }

    /// Adds a query parameter.
    pub fn with(self, key: &str, value: impl Into<String>) -> Self {
        Request { call: self.call.with(key, value), ..self }
    }

    /// Sends the request to another datacenter. An empty name has no effect.
    pub fn datacenter(self, name: &str) -> Self {
        self.with_nonempty_parameter("dc", name)
    }

    /// Filters a list by an expression such as `Meta.env == "prod"`. An empty expression has no effect.
    pub fn filter(self, expression: &str) -> Self {
        self.with_nonempty_parameter("filter", expression)
    }

    /// Sorts a list by round-trip time from a node, or from `_agent`. An empty name has no effect.
    pub fn near(self, node: &str) -> Self {
        self.with_nonempty_parameter("near", node)
    }

    /// Restricts a list to nodes with this metadata.
    pub fn node_meta(self, key: &str, value: &str) -> Self {
        self.with("node-meta", format!("{key}:{value}"))
    }

    /// Lets any server respond, even without a leader.
    pub fn stale(self) -> Self {
        self.with("stale", "")
    }

    /// Lets any server respond, but repeats the read on the leader if the responding server lags by more than `limit`.
    /// A `limit` of zero has no effect.
    pub fn max_stale(self, limit: Duration) -> Self {
        Request { max_stale: limit, ..self }
    }

    /// Makes the leader confirm its leadership with a quorum before it responds.
    pub fn consistent(self) -> Self {
        self.with("consistent", "")
    }

    /// Turns a read into a blocking query.
    pub fn watch(self) -> BlockingQuery<T>
    where
        T: 'static,
    {
        let request = Arc::new(self);
        BlockingQuery::from_fn(move |index, wait| {
            let request = Arc::clone(&request);
            Box::pin(async move { request.send_blocking(index, wait).await })
        })
    }

    /// Turns a read into a blocking query that waits on a connection shared with other queries. Behaves like
    /// [`Request::watch`] if the agent does not support shared connections.
    pub fn watch_over(self, streams: Arc<ChangeStreams>) -> BlockingQuery<T>
    where
        T: 'static,
    {
        let call = if self.max_stale.is_zero() { self.call.clone() } else { self.call.clone().with("stale", "") };
        let shared = Arc::new((self, call, streams, tokio::sync::Mutex::new(None)));
        BlockingQuery::from_fn(move |index, wait| {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (request, call, streams, subscription) = &*shared;
                // If the agent rejects one query, it ends the stream for all queries that share it. A query whose
                // request fails must therefore leave the stream. To ensure this, move the subscription out of `slot`,
                // and put it back only on success. An early return drops the subscription, which unsubscribes the
                // query.
                let mut slot = subscription.lock().await;
                let mut subscription = slot.take();
                let started = tokio::time::Instant::now();
                if index != 0 && !streams.wait_for_change(&mut subscription, call, index, wait).await {
                    return request.send_blocking(index, wait).await;
                }
                let index = if started.elapsed() < wait && subscription.is_some() { index } else { 0 };
                let _permit = streams.acquire_fetch_permit().await;
                let response = request.send_blocking(index, SERVER_CATCH_UP_TIMEOUT).await?;
                *slot = subscription;
                Ok(response)
            })
        })
    }

    /// Sends the request, and returns the index along with the result.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn send(&self) -> Result<Response<T>, Error> {
        self.send_blocking(0, Duration::ZERO).await
    }

    async fn send_blocking(&self, index: u64, wait: Duration) -> Result<Response<T>, Error> {
        let raw = send_raw(&self.client, self.call.clone().blocking(index, wait), self.max_stale).await?;
        Ok(Response { index: raw.index(), value: (self.decode)(raw)? })
    }

    pub(crate) fn with_nonempty_parameter(self, key: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.with(key, value) }
    }
}

/// Sends a call. If `max_stale` permits, tries a stale read first. The future is boxed, so that its code is compiled
/// once rather than for each response type.
fn send_raw(client: &Client, call: Call, max_stale: Duration) -> BoxFuture<'_, Result<RawResponse, Error>> {
    Box::pin(async move {
        if !max_stale.is_zero() && call.method == "GET" {
            let raw = client.send(call.clone().with("stale", "")).await?;
            if raw.last_contact() <= max_stale {
                return Ok(raw);
            }
        }
        client.send(call).await
    })
}

impl<T: Send + 'static> IntoFuture for Request<T> {
    type Output = Result<T, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.send().await?.value) })
    }
}
