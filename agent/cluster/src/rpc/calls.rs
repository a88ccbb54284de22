//! The client side of an RPC connection: matches responses to pending calls.
//!
//! When a connection ends, each caller learns whether its request may have been received. Responses to canceled calls
//! are dropped.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use agent_http::{ChunkSender, Chunks};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::frame::{self, FrameError, HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ReplyHead, RequestHead};
use super::link::{FrameHandler, Link, LinkState};
use super::pool::CallError;
use super::send_queue::CancelOutcome;
use super::serving::{CHUNKS_IN_FLIGHT_MAX, REQUESTS_PER_CONNECTION_MAX};
use super::wire::{BODY_BYTES_MAX, Frame, FrameKind, PartialMessage};

/// The maximum size of the send queue, in bytes. New requests are rejected while the queue is larger.
const QUEUE_BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX;

/// An undecoded RPC response.
#[derive(Debug)]
pub struct RpcResponse {
    message: Bytes,
    /// The remaining chunks, if the payload is streamed.
    pub pieces: Option<ChunkStream>,
}

impl RpcResponse {
    /// The message, without any streamed chunks.
    pub fn message(&self) -> &Bytes {
        &self.message
    }

    /// Splits the response into its decoded `ReplyHead` and its payload.
    ///
    /// # Errors
    /// The response cannot be decoded. In that case, it is unknown whether the peer processed the request.
    pub fn head_and_payload(&self) -> Result<(ReplyHead<'_>, Bytes), CallError> {
        let (head, payload) =
            frame::split_head_and_payload(&self.message).map_err(|error| CallError::Lost(error.to_string()))?;
        Ok((head, self.message.slice_ref(payload)))
    }

    /// The payload of a plain success response.
    ///
    /// # Errors
    /// [`CallError::Refused`] if the server rejected the request. [`CallError::Lost`] if the response has an unexpected
    /// type.
    pub fn success_payload(&self) -> Result<Bytes, CallError> {
        match self.head_and_payload()? {
            (ReplyHead::Done, payload) => Ok(payload),
            (ReplyHead::Refused(why), _) => Err(CallError::Refused(why.into_owned())),
            (ReplyHead::Http { .. } | ReplyHead::Dns(_), _) => {
                Err(CallError::Lost("the server sent an unexpected type of RPC response".to_owned()))
            }
        }
    }
}

/// The state of a pending call.
enum PendingCall {
    /// Awaiting the response.
    ///
    /// The `u64` is the send queue's `batch_count` at the time when the request was queued. If the queue's count is
    /// still the same when the connection ends, the request was certainly not sent.
    Answer(oneshot::Sender<Result<RpcResponse, CallError>>, u64),
    /// Awaiting the remaining frames of the response.
    Rest(oneshot::Sender<Result<RpcResponse, CallError>>, PartialMessage),
    /// Awaiting the next chunk of a stream.
    Pieces(ChunkSender),
}

/// The state shared by callers and the connection's task.
struct PendingCalls {
    last_id: u64,
    waiting: BTreeMap<u64, PendingCall>,
    /// Whether new requests are rejected, because the connection is closing or was dropped.
    is_closing: bool,
}

struct ConnectionState {
    link: Link<PendingCalls>,
    /// Whether the connection is closing or closed. This is a copy of [`PendingCalls::is_closing`] that can be read
    /// without the lock.
    is_closed: AtomicBool,
}

/// An open connection. It closes when the last reference is dropped.
pub(super) struct ClientConnection {
    shared: Arc<ConnectionState>,
    /// One permit for each concurrent request that the peer accepts.
    places: Semaphore,
}

impl ClientConnection {
    /// Starts a connection over `stream`, driven by its own task.
    pub fn start(stream: Box<dyn Stream>) -> Arc<ClientConnection> {
        let calls = PendingCalls { last_id: 0, waiting: BTreeMap::new(), is_closing: false };
        let shared = Arc::new(ConnectionState { link: Link::new(calls), is_closed: AtomicBool::new(false) });
        spawn(drive_connection(shared.clone(), stream));
        Arc::new(ClientConnection { shared, places: Semaphore::new(REQUESTS_PER_CONNECTION_MAX) })
    }

    /// Whether the connection rejects new requests.
    pub fn is_closed(&self) -> bool {
        self.shared.is_closed.load(Ordering::Acquire)
    }

    /// Sends a ping, unless one is unanswered. A host that has rebooted then resets the connection.
    pub fn probe(&self) {
        self.shared.link.with_state(|state| {
            if !state.out.liveness.awaits_pong() {
                state.out.queue_ping();
            }
        });
    }

