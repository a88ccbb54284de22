//! Handles the RPCs of other agents on a server: Raft, forwarded HTTP requests, catalog updates and DNS.
//!
//! The calling agents send these RPCs through the RPC connection pool.

use std::net::IpAddr;
use std::sync::Arc;

use agent_cluster::catalog::{decode_with_index, encode_with_index};
use agent_cluster::load_shedding::rate::RateLimitKind;
use agent_cluster::load_shedding::{ResponseBudget, TunnelSlot};
use agent_cluster::peering;
use agent_cluster::rpc::frame::{DnsAnswer, DnsQuestion, ProxyAddress};
use agent_cluster::rpc::tunnel::TunnelTarget;
use agent_cluster::rpc::{CatalogRequestHead, DnsHead, HttpHead, RpcHandlers};
use agent_cluster::wan::{RemoteDnsQuery, RemoteError};
use agent_core::ca::identity::{Principal, RpcOperation, is_rpc_authorized};
use agent_core::encoding;
use agent_core::forwarding::timeouts::DNS_CACHE_FALLBACK_DELAY;
use agent_core::migration::IMPORT_PENDING_MESSAGE;
use agent_core::state::Command;
use agent_dns::{DnsResponder, RemoteLookup, remote_query};
use agent_fleet_records::forward::ForwardRequest;
use agent_http::message::{ApiError, Request, Response, Sender};
use agent_local::sync::RaftCatalog;
use agent_mesh_rules::peering::{PeerHandshake, PeerInfo};
use agent_raft::{Consensus, Rpc, RpcRejection};
use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::telemetry::{Counter, RequestId};
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;

use crate::fleet::site::clients::handle_join_application;
use crate::fleet::site::forward::{at_hub, at_site};
use crate::fleet::site::{diagnostics, node_status, node_values};
use crate::forwarding::decline_without_leader;
use crate::{ServerApi, audit, enrollment, respond_to_forwarded_request};

/// A server's handlers for RPCs from other agents.
pub struct ServerRpcHandlers {
    /// The consensus handle.
    pub consensus: Consensus,
    /// The HTTP API.
    pub api: Arc<ServerApi>,
    /// Reads and writes the catalog on behalf of client agents.
    pub catalog: Arc<RaftCatalog>,
    /// Answers DNS questions.
    pub dns: DnsResponder,
}

impl ServerRpcHandlers {
    /// Serves a forwarded HTTP request. If the request comes from outside this datacenter, the `set_sender` callback
    /// records that in the request.
    fn serve_http(
        &self,
        head: HttpHead<'_>,
        body: Bytes,
        set_sender: impl FnOnce(Request) -> Request,
    ) -> BoxFuture<'static, Response> {
        audit::serve_forwarded_request(&self.api, head, |head| {
            let id = head.request_id().or_else(RequestId::generate);
            match head.into_http_request(body) {
                Ok(request) => {
                    with_request_id(id, respond_to_forwarded_request(Arc::clone(&self.api), set_sender(request)))
                }
                Err(error) => Box::pin(std::future::ready(error.response())),
            }
        })
    }

    /// Counts a request against `limits.request_limits`.
    fn admit_request(&self, budget: RateLimitKind) -> Result<(), String> {
        let api = &self.api;
        // Reject the request if this server cannot write to its disk and another server is the leader. The error makes
        // the client agent try another server.
        if api.consensus.leader_if_local_disk_is_faulty().is_some() {
            return Err("this server's disk accepts no writes".to_owned());
        }
        if api.store.is_import_pending() {
            return Err(IMPORT_PENDING_MESSAGE.to_owned());
        }
        api.limits.rates.admit(budget, api.env.now(), &api.metrics).map_err(|error| error.to_string())
    }
}

impl RpcHandlers for ServerRpcHandlers {
    fn counted(&self, counter: Counter) {
        self.api.agent.metrics.increment(counter);
    }

