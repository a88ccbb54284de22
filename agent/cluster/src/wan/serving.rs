//! Serves the requests on a WAN connection, or relays them to the next server on their route.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_core::wan::Input;
use agent_http::message::Response;
use agent_http::message::response::Content;
use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::telemetry::RequestId;
use agent_uplink::{POOL_STREAMS_FIRST, Uplink};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::exchange::{Envelope, THROUGH_MAX, WanRequest, read_up_to, refusal, taken, write, write_stream_head};
use super::links::Links;
use crate::rpc::frame::{HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ReplyHead};

/// Questions of one server at a time; most of them are blocking queries.
const STREAMS_MAX: u32 = 16_384;

/// Those of one server of a peer.
const STREAMS_OF_PEER_MAX: u32 = 1_024;

/// How long a question may take to arrive.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The buffer of each direction of what is passed on, in bytes, once there is something.
const BUFFER_BYTES: usize = 16 << 10;

/// Answers until the link ends; a server of a peer, if one is named, gets only what is exported to that. Returns why it ended.
pub(super) async fn serve(links: Arc<Links>, uplink: Uplink, peer: Option<Arc<str>>) -> String {
    let streams_max = if peer.is_some() { STREAMS_OF_PEER_MAX } else { STREAMS_MAX };
    uplink.widen();
    uplink.allow(POOL_STREAMS_FIRST);
    let mut streams = JoinSet::new();
    let mut allowed = POOL_STREAMS_FIRST;
    loop {
        let stream = match uplink.next().await {
            Ok(stream) => stream,
            Err(why) => return why,
        };
        while streams.try_join_next().is_some() {}
        let (links, asked_by, peer) = (Arc::clone(&links), uplink.clone(), peer.clone());
        streams.spawn(async move {
            // Whoever asked sees the stream end.
            if let Err(error) = answer(&links, &asked_by, peer, stream).await {
                tracing::debug!(%error, "could not serve a WAN request");
            }
        });
        // Whoever asks learns only a round trip later that a stream has ended.
        if streams.len() * 4 > allowed as usize && allowed < streams_max {
            allowed *= 2;
            uplink.allow(allowed);
        }
    }
}