    pub fn round_trip(&self) -> Duration {
        self.shared.link.with_state(|state| state.out.liveness.round_trip())
    }

    pub fn silence_after_ping(&self) -> Duration {
        self.shared.link.with_state(|state| state.out.liveness.silence_after_ping(Instant::now()))
    }

    /// Asks the peer whether it is still working on a silent `call`, and waits for that call.
    ///
    /// A peer reads a connection's frames in order, and answers every request that it has read. So a pong says that the
    /// request is running, in every version. From then on, the connection's keep-alives detect a failure.
    pub async fn wait_while_peer_works<T>(&self, mut call: Pin<&mut impl Future<Output = T>>) -> T {
        let asked_at = Instant::now();
        self.probe();
        poll_fn(|context| {
            if self.shared.link.with_state(|state| state.out.liveness.heard_at >= asked_at) {
                silence::report(Instant::now());
            }
            call.as_mut().poll(context)
        })
        .await
    }

    /// Sends a request and waits for its response. Dropping the future cancels the request at the peer. The call reports
    /// its progress to [`silence`].
    ///
    /// # Errors
    /// [`CallError::NotSent`] and [`CallError::Lost`].
    pub async fn call(self: &Arc<Self>, head: &RequestHead<'_>, payload: Bytes) -> Result<RpcResponse, CallError> {
        self.call_with_patience(head, payload, || Duration::MAX).await
    }

    /// Like [`ClientConnection::call`], but a round trip beyond `round_trip_max` excuses no further silence.
    pub async fn call_with_patience(
        self: &Arc<Self>,
        head: &RequestHead<'_>,
        payload: Bytes,
        round_trip_max: impl Fn() -> Duration,
    ) -> Result<RpcResponse, CallError> {
        self.places.acquire().await.expect("the semaphore is never closed").forget();
        let mut asked = InFlightRequest { calling: self.clone(), id: 0, is_over: true };
        let (sender, mut answer) = oneshot::channel();
        let sent_at = Instant::now();
        asked.id = self.shared.link.with_state(|state| state.enqueue_request(head, payload, sender))?;
        asked.is_over = false;
        let answer = poll_fn(|context| {
            let answer = Pin::new(&mut answer).poll(context);
            if answer.is_pending() {
                silence::report(
                    self.shared.link.with_state(|state| state.out.liveness.call_silent_from(sent_at, round_trip_max())),
                );
            }
            answer
        });
        let answer = answer.await.unwrap_or_else(|_| Err(CallError::Lost("the RPC connection was closed".to_owned())));
        asked.is_over = !matches!(answer, Ok(RpcResponse { pieces: Some(_), .. }));
        let mut answer = answer?;
        if let Some(pieces) = &mut answer.pieces {
            pieces.asked = Some(asked);
        }
        Ok(answer)
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.shared.link.with_state(LinkState::<PendingCalls>::stop_accepting_requests);
    }
}

impl LinkState<PendingCalls> {
    /// Queues a request and registers `sender` for its response.
    fn enqueue_request(
        &mut self,
        head: &RequestHead<'_>,
        payload: Bytes,
        sender: oneshot::Sender<Result<RpcResponse, CallError>>,
    ) -> Result<u64, CallError> {
        if self.side.is_closing {
            return Err(CallError::NotSent("the RPC connection was closed".to_owned()));
        }
        if self.out.size_bytes() > QUEUE_BYTES_MAX {
            return Err(CallError::NotSent(
                "the request was not sent because the send queue to the server is full".to_owned(),
            ));
        }
        self.side.last_id += 1;
        let id = self.side.last_id;
        self.side.waiting.insert(id, PendingCall::Answer(sender, self.out.batch_count()));
        self.out.queue_message(FrameKind::Whole, id, head, payload);
        Ok(id)
    }

    fn remove_pending(&mut self, id: u64) -> Option<PendingCall> {
        let waiting = self.side.waiting.remove(&id);
        if self.side.is_closing && self.side.waiting.is_empty() {
            self.out.close_when_drained();
        }
        waiting
    }

    /// Cancels a call.
    fn cancel_call(&mut self, id: u64) {
        if self.remove_pending(id).is_some() && self.out.cancel_large_message(id) != CancelOutcome::Unsent {
            self.out.queue_frame(FrameKind::Cancel, id, &[]);
        }
    }

    /// Stops accepting new requests.
    fn stop_accepting_requests(&mut self) {
        self.side.is_closing = true;
        if self.side.waiting.is_empty() {
            self.out.close_when_drained();
        }
    }

