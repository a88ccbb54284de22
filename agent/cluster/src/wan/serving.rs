//! Serves the requests on a WAN connection, or relays them to the next server on their route.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::trailer;
use agent_http::message::Response;
use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::silence;
use agent_runtime::telemetry::RequestId;
use agent_uplink::{TrafficClass, Uplink, WAN_POOL_INITIAL_STREAM_LIMIT};
use agent_wan_rules::Input;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::body::{STREAMED_BODY_BYTES, UNSTREAMED_BODY_BYTES_MAX, write_response};
use super::exchange::{
    ROUTE_HOPS_MAX, RequestEnvelope, WanRequest, read_message_up_to, refusal_head, split_message, write_message,
};
use super::links::Links;
use super::{admission, keep_alive, open_paths, sharing};
use crate::load_shedding::{EvictableStream, ResponseBudget, TunnelSlot, WAN_PATIENCE};
use crate::rpc::frame::{HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ProxyAddress, ReplyHead};

/// The maximum number of concurrent requests from one server, not counting mesh tunnels. Most of these requests are
/// blocking queries.
const STREAMS_PER_SERVER_MAX: u32 = 16_384;

/// The maximum number of concurrent requests from one server of a peer.
const PEER_STREAMS_MAX: u32 = 1_024;

/// The maximum number of mesh tunnels on the connection to one server, whichever side opened them. Each tunnel enlarges
/// the connection's flow control window. That window is a `u32`, so it cannot grow beyond 4 GiB.
const TUNNELS_PER_SERVER_MAX: u32 = 12_288;
const PEER_TUNNELS_MAX: u32 = 2_048;

/// The timeout for receiving a request. It limits the total time of a peer, and the silence of a pool member.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The start of a relay's refusal when it has no connection to the next server.
pub(super) const NO_ONWARD_CONNECTION: &str = "could not forward the request: no WAN connection";

/// The size of the relay buffer in each direction, in bytes. It is allocated when data first arrives.
const BUFFER_BYTES: usize = 16 << 10;

/// Serves requests until the connection closes, and returns the reason why it closed. If `peer` names a cluster peer,
/// the remote server can access only the services exported to that peer.
pub(super) async fn serve(links: Arc<Links>, uplink: Uplink, peer: Option<Arc<str>>) -> String {
    let requests_max = if peer.is_some() { PEER_STREAMS_MAX } else { STREAMS_PER_SERVER_MAX };
    uplink.raise_receive_window();
    uplink.set_stream_limit(WAN_POOL_INITIAL_STREAM_LIMIT);
    let mut streams = JoinSet::new();
    let mut allowed = WAN_POOL_INITIAL_STREAM_LIMIT;
    loop {
        let stream = match uplink.accept_stream_with_class().await {
            Ok(stream) => stream,
            Err(error) => return error.to_string(),
        };
        while streams.try_join_next().is_some() {}
        let links = Arc::clone(&links);
        let asked_by = uplink.clone();
        let peer = peer.clone();
        streams.spawn(async move {
            // On an error, only log: the requester notices the failure because the stream closes.
            if let Err(error) = serve_request(&links, &asked_by, peer, stream).await {
                tracing::debug!(%error, "could not serve a WAN request");
            }
        });
        // Double the stream limit once more than 25% of it is in use. This margin is needed because the requester sees
        // more open streams than this server does: it learns that a stream has closed one round trip later.
        let streams_max = requests_max + uplink.tunnel_count();
        if streams.len() * 4 > allowed as usize && allowed < streams_max {
            allowed = (allowed * 2).min(streams_max);
            uplink.set_stream_limit(allowed);
        }
    }
}

