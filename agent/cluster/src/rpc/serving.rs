//! The server side of an RPC connection: tracks requests in flight and sends their responses.
//!
//! A request that completes immediately needs no task. Any other request gets a task, which is aborted if the caller
//! cancels or disconnects; Raft messages always run to completion. This module enforces the per-connection limits, and
//! `server.rs` dispatches the requests.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_http::message::Response;
use agent_http::message::response::{Chunks, Content};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::frame::{self, FrameError, HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ReplyHead, RequestHead};
use super::link::{FrameHandler, Link, LinkState};
use super::send_queue::SendQueue;
use super::server::{Caller, HANDSHAKE_REQUIRED_ERROR, PendingResponse, Reply, RequestHandler};
use super::wire::{BODY_BYTES_MAX, Frame, FrameKind, PartialMessage};
use crate::load_shedding::{CLIENT_PATIENCE, ResponseBudget};

/// The maximum number of concurrent requests on one connection. Most of them are blocking queries.
pub(super) const REQUESTS_PER_CONNECTION_MAX: usize = 16_384;

/// The maximum number of in-flight chunks of a streamed payload.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 16;

/// The maximum size of a chunk, in bytes.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// The timeout for receiving a request, and for the caller to identify itself on a new connection.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The time by which each received byte extends the timeout of a connection's large requests: 500 bytes per second.
const READ_TIME_PER_BYTE: Duration = Duration::from_millis(2);

/// The minimum interval between two checks for requests that take too long to arrive.
const SLOW_REQUEST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of a request before the handshake, in bytes. A handshake contains only names.
const HELLO_BYTES_MAX: usize = 4 << 10;

/// The state that request tasks share with the connection.
#[derive(Default)]
pub(super) struct RunningRequests {
    running: BTreeMap<u64, RunningRequest>,
    /// The number of running requests that may change state.
    writes: watch::Sender<usize>,
    /// Whether new requests are rejected with a reply that says they were not processed.
    is_closing: bool,
}

/// An in-flight request.
struct RunningRequest {
    /// The handle that aborts the request's task; `None` if the request must run to completion.
    abort: Option<AbortHandle>,
    /// Whether the request may change state.
    writes: bool,
    /// The flow control credit: how many response chunks may be sent.
    credit: Option<Arc<Semaphore>>,
}

impl RunningRequests {
    /// Watches the number of in-flight requests that may change state.
    pub fn watch_in_flight_write_count(&self) -> watch::Receiver<usize> {
        self.writes.subscribe()
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    fn insert(&mut self, id: u64, running: RunningRequest) {
        self.writes.send_modify(|count| *count += usize::from(running.writes));
        self.running.insert(id, running);
    }

    fn remove(&mut self, id: u64) -> Option<RunningRequest> {
        let running = self.running.remove(&id)?;
        if running.writes {
            self.writes.send_modify(|count| *count -= 1);
        }
        Some(running)
    }
}

impl LinkState<RunningRequests> {
    /// Closes the connection once the queued responses are sent.
    pub fn close_after_queued_responses(&mut self) {
        self.out.close_when_drained();
    }

    /// Stops accepting requests, and sends a closing notice to the peer. The peer closes the connection once it has
    /// read the notice and has no pending calls. If this side closed the connection instead, requests in transit would
    /// be lost silently.
    pub fn announce_closing(&mut self) {
        if !std::mem::replace(&mut self.side.is_closing, true) {
            self.out.queue_frame(FrameKind::Closing, 0, &[]);
        }
    }

    /// Removes a finished request. Returns the send queue for the response, or `None` if the request was canceled.
    fn finish_request(&mut self, id: u64) -> Option<&mut SendQueue> {
        self.side.remove(id)?;
        Some(&mut self.out)
    }
}

/// Queues a complete response.
fn queue_response(out: &mut SendQueue, id: u64, reply: Result<(ReplyHead<'_>, Bytes), String>) {
    match reply {
        Ok((head, payload)) => out.queue_message(FrameKind::Whole, id, &head, payload),
        Err(why) => out.queue_message(FrameKind::Whole, id, &ReplyHead::Refused(why.into()), Bytes::new()),
    }
}

/// The response headers in wire format.
fn headers_in_wire_format(response: &Response) -> Vec<(&str, &[u8])> {
    let mut headers = Vec::with_capacity(response.headers.len());
    headers.extend(response.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())));
    headers
}

/// The server side of one RPC connection, which receives and dispatches requests.
pub(super) struct ServerConnection {
    handler: Arc<RequestHandler>,
    caller: Arc<Caller>,
    link: Arc<Link<RunningRequests>>,
    /// Partially received requests, with their deadlines and memory reservations.
    partial: BTreeMap<u64, (PartialMessage, Instant, OwnedSemaphorePermit)>,
    /// The time of the last check for slow requests.
    looked_at: Instant,
    /// The time that the bytes received since that check are worth.
    earned: Duration,
}