    /// Removes all pending calls after the connection has ended, and returns each call's error.
    fn drain_pending_calls_with_errors(
        &mut self,
        why: &str,
    ) -> Vec<(oneshot::Sender<Result<RpcResponse, CallError>>, CallError)> {
        self.side.is_closing = true;
        let waiting = std::mem::take(&mut self.side.waiting);
        let mut ended = Vec::new();
        for (id, waiting) in waiting {
            let (sender, is_unsent) = match waiting {
                PendingCall::Answer(sender, taken) => {
                    let is_unsent =
                        taken == self.out.batch_count() || self.out.cancel_large_message(id) == CancelOutcome::Unsent;
                    (sender, is_unsent)
                }
                PendingCall::Rest(sender, _) => (sender, false),
                PendingCall::Pieces(_) => continue,
            };
            let error = if is_unsent { CallError::NotSent } else { CallError::Lost };
            ended.push((sender, error(why.to_owned())));
        }
        ended
    }
}

/// An in-flight request. If the value is dropped before the request completes, the request is canceled at the peer.
struct InFlightRequest {
    calling: Arc<ClientConnection>,
    id: u64,
    is_over: bool,
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        if !self.is_over {
            self.calling.shared.link.with_state(|state| state.cancel_call(self.id));
        }
        self.calling.places.add_permits(1);
    }
}

impl std::fmt::Debug for InFlightRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Asked").field(&self.id).finish()
    }
}

/// A streamed payload. Dropping it cancels the stream.
#[derive(Debug)]
pub struct ChunkStream {
    receiver: Chunks,
    asked: Option<InFlightRequest>,
}

impl ChunkStream {
    /// Converts the payload to a body. Each chunk that is read lets the server send another. Reads report their
    /// progress to [`silence`].
    pub fn into_chunks(self) -> Chunks {
        let ChunkStream { receiver, asked } = self;
        let Some(asked) = asked else { return receiver };
        let started = Instant::now();
        receiver.inspect_polls(move |polled| {
            asked.calling.shared.link.with_state(|state| match polled {
                Poll::Ready(Some(Ok(_))) => state.out.queue_frame(FrameKind::Credit, asked.id, &[]),
                Poll::Ready(_) => {}
                Poll::Pending => silence::report(state.out.liveness.call_silent_from(started, Duration::MAX)),
            });
        })
    }
}

/// Drives a connection until it ends, and then fails all pending calls.
async fn drive_connection(shared: Arc<ConnectionState>, stream: Box<dyn Stream>) {
    let mut side = ResponseFrameHandler { shared: shared.clone() };
    let ended = shared.link.run(stream, &mut side).await;
    shared.is_closed.store(true, Ordering::Release);
    let why = ended.err().map_or_else(|| "the RPC connection was closed".to_owned(), |error| error.to_string());
    for (sender, error) in shared.link.with_state(|state| state.drain_pending_calls_with_errors(&why)) {
        // Ignore a failed send, because the caller may have dropped the receiver.
        let _ = sender.send(Err(error));
    }
}

struct ResponseFrameHandler {
    shared: Arc<ConnectionState>,
}

impl FrameHandler for ResponseFrameHandler {
    type Shared = PendingCalls;

    fn body_max(&self) -> usize {
        BODY_BYTES_MAX
    }

    fn pauses(&self) -> bool {
        false
    }

    async fn receive(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        let Frame { kind, id, body } = frame;
        match kind {
            FrameKind::Whole => {
                self.complete_call(id, Ok(RpcResponse { message: Bytes::copy_from_slice(body), pieces: None }))
            }
            FrameKind::Begin => self.on_begin_frame(id, body)?,
            FrameKind::More => self.on_continuation_frame(id, body)?,
            FrameKind::Stream => self.on_stream_frame(id, body),
            FrameKind::Chunk => self.on_chunk_frame(id, body)?,
            FrameKind::End => self.on_end_frame(id, body),
            FrameKind::Closing => {
                self.shared.is_closed.store(true, Ordering::Release);
                self.shared.link.with_state(LinkState::<PendingCalls>::stop_accepting_requests);
            }
            FrameKind::Unprocessed => {
                self.complete_call(id, Err(CallError::NotSent("the server is shutting down".to_owned())))
            }
            FrameKind::Credit | FrameKind::Cancel | FrameKind::Ping | FrameKind::Pong => {
                return Err(FrameError::Damaged(format!(
                    "the server sent an unexpected type of RPC message ({kind:?})"
                )));
            }
        }
        Ok(())
    }
}