    fn trusts_public_address(&self, address: IpAddr) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            // After a restart, Raft's messages can arrive before gossip has found the other servers.
            self.consensus.servers().iter().any(|server| server.address.ip() == address.to_canonical())
                || self.api.gossip.inspect(move |gossip| gossip.trusts_address(address)).await.unwrap_or(false)
        })
    }

    fn raft(&self, rpc: Rpc, message: Bytes) -> BoxFuture<'static, Result<Vec<u8>, RpcRejection>> {
        let consensus = self.consensus.clone();
        Box::pin(async move { consensus.handle(rpc, &message).await })
    }

    fn transfer_from_server(&self, node: &str) {
        self.consensus.record_transfer_from(node);
    }

    fn http(&self, head: HttpHead<'_>, body: Bytes) -> BoxFuture<'static, Response> {
        let may_decline = head.may_be_declined();
        let response = self.serve_http(head, body, |request| request);
        if may_decline { Box::pin(decline_without_leader(self.consensus.clone(), response)) } else { response }
    }

    fn handle_http_from_remote(
        &self,
        peer: Option<Arc<str>>,
        head: HttpHead<'_>,
        body: Bytes,
    ) -> BoxFuture<'static, Response> {
        let client = head.peer;
        let agent = head.agent.into();
        let sender = match peer {
            Some(name) => Sender::Peer { client, agent, name },
            None => Sender::Datacenter { client, agent },
        };
        self.serve_http(head, body, |request| Request { sender, ..request })
    }

    fn catalog(
        &self,
        who: Option<&Principal>,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        if let Err(error) = self.admit_request(if matches!(head, CatalogRequestHead::Write) {
            RateLimitKind::Write
        } else {
            RateLimitKind::Read
        }) {
            return Box::pin(std::future::ready(Err(error)));
        }
        let catalog = Arc::clone(&self.catalog);
        let who = who.cloned();
        let token = token.to_owned();
        let api = Arc::clone(&self.api);
        Box::pin(async move { handle_catalog_rpc(&api, &catalog, who.as_ref(), &token, head, payload).await })
    }

    fn node_tokens(&self, node: Option<&str>, request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        if let Err(error) = self.admit_request(RateLimitKind::Read) {
            return Box::pin(std::future::ready(Err(error)));
        }
        let api = Arc::clone(&self.api);
        let node = node.map(str::to_owned);
        Box::pin(async move { crate::acl::node_tokens::handle_token_request(&api, node.as_deref(), &request).await })
    }

    fn gossip_key(&self, is_from_server: bool, request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let api = Arc::clone(&self.api);
        Box::pin(async move {
            let request = encoding::from_bytes(&request).map_err(|error| error.to_string())?;
            crate::keyring::handle_key_request(&api, is_from_server, request).await.map_err(|error| error.to_string())
        })
    }

    fn enroll(&self, request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let api = Arc::clone(&self.api);
        Box::pin(async move {
            let Ok(application) = serde_json::from_slice(&request) else {
                return enrollment::handle_enroll_request(&api, &request).await.map_err(|error| error.to_string());
            };
            serde_json::to_vec(&handle_join_application(&api, application).await).map_err(|error| error.to_string())
        })
    }

    fn forward_dns_if_remote(
        &self,
        token: &str,
        head: &DnsHead,
        packet: &Bytes,
    ) -> Option<BoxFuture<'static, Result<DnsAnswer, String>>> {
        let must_wait = self.api.access.must_resolve_dns_tokens(&self.api.store, token);
        if !must_wait && remote_dns_target(&self.api, &self.dns, token, head, packet).is_none() {
            return None;
        }
        let api = Arc::clone(&self.api);
        let dns = self.dns.clone();
        let token = token.to_owned();
        let question = DnsQuestion { head: head.clone(), packet: packet.clone() };
        Some(with_request_id(
            RequestId::of_packet(packet),
            Box::pin(async move {
                api.access.resolve_dns_tokens(&api.store, &token).await;
                let Some(elsewhere) = remote_dns_target(&api, &dns, &token, &question.head, &question.packet) else {
                    return dns.answer(&token, &question.head, &question.packet, false);
                };
                match elsewhere {
                    RemoteLookup::Datacenter(datacenter) => {
                        let query = remote_query(datacenter, question.clone(), token.clone(), &api.access);
                        match api
                            .wan
                            .query_dns_with_cache(RemoteDnsQuery {
                                stale_after: Some(DNS_CACHE_FALLBACK_DELAY),
                                ..query
                            })
                            .await
                        {
                            Err(RemoteError::NoPath) => dns.answer(&token, &question.head, &question.packet, false),
                            result => result.map_err(|error| error.to_string()),
                        }
                    }
                    RemoteLookup::Query(query) => match api.wan.execute_remote_prepared_query(&query, &token).await {
                        Ok(Some(found)) => {
                            dns.answer_with_failover_result(&question.head, &question.packet, &query, found)
                        }
                        Ok(None) => dns.answer(&token, &question.head, &question.packet, false),
                        Err(error) => Err(error.to_string()),
                    },
                }
            }),
        ))
    }

    fn response_budget(&self) -> ResponseBudget {
        self.api.shedding.responses.clone()
    }

    fn admit_tunnel(&self) -> Result<TunnelSlot, ApiError> {
        self.api.shedding.admit_tunnel()
    }

    fn open_proxy_connection_for_remote(
        &self,
        peer: Option<Arc<str>>,
        to: ProxyAddress<'_>,
    ) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        let api = Arc::clone(&self.api);
        let to = to.into_owned();
        Box::pin(async move { crate::mesh::proxy::open_inbound_tunnel(api, peer, &to).await })
    }

    fn tunnel(&self, place: TunnelTarget, to: ProxyAddress<'_>) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        let api = Arc::clone(&self.api);
        let to = to.into_owned();
        Box::pin(async move {
            let far = match &place {
                TunnelTarget::Datacenter(name) => RemoteTarget::Datacenter(name),
                TunnelTarget::Peer(name) => RemoteTarget::Peer(name),
                TunnelTarget::Forward(order) => {
                    return Ok(at_hub::forward_port_for_client_agent(api, order.clone(), to.token.into_owned()));
                }
            };
            crate::mesh::proxy::open_outbound_tunnel(&api, far, &to).await
        })
    }

    fn serve_hub_port_forward(
        &self,
        hub: &str,
        request: ForwardRequest,
        stream: Box<dyn Stream>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(at_site::forward_port_for_hub(Arc::clone(&self.api), hub.to_owned(), request, stream))
    }

    fn peer(&self, who: PeerHandshake) -> BoxFuture<'static, Result<String, String>> {
        let api = Arc::clone(&self.api);
        Box::pin(async move {
            peering::accept_peer(api.server(), &who, api.limits.mesh.peering_disabled)
                .await
                .map_err(|error| error.to_string())
        })
    }

    fn record_peer_info(&self, name: String, about: PeerInfo) -> BoxFuture<'static, Result<(), String>> {
        let api = Arc::clone(&self.api);
        Box::pin(async move {
            peering::store_peer_info(api.server(), &name, about).await.map_err(|error| error.to_string())
        })
    }

    fn dns(&self, token: &str, head: &DnsHead, packet: &[u8]) -> Result<DnsAnswer, String> {
        self.admit_request(RateLimitKind::Read)?;
        self.dns.answer(token, head, packet, false)
    }

    fn handle_dns_from_remote(
        &self,
        head: DnsHead,
        packet: Bytes,
        wan_addresses: bool,
    ) -> BoxFuture<'_, Result<DnsAnswer, String>> {
        Box::pin(async move {
            self.api.access.resolve_dns_tokens(&self.api.store, "").await;
            self.dns.answer("", &head, &packet, wan_addresses)
        })
    }
}