/// The outcome of dispatching a WAN request, which determines the work that remains.
enum DispatchOutcome {
    /// The request was answered, or needs no response.
    Done,
    /// The request was relayed to another server. The first stream leads to the requester, and the second to that
    /// server.
    Relayed(Box<dyn Stream>, Box<dyn Stream>),
    /// Like `Relayed`, but the requester keeps sending.
    RelayedBothWays(Box<dyn Stream>, Box<dyn Stream>),
    /// The request opened a tunnel, whose data must be copied between the two streams.
    Tunnel(Box<dyn Stream>, Box<dyn Stream>, TunnelSlot),
    /// This server handles the request itself. The future produces the response, which must be sent on the stream.
    HandledLocally(Box<dyn Stream>, BoxFuture<'static, Response>),
}

/// Serves one request. Thousands of requests may block at once, so this future must stay small. Short-lived state is
/// therefore boxed, and freed before the request blocks.
async fn serve_request(
    links: &Arc<Links>,
    uplink: &Uplink,
    peer: Option<Arc<str>>,
    stream: (Box<dyn Stream>, TrafficClass),
) -> Result<(), String> {
    match Box::pin(read_and_dispatch_request(links, uplink, peer, stream)).await? {
        DispatchOutcome::Done => {}
        DispatchOutcome::Relayed(asking, answering) => {
            Box::pin(relay(asking, answering, links.deps.serve.response_budget())).await
        }
        DispatchOutcome::RelayedBothWays(asking, answering) => Box::pin(relay_both_ways(asking, answering)).await,
        DispatchOutcome::Tunnel(asking, answering, memory) => {
            Box::pin(copy_tunnel_data(asking, answering, memory)).await
        }
        DispatchOutcome::HandledLocally(stream, responding) => {
            let (mut from, to) = tokio::io::split(stream);
            tokio::select! {
                biased;
                // The requester has canceled the request.
                () = until_closed(&mut from) => {}
                // Box the response to keep the future of `serve_request` small. An unboxed `response` would take up
                // space even while the request is blocked.
                response = async { Box::new(responding.await) } => {
                    let mut to = EvictableStream::new(to, links.deps.serve.response_budget(), WAN_PATIENCE);
                    Box::pin(write_response(&mut to, response)).await.map_err(io_error_text)?;
                }
            }
        }
    }
    Ok(())
}

/// Copies the data of a tunnel. When either side disconnects, both streams close.
async fn copy_tunnel_data(mut asking: Box<dyn Stream>, mut answering: Box<dyn Stream>, memory: TunnelSlot) {
    tokio::select! {
        biased;
        () = memory.wait_for_memory_pressure() => {}
        _ = copy_bidirectional_with_sizes(&mut asking, &mut answering, BUFFER_BYTES, BUFFER_BYTES) => {}
    }
}

/// Checks the connection's tunnel limit and reserves memory for a new tunnel, which may end at this server or pass
/// through it.
fn admit_tunnel(links: &Links, uplink: &Uplink, is_peer: bool) -> Result<TunnelSlot, String> {
    let tunnels_max = if is_peer { PEER_TUNNELS_MAX } else { TUNNELS_PER_SERVER_MAX };
    if uplink.tunnel_count() >= tunnels_max {
        return Err(format!("the WAN connection has reached its limit of {tunnels_max} mesh connections"));
    }
    links.deps.serve.admit_tunnel().map_err(|error| error.to_string())
}

async fn connect_tunnel(
    links: &Links,
    uplink: &Uplink,
    peer: Option<Arc<str>>,
    to: ProxyAddress<'_>,
) -> Result<(Box<dyn Stream>, TunnelSlot), String> {
    let memory = admit_tunnel(links, uplink, peer.is_some())?;
    Ok((links.deps.serve.open_proxy_connection_for_remote(peer, to).await?, memory))
}

/// Opens the stream on which a request is relayed to the next server of its route. For a tunnel request, also reserves
/// the tunnel's memory.
async fn open_onward_stream(
    links: &Links,
    (from, from_class): (&Uplink, TrafficClass),
    to: &Uplink,
    request: &WanRequest<'_>,
) -> Result<(Box<dyn Stream>, Option<TunnelSlot>), String> {
    let memory = matches!(request, WanRequest::Proxy(_)).then(|| admit_tunnel(links, from, false)).transpose()?;
    to.expect_reply();
    let (onward, class) = to.open_stream_with_class().await.map_err(|error| error.to_string())?;
    if memory.is_some() {
        from_class.mark_as_tunnel();
        class.mark_as_tunnel();
    } else {
        from_class.fail_unless_shut_down();
    }
    Ok((onward, memory))
}

fn io_error_text(error: io::Error) -> String {
    error.to_string()
}

fn log_relay(next: &str, request: &WanRequest<'_>, payload: &[u8]) {
    let id = match request {
        WanRequest::Http(head) => head.request_id(),
        WanRequest::Dns { .. } => RequestId::of_packet(payload),
        _ => None,
    };
    if let Some(id) = id {
        tracing::debug!(server = next, request_id = %id, "relaying a WAN request");
    }
}

async fn read_and_dispatch_request(
    links: &Arc<Links>,
    uplink: &Uplink,
    peer: Option<Arc<str>>,
    (mut stream, class): (Box<dyn Stream>, TrafficClass),
) -> Result<DispatchOutcome, String> {
    // A peered cluster sends only reads, which have no payload.
    let reading = read_message_up_to(&mut stream, HEAD_BYTES_MAX + if peer.is_some() { 0 } else { PAYLOAD_BYTES_MAX });
    let message = match peer {
        Some(_) => timeout(uplink.extend_timeout_for_rtt(READ_TIMEOUT), reading).await.ok(),
        None => silence::timeout(READ_TIMEOUT, reading).await.ok(),
    };
    let message = message.ok_or("timed out waiting for the request")?.map_err(io_error_text)?;
    let (RequestEnvelope { through, asks }, payload) = split_message(&message).map_err(|error| error.to_string())?;
    if asks.is_on_behalf_of_client() {
        uplink.record_request_activity();
    }
    if peer.is_some()
        && (!through.is_empty() || !matches!(asks, WanRequest::Http(_) | WanRequest::Proxy(_) | WanRequest::Ping))
    {
        let why = "request denied: a peered cluster may only access the services that are exported to it".to_owned();
        return write_message(&mut stream, &refusal_head(why), &[])
            .await
            .map(|()| DispatchOutcome::Done)
            .map_err(io_error_text);
    }
    if matches!(asks, WanRequest::Sibling(_)) && !(through.is_empty() && links.is_within_own_datacenter(uplink)) {
        return Err(
            "refused to forward a request to a site because the sender is not a server of this datacenter".to_owned()
        );
    }
    if let Some((next, rest)) = through.split_first() {
        log_relay(next, &asks, &payload);
        let passed = match links
            .connection_to(next)
            .filter(|_| rest.len() < ROUTE_HOPS_MAX && links.may_relay(uplink, &through))
        {
            Some(to) => open_onward_stream(links, (uplink, class), &to, &asks).await,
            None => Err(format!("{NO_ONWARD_CONNECTION} from {} to {next}", links.own_member_record().name)),
        };
        return match passed {
            Ok((mut onward, tunnel)) => {
                let is_two_way = matches!(asks, WanRequest::Fleet);
                write_message(&mut onward, &RequestEnvelope { through: rest.to_vec(), asks }, &payload)
                    .await
                    .map_err(io_error_text)?;
                Ok(match tunnel {
                    Some(memory) => DispatchOutcome::Tunnel(stream, onward, memory),
                    None if is_two_way => DispatchOutcome::RelayedBothWays(stream, onward),
                    None => DispatchOutcome::Relayed(stream, onward),
                })
            }
            Err(why) => write_message(&mut stream, &refusal_head(why), &[])
                .await
                .map(|()| DispatchOutcome::Done)
                .map_err(io_error_text),
        };
    }
    match asks {
        WanRequest::Peer(_) | WanRequest::Enroll(_) | WanRequest::Handshake(_) => {
            return Err("WAN protocol violation: received a second handshake on an established connection".to_owned());
        }
        WanRequest::Sibling(request) => {
            links.fleet.serve_sibling(request, stream, class).await.map_err(io_error_text)?
        }
        WanRequest::Ping => match trailer::decode(&payload) {
            Ok(Some(request)) if peer.is_none() => {
                open_paths::knock_back(links, uplink, request, stream).await.map_err(io_error_text)?
            }
            _ => _ = keep_alive::answer_ping(&payload, stream).await.map_err(io_error_text)?,
        },
        WanRequest::Fleet => Arc::clone(&links.fleet)
            .serve_datacenter(Arc::clone(links), payload, stream)
            .await
            .map_err(io_error_text)?,
        WanRequest::Datacenters => sharing::publish(links, &payload, stream).await.map_err(io_error_text)?,
        WanRequest::CheckName(name) => {
            write_message(&mut stream, &admission::check_name(links, &name), &[]).await.map_err(io_error_text)?
        }
        WanRequest::Pool => {
            class.mark_as_gossip();
            links.handle_gossip_input(Input::Message(payload.to_vec()));
        }
        WanRequest::Exchange => {
            class.mark_as_gossip();
            let view = links.respond_to_state_sync(&payload).map_err(|error| error.to_string())?;
            write_message(&mut stream, &ReplyHead::Done, &view).await.map_err(io_error_text)?;
        }
        WanRequest::Dns { head, wan_addresses } => {
            let answer = match links.deps.serve.handle_dns_from_remote(head, payload, wan_addresses).await {
                Ok(answer) => write_message(&mut stream, &ReplyHead::Dns(answer.head), &answer.packet).await,
                Err(why) => write_message(&mut stream, &refusal_head(why), &[]).await,
            };
            answer.map_err(io_error_text)?;
        }
        WanRequest::Proxy(to) => match connect_tunnel(links, uplink, peer, to).await {
            Ok((proxy, memory)) => {
                class.mark_as_tunnel();
                write_message(&mut stream, &ReplyHead::Done, &[]).await.map_err(io_error_text)?;
                return Ok(DispatchOutcome::Tunnel(stream, proxy, memory));
            }
            Err(why) => write_message(&mut stream, &refusal_head(why), &[]).await.map_err(io_error_text)?,
        },
        WanRequest::Http(head) => {
            class.fail_unless_shut_down();
            let head = head.with_streaming_above(0);
            return Ok(DispatchOutcome::HandledLocally(
                stream,
                links.deps.serve.handle_http_from_remote(peer, head, payload),
            ));
        }
    }
    Ok(DispatchOutcome::Done)
}

/// Resolves when the remote side has closed its half of the stream.
pub async fn until_closed(from: &mut (impl AsyncRead + Unpin)) {
    while matches!(from.read(&mut [0; 16]).await, Ok(1..)) {}
}

/// Relays both directions until one of them ends.
async fn relay_both_ways(asking: Box<dyn Stream>, answering: Box<dyn Stream>) {
    let (mut question, mut to_asker) = tokio::io::split(asking);
    let (mut reply, mut to_server) = tokio::io::split(answering);
    let copied = tokio::select! {
        biased;
        copied = tokio::io::copy(&mut reply, &mut to_asker) => copied,
        copied = tokio::io::copy(&mut question, &mut to_server) => copied,
    };
    // After a failed copy, dropping the stream resets it.
    if copied.is_ok() {
        let _ = to_asker.shutdown().await;
    }
}

/// Relays the response until it ends or the requester cancels.
async fn relay(asking: Box<dyn Stream>, answering: Box<dyn Stream>, budget: ResponseBudget) {
    let (mut question, to_asker) = tokio::io::split(asking);
    let mut to_asker = EvictableStream::new(to_asker, budget.clone(), WAN_PATIENCE);
    let (mut reply, mut to_server) = tokio::io::split(answering);
    let there = async {
        until_closed(&mut question).await;
        // The requester has canceled. Forward the cancellation by closing the stream to the next server. Nothing else
        // needs to be sent, because the request was already relayed.
        let _ = to_server.shutdown().await;
    };
    let back = async {
        // After a failed copy, dropping the stream resets it.
        if copy_with_lazy_buffer(&mut reply, &mut to_asker, &budget).await.is_ok() {
            let _ = to_asker.shutdown().await;
        }
    };
    tokio::select! {
        biased;
        () = back => {}
        () = there => {}
    }
}

/// Copies a stream. Allocates the buffer only when data arrives, because most responses follow a long wait.
async fn copy_with_lazy_buffer(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    budget: &ResponseBudget,
) -> io::Result<()> {
    let mut first = [0; 64];
    let length = from.read(&mut first).await?;
    to.write_all(&first[..length]).await?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut copied = 0;
    let mut charge = None;
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..length]).await?;
        copied += length;
        // A shorter response fits into the requester's window, and cannot stall here.
        if copied > UNSTREAMED_BODY_BYTES_MAX / 2 && charge.is_none() {
            charge = Some(budget.reserve_for_incoming(Some(STREAMED_BODY_BYTES)).await.map_err(io::Error::other)?);
        }
    }
}