/// What a question leads to, once it was read and passed on.
enum Begun {
    /// It has its answer, or needs none.
    Done,
    /// Another server answers: it has been asked on the second stream.
    Passed(Box<dyn Stream>, Box<dyn Stream>),
    /// What comes on either goes to the other.
    Joined(Box<dyn Stream>, Box<dyn Stream>),
    /// This server answers on the stream.
    Asked(Box<dyn Stream>, BoxFuture<'static, Response>),
}

/// Most questions wait, and thousands may. So what is needed for a moment only is boxed, and given back before that.
async fn answer(
    links: &Arc<Links>,
    uplink: &Uplink,
    peer: Option<Arc<str>>,
    stream: Box<dyn Stream>,
) -> Result<(), String> {
    match Box::pin(begin(links, uplink, peer, stream)).await? {
        Begun::Done => {}
        Begun::Passed(asking, answering) => Box::pin(relay(asking, answering)).await,
        Begun::Joined(mut asking, mut answering) => {
            let copying = copy_bidirectional_with_sizes(&mut asking, &mut answering, BUFFER_BYTES, BUFFER_BYTES);
            // Whoever hangs up does it to both.
            let _ = Box::pin(copying).await;
        }
        Begun::Asked(stream, responding) => {
            let (mut from, mut to) = tokio::io::split(stream);
            tokio::select! {
                biased;
                // Nobody waits any more.
                () = ended(&mut from) => {}
                // The task keeps room for what is bound here, also while it waits.
                response = async { Box::new(responding.await) } => {
                    Box::pin(respond(&mut to, response)).await.map_err(words)?;
                }
            }
        }
    }
    Ok(())
}

fn words(error: io::Error) -> String {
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

async fn begin(
    links: &Arc<Links>,
    uplink: &Uplink,
    peer: Option<Arc<str>>,
    mut stream: Box<dyn Stream>,
) -> Result<Begun, String> {
    // Peers only read, and have nothing to send with that.
    let bytes_max = if peer.is_some() { HEAD_BYTES_MAX } else { HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX };
    let reading = timeout(READ_TIMEOUT, read_up_to(&mut stream, bytes_max));
    let message = reading.await.map_err(|error| error.to_string())?.map_err(words)?;
    let (Envelope { through, asks }, payload) = taken(&message)?;
    if asks.is_of_users() {
        uplink.used();
    }
    if peer.is_some() && (!through.is_empty() || !matches!(asks, WanRequest::Http(_) | WanRequest::Proxy(_))) {
        let why = "request denied: a peered cluster may only access the services that are exported to it".to_owned();
        return write(&mut stream, &refusal(why), &[]).await.map(|()| Begun::Done).map_err(words);
    }
    if matches!(asks, WanRequest::Sibling(_)) && !(through.is_empty() && links.is_sibling(uplink)) {
        return Err(
            "refused to forward a request to a site because the sender is not a server of this datacenter".to_owned()
        );
    }
    if let Some((next, rest)) = through.split_first() {
        log_relay(next, &asks, &payload);
        let passed = match links.link(next).filter(|_| rest.len() < THROUGH_MAX && links.may_relay(&through)) {
            Some(uplink) => uplink.open().await,
            None => Err(format!("could not forward the request: no WAN connection from {} to {next}", links.me().name)),
        };
        return match passed {
            Ok(mut onward) => {
                let is_answered_once = !matches!(asks, WanRequest::Proxy(_));
                write(&mut onward, &Envelope { through: rest.to_vec(), asks }, &payload).await.map_err(words)?;
                Ok(if is_answered_once { Begun::Passed(stream, onward) } else { Begun::Joined(stream, onward) })
            }
            Err(why) => write(&mut stream, &refusal(why), &[]).await.map(|()| Begun::Done).map_err(words),
        };
    }
    match asks {
        WanRequest::Peer(_) => {
            return Err("WAN protocol violation: received a second handshake on an established connection".to_owned());
        }
        WanRequest::Handshake(_) => {
            return Err("WAN protocol violation: received a second handshake on an established connection".to_owned());
        }
        WanRequest::Sibling(request) => links.deps.fleet.serve_sibling(request, stream).await.map_err(words)?,
        WanRequest::Pool => links.step(Input::Message(payload.to_vec())),
        WanRequest::Exchange => {
            write(&mut stream, &ReplyHead::Done, &links.respond_to_sync(&payload)?).await.map_err(words)?;
        }
        WanRequest::Dns { head, wan_addresses } => {
            let answer = match links.deps.serve.dns_from_remote(head, payload, wan_addresses).await {
                Ok(answer) => write(&mut stream, &ReplyHead::Dns(answer.head), &answer.packet).await,
                Err(why) => write(&mut stream, &refusal(why), &[]).await,
            };
            answer.map_err(words)?;
        }
        WanRequest::Proxy(to) => match links.deps.serve.proxy_from_remote(peer, to).await {
            Ok(proxy) => {
                write(&mut stream, &ReplyHead::Done, &[]).await.map_err(words)?;
                return Ok(Begun::Joined(stream, proxy));
            }
            Err(why) => write(&mut stream, &refusal(why), &[]).await.map_err(words)?,
        },
        WanRequest::Http(head) => {
            return Ok(Begun::Asked(stream, links.deps.serve.http_from_remote(peer, head, payload)));
        }
    }
    Ok(Begun::Done)
}

/// Resolves when the other side has closed its half.
pub(super) async fn ended(from: &mut (impl AsyncRead + Unpin)) {
    while matches!(from.read(&mut [0; 16]).await, Ok(1..)) {}
}

async fn respond(to: &mut (impl AsyncWrite + Unpin), response: Box<Response>) -> io::Result<()> {
    let Response { status, headers, body } = *response;
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let head = ReplyHead::Http { status: status.as_u16(), headers };
    match body {
        Content::Whole(bytes) => write_stream_head(to, &head, &bytes).await?,
        Content::Stream(mut pieces) => {
            write(to, &head, &[]).await?;
            while let Some(piece) = pieces.recv().await {
                to.write_all(&piece).await?;
            }
        }
    }
    to.shutdown().await
}

/// Carries bytes both ways until the answer has ended, or nobody waits for it any more.
async fn relay(asking: Box<dyn Stream>, answering: Box<dyn Stream>) {
    let (mut question, mut to_asker) = tokio::io::split(asking);
    let (mut reply, mut to_server) = tokio::io::split(answering);
    let there = async {
        ended(&mut question).await;
        // What was asked has gone on already: that nobody waits is all that is left to say.
        let _ = to_server.shutdown().await;
    };
    let back = async {
        // However it ends, the other side sees it.
        let _ = carry(&mut reply, &mut to_asker).await;
        let _ = to_asker.shutdown().await;
    };
    tokio::select! {
        biased;
        () = back => {}
        () = there => {}
    }
}

/// Copies, with a buffer only once there is something: most answers are waited for.
async fn carry(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut first = [0; 64];
    let length = from.read(&mut first).await?;
    to.write_all(&first[..length]).await?;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).await? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length]).await?,
        }
    }
}