/// Runs `work` under the request ID `id`, if an ID is given.
fn with_request_id<T: 'static>(id: Option<RequestId>, work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match id {
        Some(id) => id.scope(work),
        None => work,
    }
}

/// Returns the forwarding target of a DNS query that the local catalog cannot answer.
fn remote_dns_target(
    api: &ServerApi,
    dns: &DnsResponder,
    token: &str,
    head: &DnsHead,
    packet: &[u8],
) -> Option<RemoteLookup> {
    let elsewhere =
        api.wan.may_have_remote_datacenters_or_peers().then(|| dns.required_remote_lookup(token, head, packet))?;
    elsewhere
        .filter(|elsewhere| !matches!(elsewhere, RemoteLookup::Datacenter(datacenter) if !api.wan.datacenter_may_exist(datacenter)))
}

/// Reads or writes the catalog for another agent.
///
/// # Errors
/// The request is malformed or not allowed. Nothing was written.
async fn handle_catalog_rpc(
    api: &ServerApi,
    catalog: &RaftCatalog,
    who: Option<&Principal>,
    token: &str,
    head: CatalogRequestHead,
    payload: Bytes,
) -> Result<Vec<u8>, String> {
    // An agent that authenticates with a node certificate needs no token for the records of its own node.
    let own_node = who.and_then(|who| match who {
        Principal::Client { node, .. } | Principal::Server { node, .. } => node.as_deref(),
        Principal::Anonymous => None,
    });
    let answer = match head {
        CatalogRequestHead::Write => {
            let (command, seen_index) = decode_with_index(&payload)
                .map_err(|error| format!("could not decode a catalog update from a client agent: {error}"))?;
            let node = match &command {
                Command::Register(register) => &register.node.name,
                Command::Deregister { node, .. } => node,
                _ => {
                    return Err(
                        "RPC write rejected: agents may only register and deregister catalog entries".to_owned()
                    );
                }
            };
            if !who.is_none_or(|who| is_rpc_authorized(who, RpcOperation::Records { node }, &api.identity.datacenter)) {
                return Err(format!("the calling agent's certificate is not valid for node {node}"));
            }
            if api.consensus.has_left_cluster() {
                return Err("this server has left the cluster".to_owned());
            }
            crate::agent::top::record_catalog_update(api, node, &command, payload.len());
            let reply = catalog.write_on_behalf_of_agent(&command, seen_index, token, own_node).await;
            Ok(encode_with_index(&reply, api.store.read(|state| state.index)))
        }
        CatalogRequestHead::Read { node, past } => {
            postcard::to_vec(&catalog.read_node_filtered_by_acls(&node, past, token, own_node).await)
        }
        CatalogRequestHead::Status { node, is_forwarded } => postcard::to_vec(
            &Box::pin(node_status::handle_status_request(api, (who, token), (&node, is_forwarded), payload)).await,
        ),
        CatalogRequestHead::Diagnostics { node, is_forwarded } => postcard::to_vec(
            &Box::pin(diagnostics::node::handle_diagnostics_poll(api, (who, token), (&node, is_forwarded), payload))
                .await,
        ),
        CatalogRequestHead::Notify { notifier } => {
            if !who.is_none_or(|who| is_rpc_authorized(who, RpcOperation::Raft, &api.identity.datacenter)) {
                return Err("the calling agent's certificate does not permit this request".to_owned());
            }
            postcard::to_vec(&Box::pin(api.notifiers.deliver_for_leader(&notifier, &payload)).await)
        }
        CatalogRequestHead::Values { node, is_forwarded } => postcard::to_vec(
            &Box::pin(node_values::handle_values_request(api, (who, token), (&node, is_forwarded), payload)).await,
        ),
    };
    answer.map_err(|error| error.to_string())
}