impl Drop for ServerConnection {
    fn drop(&mut self) {
        let running = self.link.with_state(|state| std::mem::take(&mut state.side.running));
        running.into_values().filter_map(|running| running.abort).for_each(|abort| abort.abort());
    }
}

impl FrameHandler for ServerConnection {
    type Shared = RunningRequests;

    fn body_max(&self) -> usize {
        if self.caller.has_completed_handshake() { BODY_BYTES_MAX } else { HELLO_BYTES_MAX }
    }

    fn pauses(&self) -> bool {
        true
    }

    fn note_transfer(&self) {
        if let Some(node) = self.caller.server_name.get() {
            self.handler.serve.transfer_from_server(node);
        }
    }

    async fn receive(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        let Frame { kind, id, body } = frame;
        if !self.partial.is_empty() {
            self.reject_slow_requests(body.len());
        }
        match kind {
            FrameKind::Whole => {
                let permit = self.reserve_memory(body.len()).await?;
                self.handle_request(id, body, None, permit).await?;
            }
            FrameKind::Begin | FrameKind::More if !self.caller.has_completed_handshake() => {
                self.refuse(id, HANDSHAKE_REQUIRED_ERROR.to_owned())
            }
            FrameKind::Begin => {
                if self.partial.contains_key(&id) {
                    return Err(duplicate_id_error(id));
                }
                let permit = self
                    .reserve_memory(PartialMessage::parse_declared_length(body, HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX)?)
                    .await?;
                let partial = PartialMessage::begin(body, HEAD_BYTES_MAX + PAYLOAD_BYTES_MAX)?;
                self.partial.insert(id, (partial, Instant::now() + READ_TIMEOUT, permit));
            }
            FrameKind::More => {
                // Ignore an unknown ID, because frames may still arrive after a request was canceled or timed out.
                let Some((partial, ..)) = self.partial.get_mut(&id) else { return Ok(()) };
                partial.add(body)?;
                if partial.is_complete() {
                    let (partial, _, permit) =
                        self.partial.remove(&id).expect("the partial request was just looked up");
                    let message = Bytes::from(partial.into_bytes());
                    self.handle_request(id, &message, Some(&message), permit).await?;
                }
            }
            FrameKind::Cancel => self.cancel(id),
            FrameKind::Credit => self.grant_chunk_credit(id)?,
            FrameKind::Stream
            | FrameKind::Chunk
            | FrameKind::End
            | FrameKind::Closing
            | FrameKind::Unprocessed
            | FrameKind::Ping
            | FrameKind::Pong => {
                return Err(FrameError::Damaged(format!(
                    "the client sent an unexpected type of RPC message ({kind:?})"
                )));
            }
        }
        Ok(())
    }
}

impl ServerConnection {
    pub fn new(handler: Arc<RequestHandler>, caller: Arc<Caller>, link: Arc<Link<RunningRequests>>) -> Self {
        ServerConnection {
            handler,
            caller,
            link,
            partial: BTreeMap::new(),
            looked_at: Instant::now(),
            earned: Duration::ZERO,
        }
    }

    /// Reserves memory for a request of `size` bytes, waiting if necessary.
    async fn reserve_memory(&self, size: usize) -> Result<OwnedSemaphorePermit, FrameError> {
        let kib = u32::try_from(size.div_ceil(1024)).expect("the request size is limited");
        if let Ok(permit) = self.handler.budget.clone().try_acquire_many_owned(kib) {
            return Ok(permit);
        }
        match timeout(READ_TIMEOUT, self.handler.budget.clone().acquire_many_owned(kib)).await {
            Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
            Err(_) => Err(FrameError::Broken(
                "the server is handling too many large requests: this RPC request timed out waiting for buffer space"
                    .to_owned(),
            )),
        }
    }

    /// Rejects requests that take too long to arrive. The requests of a connection share its bandwidth, so all get time
    /// for the `received` bytes. They cannot save that time up for a later pause.
    fn reject_slow_requests(&mut self, received: usize) {
        let now = Instant::now();
        self.earned += READ_TIME_PER_BYTE * u32::try_from(received).expect("the frame size is limited");
        if now < self.looked_at + SLOW_REQUEST_CHECK_INTERVAL {
            return;
        }
        self.looked_at = now;
        let earned = std::mem::take(&mut self.earned);
        self.partial.values_mut().for_each(|(_, deadline, _)| *deadline = (*deadline + earned).min(now + READ_TIMEOUT));
        let is_slow = |_: &u64, (_, deadline, _): &mut (PartialMessage, Instant, _)| now > *deadline;
        let slow: Vec<u64> = self.partial.extract_if(.., is_slow).map(|(id, _)| id).collect();
        slow.into_iter().for_each(|id| self.refuse(id, "timed out receiving the RPC request".to_owned()));
    }