impl ResponseFrameHandler {
    fn complete_call(&self, id: u64, answer: Result<RpcResponse, CallError>) {
        if let Some(PendingCall::Answer(sender, _)) = self.shared.link.with_state(|state| state.remove_pending(id)) {
            // Ignore a failed send, because the caller may have dropped the receiver.
            let _ = sender.send(answer);
        }
    }

    fn on_begin_frame(&self, id: u64, body: &[u8]) -> Result<(), FrameError> {
        let partial = PartialMessage::begin(body, HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX)?;
        self.shared.link.with_state(|state| {
            if let Some(PendingCall::Answer(sender, _)) = state.side.waiting.remove(&id) {
                state.side.waiting.insert(id, PendingCall::Rest(sender, partial));
            }
        });
        Ok(())
    }

    fn on_continuation_frame(&self, id: u64, body: &[u8]) -> Result<(), FrameError> {
        let whole = self.shared.link.with_state(|state| {
            let Some(PendingCall::Rest(_, partial)) = state.side.waiting.get_mut(&id) else { return Ok(None) };
            partial.add(body)?;
            Ok(if partial.is_complete() { state.remove_pending(id) } else { None })
        })?;
        if let Some(PendingCall::Rest(sender, partial)) = whole {
            // Ignore a failed send, because the caller may have dropped the receiver.
            let _ = sender.send(Ok(RpcResponse { message: partial.into_bytes().into(), pieces: None }));
        }
        Ok(())
    }

    fn on_stream_frame(&self, id: u64, body: &[u8]) {
        let (pieces, receiver) = Chunks::channel(CHUNKS_IN_FLIGHT_MAX);
        let waiting = self.shared.link.with_state(|state| match state.side.waiting.remove(&id) {
            Some(PendingCall::Answer(sender, _)) => {
                state.side.waiting.insert(id, PendingCall::Pieces(pieces));
                Some(sender)
            }
            _ => None,
        });
        if let Some(sender) = waiting {
            let pieces = Some(ChunkStream { receiver, asked: None });
            // Ignore a failed send: if the caller has dropped the receiver, it has already canceled the request.
            let _ = sender.send(Ok(RpcResponse { message: Bytes::copy_from_slice(body), pieces }));
        }
    }

    /// `error` is empty if the payload is complete.
    fn on_end_frame(&self, id: u64, error: &[u8]) {
        if let Some(PendingCall::Pieces(sender)) = self.shared.link.with_state(|state| state.remove_pending(id)) {
            sender.finish(if error.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(error)) });
        }
    }

    fn on_chunk_frame(&self, id: u64, body: &[u8]) -> Result<(), FrameError> {
        let full = self.shared.link.with_state(|state| match state.side.waiting.get(&id) {
            Some(PendingCall::Pieces(sender)) => {
                matches!(sender.chunks.try_send(Bytes::copy_from_slice(body)), Err(TrySendError::Full(_)))
            }
            _ => false,
        });
        if full {
            Err(FrameError::Damaged(
                "RPC protocol violation: the server sent more response data than this agent requested".to_owned(),
            ))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_raft::Rpc;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// A request that was never written to the socket was certainly not received. A request that was written may have
    /// been received.
    #[tokio::test]
    async fn a_connection_failure_reports_whether_each_request_may_have_been_sent() {
        let (here, mut there) = tokio::io::duplex(64);
        let calling = ClientConnection::start(Box::new(here));
        let ask = |bytes: usize| {
            let calling = calling.clone();
            tokio::spawn(async move { calling.call(&RequestHead::Raft(Rpc::Append), vec![7; bytes].into()).await })
        };
        let leaves = ask(1_000);
        // Read a few bytes, so that the write of the first request has certainly started.
        there.read_exact(&mut [0; 9]).await.unwrap();
        let short = ask(10);
        let long = ask(100_000);
        while calling.shared.link.with_state(|state| state.side.waiting.len()) < 3 {
            tokio::task::yield_now().await;
        }

        drop(there);

        assert!(matches!(leaves.await.unwrap(), Err(CallError::Lost(_))));
        assert!(matches!(short.await.unwrap(), Err(CallError::NotSent(_))));
        assert!(matches!(long.await.unwrap(), Err(CallError::NotSent(_))));
        assert!(calling.is_closed());
    }

    #[tokio::test]
    async fn dropping_a_client_connection_closes_its_stream() {
        let (here, mut there) = tokio::io::duplex(64);
        drop(ClientConnection::start(Box::new(here)));
        let mut said = Vec::new();
        there.read_to_end(&mut said).await.unwrap();
        assert_eq!(said, super::super::wire::PREAMBLE);
    }
}
