//! The typed client, with one module per group of endpoints.

pub mod agent;
pub mod catalog;
pub mod health;
pub mod kv;
pub mod session;
pub mod status;
mod wire;

use std::sync::Arc;

use agent_compat::go::escape_path;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Call, Config, Error, HttpTransport, RawResponse, Request, Transport};

/// A client for the HTTP API of lictor or Consul. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Transport>,
}

impl Client {
    /// A client over any transport.
    pub fn new(transport: impl Transport + 'static) -> Client {
        Client { transport: Arc::new(transport) }
    }

    /// A client over HTTP, HTTPS or a Unix socket. Connections are opened per request, so the agent need not be up yet.
    ///
    /// # Errors
    /// Fails if [`HttpTransport::new`] fails: a certificate or key file is unusable.
    pub async fn connect(config: Config) -> Result<Client, Error> {
        HttpTransport::new(config).await.map(Client::new)
    }

    /// The KV store.
    pub fn kv(&self) -> kv::Kv<'_> {
        kv::Kv(self)
    }

    /// Sessions, which hold locks on keys.
    pub fn sessions(&self) -> session::Sessions<'_> {
        session::Sessions(self)
    }

    /// The catalog of nodes and services.
    pub fn catalog(&self) -> catalog::Catalog<'_> {
        catalog::Catalog(self)
    }

    /// The health of nodes and services.
    pub fn health(&self) -> health::Health<'_> {
        health::Health(self)
    }

    /// The local agent, with its services and checks.
    pub fn agent(&self) -> agent::Agent<'_> {
        agent::Agent(self)
    }

    /// The Raft status.
    pub fn status(&self) -> status::Status<'_> {
        status::Status(self)
    }

    /// Builds a request to any endpoint. The response must have status 200 and a JSON body.
    pub fn json<T: DeserializeOwned + 'static>(&self, call: Call) -> Request<T> {
        self.request(call, |raw| raw.json())
    }

    /// Builds a request to any endpoint. `decode` receives every response, regardless of its HTTP status.
    pub fn request<T>(
        &self,
        call: Call,
        decode: impl Fn(RawResponse) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Request<T> {
        Request::new(self.clone(), call, Arc::new(decode))
    }

    /// Sends an untyped request, and returns the response whatever its status.
    ///
    /// # Errors
    /// No complete response arrived.
    pub async fn send(&self, call: Call) -> Result<RawResponse, Error> {
        self.transport.send(call).await
    }

    /// Builds a request for a list or map. Go may encode an empty list or map as `null`, so `null` is accepted.
    fn collection_request<T: DeserializeOwned + Default + 'static>(&self, call: Call) -> Request<T> {
        self.request(call, |raw| raw.json().map(Option::unwrap_or_default))
    }

    /// Builds a request for a single record, which the agent returns as a list with one element.
    fn single_record_request<T: DeserializeOwned + 'static>(&self, call: Call) -> Request<Option<T>> {
        self.request(call, |raw| Ok(raw.optional::<Vec<T>>()?.into_iter().flatten().next()))
    }

    /// A request whose response body is ignored.
    fn request_ignoring_response_body(&self, call: Call) -> Request<()> {
        self.request(call, |raw| raw.ok().map(drop))
    }
}

/// Builds a call to `path/name`. Escapes `name`, because it comes from the user.
fn build_call_with_name(method: &'static str, path: &str, name: &str) -> Call {
    Call::new(method, format!("{path}/{}", escape_path(name)))
}

fn encode_json_body(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("request types have only string keys")
}
