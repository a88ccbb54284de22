//! A server that verifies every connection, and callers that speak its wire protocols.

use std::io;

use agent_cluster::rpc::frame::ReplyHead;
use agent_cluster::wan::exchange::{
    Handshake, RequestEnvelope, WanInvitation, WanRequest, read_message, split_message, write_message,
};
use agent_http::message::Request;
use agent_http::message::authorize::Authorizer;
use agent_tls::test_files::Files;
use agent_tls::{AgentTls, AgentTlsSettings};
use agent_wan_rules::{PoolUpdates, Server};
use bytes::Bytes;
use hyper::{HeaderMap, Method};
use quinn::crypto::rustls::QuicClientConfig;
use serde_json::Value;

use super::*;
use crate::agent::disks::SystemDisks;

/// A running server on a loopback address of its own.
pub struct SecuredServer {
    pub agent: Agent,
    pub rpc: SocketAddr,
    pub wan: SocketAddr,
}

impl SecuredServer {
    pub async fn start(agent_tls: AgentTlsSettings, adjust: impl FnOnce(&mut Settings)) -> SecuredServer {
        let host = real::address::unique_address();
        let rpc = SocketAddr::from((host, 8300));
        let wan = SocketAddr::from((host, 8302));
        let mut settings = Settings::single_server("one", NODE_ID, SocketAddr::from((host, 0)), 1);
        (settings.rpc_bind, settings.rpc_address) = (rpc, rpc);
        (settings.wan.bind, settings.wan.advertise, settings.wan.is_open) = (wan, wan, true);
        settings.config.agent_tls = AgentTlsSettings { is_server: true, verify_incoming: true, ..agent_tls };
        adjust(&mut settings);
        let parts = AgentDependencies {
            disks: Arc::new(SystemDisks::default()),
            prober: Arc::new(SystemProber::default()),
            plugins: None,
            notification_sender: None,
            log: None,
            updates: None,
            measures_memory: false,
        };
        let secured = SecuredServer { agent: Agent::start(settings, Env::real(), parts).await.unwrap(), rpc, wan };
        secured.api().wan.watch_listening_port().wait_for(Option::is_some).await.unwrap();
        secured
    }

    pub fn api(&self) -> &Arc<ServerApi> {
        self.agent.server().unwrap()
    }

    /// Calls the HTTP API. Returns the JSON body on success, and the status code on failure.
    pub async fn call(&self, token: &str, method: Method, path: &str, body: Value) -> Result<Value, u16> {
        let request =
            Request::new(method, &path.parse().unwrap(), &HeaderMap::new(), body.to_string().into(), None).unwrap();
        let request = Request { authorizer: Authorizer::new(token.to_owned()), ..request };
        let response = agent_endpoints::respond_to_forwarded_request(Arc::clone(self.api()), request).await;
        match response.status.as_u16() {
            200 => Ok(serde_json::from_slice(response.body_bytes()).unwrap()),
            status => Err(status),
        }
    }
}

/// Returns TLS settings that verify servers and name no certificate file.
pub fn built_in_ca_tls() -> AgentTlsSettings {
    let datacenter = "dc1".to_owned();
    let domain = "consul".to_owned();
    AgentTlsSettings { verify_outgoing: true, verify_server_name: true, datacenter, domain, ..Default::default() }
}

/// Returns the settings of `built_in_ca_tls` plus a new certificate for `name`.
pub fn tls_with_certificate(files: &Files, name: &str) -> AgentTlsSettings {
    files.write_certificate(name, &files.issue(name));
    let cert_file = files.path(&format!("{name}.pem"));
    let key_file = files.path(&format!("{name}.key"));
    AgentTlsSettings { cert_file, key_file, ca_file: files.path("ca.pem"), ..built_in_ca_tls() }
}

/// A QUIC connection to the WAN port.
pub struct WanCaller {
    pub connection: quinn::Connection,
    /// The caller's CA, as DER.
    pub authority: Vec<u8>,
}

impl WanCaller {
    pub async fn connect(settings: &AgentTlsSettings, to: SocketAddr) -> Result<WanCaller, quinn::ConnectionError> {
        let tls = AgentTls::open(settings.clone(), None).await.unwrap().build_wan_tls().await.unwrap().unwrap();
        let config = quinn::ClientConfig::new(Arc::new(
            QuicClientConfig::try_from(tls.client_config_for_wan_pool().unwrap()).unwrap(),
        ));
        let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let connection = endpoint.connect_with(config, to, "server").unwrap().await?;
        Ok(WanCaller { connection, authority: tls.authority.to_vec() })
    }

    /// Performs the handshake as a server of `datacenter`.
    pub async fn send_handshake(&self, datacenter: &str, invitation: Option<WanInvitation>) -> Result<(), String> {
        let server = Server {
            name: format!("caller.{datacenter}").into(),
            life: 1,
            datacenter: datacenter.into(),
            id: "caller".into(),
            address: self.connection.remote_address(),
            leaves: false,
            tags: Arc::new([("lictor".to_owned(), env!("CARGO_PKG_VERSION").to_owned())].into()),
        };
        self.send(Vec::new(), WanRequest::Handshake(Box::new(Handshake { server, cluster: None, invitation }))).await
    }

    /// Sends a WAN request (`asks`) with an empty `PoolUpdates` as its payload. `through` lists the servers to forward
    /// it through; if it is empty, the connected server responds itself.
    ///
    /// On failure, returns the server's reason for the rejection, or the string `disconnected` if the connection or
    /// stream broke off.
    pub async fn send(&self, through: Vec<Arc<str>>, asks: WanRequest<'_>) -> Result<(), String> {
        let has_response = !matches!(asks, WanRequest::Pool);
        let exchange = async {
            let (mut to, mut from) = self.connection.open_bi().await?;
            write_message(&mut to, &RequestEnvelope { through, asks }, &PoolUpdates::default().encode([0; 32])).await?;
            read_message(&mut from).await
        };
        let response: Bytes = match exchange.await {
            // The response to a ping is empty.
            Ok(response) if response.is_empty() => return Ok(()),
            // Only the fleet answers in JSON, once the port has passed the request on.
            Ok(response) if response.starts_with(b"{") => return Ok(()),
            Ok(response) => response,
            // This message gets no response, so the end of the stream does not show whether it was accepted. However,
            // the server closes the connection if it rejects the message. Find out by sending another request on the
            // same connection.
            Err(error) if !has_response && error.kind() == io::ErrorKind::UnexpectedEof => {
                return Box::pin(self.send(Vec::new(), WanRequest::Exchange))
                    .await
                    .or_else(|why| if why == "disconnected" { Err(why) } else { Ok(()) });
            }
            Err(_) => return Err("disconnected".to_owned()),
        };
        match split_message(&response).unwrap().0 {
            ReplyHead::Refused(why) => Err(why.into_owned()),
            _ => Ok(()),
        }
    }
}