    fn refuse(&self, id: u64, why: String) {
        self.handler.record_rejection(self.caller.peer, &why);
        self.link.with_state(|state| queue_response(&mut state.out, id, Err(why)));
        if !self.caller.has_completed_handshake() {
            self.link.with_state(|state| state.out.close_when_drained());
        }
    }

    /// Responds to a request immediately, or spawns a task for it.
    ///
    /// If the request arrived in several frames, `whole` is the buffer in which they were reassembled, and `message`
    /// points into it. The request's payload can then be taken from that buffer without copying.
    async fn handle_request(
        &self,
        id: u64,
        message: &[u8],
        whole: Option<&Bytes>,
        permit: OwnedSemaphorePermit,
    ) -> Result<(), FrameError> {
        let is_full = self.link.with_state(|LinkState { out, side }| match side {
            RunningRequests { is_closing: true, .. } => {
                out.queue_frame(FrameKind::Unprocessed, id, &[]);
                Ok(None)
            }
            RunningRequests { running, .. } if running.contains_key(&id) => Err(duplicate_id_error(id)),
            RunningRequests { running, .. } => Ok(Some(running.len() >= REQUESTS_PER_CONNECTION_MAX)),
        })?;
        match is_full {
            Some(false) => self.decode_and_dispatch_request(id, message, whole, permit).await,
            Some(true) => self.refuse(id, "too many concurrent requests on one connection".to_owned()),
            None => {}
        }
        Ok(())
    }

    async fn decode_and_dispatch_request(
        &self,
        id: u64,
        message: &[u8],
        whole: Option<&Bytes>,
        permit: OwnedSemaphorePermit,
    ) {
        let (head, payload) = match frame::split_head_and_payload::<RequestHead<'_>>(message) {
            Ok(opened) => opened,
            Err(error) if self.caller.has_completed_handshake() => return self.refuse(id, error.to_string()),
            Err(_) => return self.refuse(id, HANDSHAKE_REQUIRED_ERROR.to_owned()),
        };
        let payload = whole.map_or_else(|| Bytes::copy_from_slice(payload), |whole| whole.slice_ref(payload));
        let mut work = self.handler.dispatch_request(&self.caller, head, payload);
        match poll_fn(|context| Poll::Ready(Pin::new(&mut work).poll(context))).await {
            Poll::Ready(reply) => self.reply(id, reply),
            Poll::Pending => {
                // Decide whether the request keeps its memory reservation while it runs. A Raft message, the only kind
                // that cannot be canceled, keeps it. Any other request releases it now, because it may be a blocking
                // query, which lasts for minutes and has a tiny body.
                let permit = if work.is_cancelable() { None } else { Some(permit) };
                self.spawn_request(id, work, permit);
            }
        }
    }

    /// Sends a response that was ready immediately.
    fn reply(&self, id: u64, reply: Reply) {
        match reply {
            Reply::Refused(why) => self.refuse(id, why),
            Reply::Whole(head, payload) => {
                self.link.with_state(|state| queue_response(&mut state.out, id, Ok((head, payload))))
            }
            Reply::Http(Response { body: Content::Stream(_), .. }) => {
                self.spawn_request(id, PendingResponse::Ready(Some(reply)), None);
            }
            Reply::Http(response) => self.link.with_state(|state| queue_http_response(&mut state.out, id, &response)),
        }
    }

    /// Spawns a task to finish a pending request.
    fn spawn_request(&self, id: u64, work: PendingResponse, permit: Option<OwnedSemaphorePermit>) {
        let may_end = work.is_cancelable();
        let writes = work.may_change_state();
        let credit = may_end.then(|| Arc::new(Semaphore::new(CHUNKS_IN_FLIGHT_MAX)));
        let handler = self.handler.clone();
        let caller = self.caller.clone();
        let link = self.link.clone();
        let pieces_credit = credit.clone();
        self.link.with_state(|state| {
            // Spawn while holding the lock; otherwise the task could finish before it is registered.
            let task = tokio::spawn(async move {
                send_response_when_ready(id, work, &handler, &caller, &link, pieces_credit).await;
                drop(permit);
            });
            let abort = may_end.then(|| task.abort_handle());
            state.side.insert(id, RunningRequest { abort, writes, credit });
        });
    }

    /// Handles the cancellation of a request.
    fn cancel(&mut self, id: u64) {
        self.partial.remove(&id);
        let abort = self.link.with_state(|state| {
            let may_end = state.side.running.get(&id).is_some_and(|running| running.abort.is_some());
            let running = if may_end { state.side.remove(id) } else { None };
            // Discard the unsent part of a large response.
            state.out.cancel_large_message(id);
            running?.abort
        });
        if let Some(abort) = abort {
            abort.abort();
        }
    }

    /// Grants flow control credit, so that request `id` may send one more response chunk.
    fn grant_chunk_credit(&self, id: u64) -> Result<(), FrameError> {
        self.link.with_state(|state| {
            let credit = state.side.running.get(&id).and_then(|running| running.credit.as_ref());
            match credit {
                Some(credit) if credit.available_permits() >= CHUNKS_IN_FLIGHT_MAX => Err(FrameError::Damaged(
                    "RPC protocol violation: the calling agent requested too much response data at once".to_owned(),
                )),
                Some(credit) => {
                    credit.add_permits(1);
                    Ok(())
                }
                // The request has already finished.
                None => Ok(()),
            }
        })
    }
}

fn duplicate_id_error(id: u64) -> FrameError {
    FrameError::Damaged(format!("received a duplicate RPC request (ID {id} is already in use)"))
}

fn queue_http_response(out: &mut SendQueue, id: u64, response: &Response) {
    let Content::Whole(body) = &response.body else { return };
    let head = ReplyHead::Http { status: response.status.as_u16(), headers: headers_in_wire_format(response) };
    queue_response(out, id, Ok((head, body.clone())));
}

/// Waits for a response and sends it.
async fn send_response_when_ready(
    id: u64,
    work: PendingResponse,
    handler: &RequestHandler,
    caller: &Caller,
    link: &Link<RunningRequests>,
    credit: Option<Arc<Semaphore>>,
) {
    let done = |reply: Result<(ReplyHead<'_>, Bytes), String>| {
        link.with_state(|state| {
            if let Some(out) = state.finish_request(id) {
                queue_response(out, id, reply);
            }
        });
    };
    match work.await {
        Reply::Refused(why) => {
            handler.record_rejection(caller.peer, &why);
            done(Err(why));
        }
        Reply::Whole(head, payload) => done(Ok((head, payload))),
        Reply::Http(mut response) => match (&mut response.body, credit) {
            (Content::Stream(pieces), Some(credit)) => {
                let pieces = std::mem::take(pieces);
                let budget = handler.serve.response_budget();
                // Boxed, so that the futures of blocking queries stay small.
                Box::pin(stream_response_body(id, link, &response, pieces, &credit, &budget)).await;
            }
            _ => link.with_state(|state| {
                if let Some(out) = state.finish_request(id) {
                    queue_http_response(out, id, &response);
                }
            }),
        },
    }
}

/// Streams a response body, subject to the caller's flow control.
async fn stream_response_body(
    id: u64,
    link: &Link<RunningRequests>,
    response: &Response,
    mut pieces: Chunks,
    credit: &Semaphore,
    budget: &ResponseBudget,
) {
    let headers = headers_in_wire_format(response);
    let is_long = headers.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>() > CHUNK_BYTES_MAX;
    let head =
        ReplyHead::Http { status: response.status.as_u16(), headers: if is_long { Vec::new() } else { headers } };
    link.with_state(|state| {
        if state.side.running.contains_key(&id) {
            state.out.queue_message(FrameKind::Stream, id, &head, Bytes::new());
        }
    });
    drop(head);
    let error = 'body: loop {
        let mut piece = match pieces.recv().await {
            Ok(Some(piece)) => piece,
            Ok(None) => break "",
            Err(error) => {
                tracing::debug!(%error, "could not stream a response to an agent");
                break "the server lost its source";
            }
        };
        while !piece.is_empty() {
            tokio::select! {
                biased;
                permit = credit.acquire() => permit.expect("the semaphore is never closed").forget(),
                () = wait_for_eviction(id, link, budget) => break 'body "its reader stalled while the server was low on memory",
            }
            link.with_state(|state| {
                let part = piece.split_to(piece.len().min(CHUNK_BYTES_MAX).min(state.out.bulk_frame_bytes()));
                if state.side.running.contains_key(&id) {
                    state.out.queue_stream_frame(FrameKind::Chunk, id, part);
                }
            });
        }
    };
    link.with_state(|state| {
        if let Some(out) = state.finish_request(id) {
            out.queue_stream_frame(FrameKind::End, id, error.into());
        }
    });
}

/// Resolves when a stream without credit must end. Its reader has not stalled while its chunks wait for a slow link.
async fn wait_for_eviction(id: u64, link: &Link<RunningRequests>, budget: &ResponseBudget) {
    loop {
        let (is_queued, pause) =
            link.with_state(|state| (state.out.has_large_message(id), state.out.liveness.ordinary_pause()));
        if !is_queued {
            return budget.clone().wait_for_eviction(CLIENT_PATIENCE + pause).await;
        }
        sleep(SLOW_REQUEST_CHECK_INTERVAL).await;
    }
}
