//! The gossip task: feeds inputs to the state machine and performs its outputs.
//!
//! The task owns the sockets and the pending requests, and contains no protocol rules.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use agent_gossip::{
    CommandTicket, DATAGRAM_BYTES_MAX, Event, Gossip, Input, KeyOperationReport, Output, RequestId, StreamId,
};
use agent_runtime::env::{DatagramSocket, Env};
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::files::{GossipFiles, KeyringError, MembersToRejoin};
use super::handle::{JoinOutcome, Request, Roster};
use super::latest_value::LatestValue;
use super::streams::{self, InboundFrame, StreamLimits};
use super::user_events::{ReceivedEvents, UserEventFilter};
use super::{faults, log};

/// The size of the receive buffer. Valid datagrams are shorter, so a datagram that fills the buffer is rejected as
/// truncated.
const BUFFER_BYTES: usize = DATAGRAM_BYTES_MAX + 1;

/// The inputs of the gossip task.
pub(super) struct GossipTaskInputs {
    pub env: Env,
    pub machine: Gossip,
    pub socket: Box<dyn DatagramSocket>,
    pub arrivals: mpsc::Receiver<InboundFrame>,
    pub requests: mpsc::Receiver<Request>,
    pub limits: Arc<StreamLimits>,
    /// The files for storing the keyring; `None` disables persistence.
    pub keys: Option<GossipFiles>,
}

/// The channels through which the gossip task publishes its state, and the filter that selects the user events to
/// publish.
pub(super) struct GossipPublishers {
    pub wanted_key: watch::Sender<Option<agent_gossip::Key>>,
    pub roster: LatestValue<Roster>,
    pub heard: LatestValue<ReceivedEvents>,
    pub peers: watch::Sender<Arc<MembersToRejoin>>,
    pub interest: UserEventFilter,
}

/// An event that wakes the loop.
enum WakeEvent {
    Stop,
    Due,
    Asked(Request),
    Answered(StreamId, Result<Vec<u8>, String>),
    Arrived(InboundFrame),
    Datagram(SocketAddr, Vec<u8>),
    Nothing,
}

/// The reply channels of the requests that have not been answered yet.
#[derive(Default)]
struct PendingReplies {
    next_ticket: u64,
    joins: BTreeMap<CommandTicket, oneshot::Sender<JoinOutcome>>,
    keys: BTreeMap<CommandTicket, oneshot::Sender<KeyOperationReport>>,
    leaves: Vec<oneshot::Sender<()>>,
    next_request: u64,
    streams: BTreeMap<RequestId, oneshot::Sender<Vec<u8>>>,
}

impl PendingReplies {
    fn next_ticket(&mut self) -> CommandTicket {
        self.next_ticket += 1;
        CommandTicket(self.next_ticket)
    }
}

struct Task {
    env: Env,
    machine: Gossip,
    socket: Box<dyn DatagramSocket>,
    limits: Arc<StreamLimits>,
    keys: Option<GossipFiles>,
    published: GossipPublishers,
    dials: JoinSet<(StreamId, Result<Vec<u8>, String>)>,
    waiting: PendingReplies,
}

/// Runs until `stop` turns true.
pub(super) async fn run(parts: GossipTaskInputs, published: GossipPublishers, mut stop: watch::Receiver<bool>) {
    let GossipTaskInputs { env, machine, socket, mut arrivals, mut requests, limits, keys } = parts;
    let dials = JoinSet::new();
    let waiting = PendingReplies::default();
    let mut task = Task { env, machine, socket, limits, keys, published, dials, waiting };
    let mut buffer = [0; BUFFER_BYTES];
    loop {
        let deadline = task.machine.next_timer_deadline();
        let due = async {
            match deadline {
                Some((at, _)) => tokio::time::sleep_until(task.env.to_tokio_instant(at)).await,
                None => std::future::pending().await,
            }
        };
        let wake = tokio::select! {
            biased;
            // The `stop` channel returns an error if it is closed, which also means that the agent has stopped.
            _ = stop.wait_for(|stop| *stop) => WakeEvent::Stop,
            () = due => WakeEvent::Due,
            Some(request) = requests.recv() => WakeEvent::Asked(request),
            Some(ended) = task.dials.join_next() => match ended {
                Ok((stream, answer)) => WakeEvent::Answered(stream, answer),
                Err(error) => {
                    tracing::error!(%error, "a gossip connection failed because of an internal error (panic)");
                    WakeEvent::Nothing
                }
            },
            Some(arrival) = arrivals.recv() => WakeEvent::Arrived(arrival),
            received = task.socket.receive(&mut buffer) => match received {
                Ok((size, from)) => WakeEvent::Datagram(from, buffer[..size].to_vec()),
                Err(error) => {
                    // The cause may be an ICMP error for an earlier datagram.
                    agent_core::trace!(%error, "could not receive a gossip packet");
                    WakeEvent::Nothing
                }
            },
        };
        match wake {
            WakeEvent::Stop => return,
            WakeEvent::Nothing => tokio::task::yield_now().await,
            WakeEvent::Due => task.step(Input::Tick).await,
            WakeEvent::Asked(request) => task.handle_request(request).await,
            WakeEvent::Answered(stream, Ok(bytes)) => task.step(Input::StreamReply { stream, bytes }).await,
            WakeEvent::Answered(stream, Err(reason)) => task.step(Input::StreamFailed { stream, reason }).await,
            WakeEvent::Arrived(InboundFrame::Broken { from }) => task.step(Input::StreamBroken { from }).await,
            WakeEvent::Arrived(InboundFrame::Frame { from, bytes, answer }) => {
                task.waiting.next_request += 1;
                let request = RequestId(task.waiting.next_request);
                task.waiting.streams.insert(request, answer);
                task.step(Input::StreamRequest { request, from, bytes }).await;
            }
            WakeEvent::Datagram(from, bytes) => task.step(Input::Datagram { from, bytes }).await,
        }
    }
}

impl Task {
    async fn handle_request(&mut self, request: Request) {
        match request {
            Request::Inspect(look) => look(&self.machine),
            Request::Join { addresses, reply } => {
                let ticket = self.waiting.next_ticket();
                self.waiting.joins.insert(ticket, reply);
                self.step(Input::Join { ticket, addresses }).await;
            }
            Request::Leave { reply } => {
                self.waiting.leaves.push(reply);
                self.step(Input::Leave).await;
            }
            Request::ForceLeave { name, prune, reply } => {
                // Sending fails if the caller has dropped the receiver. Force the leave anyway.
                let _ = reply.send(self.machine.member(&name).is_some());
                self.step(Input::ForceLeave { name, prune }).await;
            }
            Request::Step(input) => self.step(input).await,
            Request::Fire { fired, reply } => {
                self.step(Input::Fire(fired)).await;
                // The event is fired even if the caller has dropped the receiver.
                let _ = reply.send(());
            }
            Request::Keys { operation, reply } => {
                let ticket = self.waiting.next_ticket();
                self.waiting.keys.insert(ticket, reply);
                self.step(Input::Keys { ticket, operation }).await;
            }
        }
    }

    async fn step(&mut self, input: Input) {
        let outputs = self.machine.step(self.env.now(), input);
        let mut roster_changed = false;
        for output in outputs {
            match output {
                Output::Datagram { to, bytes } => self.send(to, &bytes).await,
                Output::OpenStream { stream, to, bytes, timeout } => {
                    let exchanged =
                        streams::exchange_frames(self.env.clone(), to, bytes, timeout, Arc::clone(&self.limits));
                    self.dials.spawn_boxed(async move { (stream, exchanged.await) });
                }
                Output::Reply { request, bytes } => {
                    if let Some(answer) = self.waiting.streams.remove(&request) {
                        // Ignore a failed send: the peer may have disconnected, and will then retry.
                        let _ = answer.send(bytes);
                    }
                }
                Output::Close { request } => {
                    self.waiting.streams.remove(&request);
                }
                Output::Event(event) => {
                    log::log_event(&event);
                    faults::count_event(&self.env.faults, &event);
                    roster_changed |= is_membership_event(&event);
                    self.handle_event(event).await;
                }
                Output::RepeatedNote(note) => faults::count_diagnostic(&self.env.faults, &note),
                Output::Note(note) => {
                    log::log_diagnostic(&note);
                    faults::count_diagnostic(&self.env.faults, &note);
                }
            }
        }
        if roster_changed {
            self.publish_roster();
        }
    }

    async fn send(&self, to: SocketAddr, bytes: &[u8]) {
        if let Err(error) = self.socket.send(bytes, to).await {
            // Only trace the error, because a lost datagram is harmless and the state machine detects persistent
            // failures.
            agent_core::trace!(%to, %error, "could not send a gossip packet");
        }
    }

    /// Handles a gossip event: publishes the event, saves a changed keyring, or replies to a pending request. Member
    /// events need no action here. A failure to send a reply is ignored, because the requester may have dropped its
    /// receiver.
    async fn handle_event(&mut self, event: Event) {
        match event {
            Event::UserEvent(event) => {
                if self.published.interest.applies_to_this_agent(&event.fired) {
                    let heard = self.published.heard.get().with_event(event);
                    self.published.heard.set(heard);
                }
            }
            Event::KeyWanted(fingerprint) => _ = self.published.wanted_key.send_replace(Some(fingerprint)),
            Event::KeysChanged(ring) => self.save_keys(move |files| files.store_keys(&ring)).await,
            Event::KeyRemoved(key) => self.save_keys(move |files| files.store_removed_key(&key)).await,
            Event::KeysAnswered { ticket, report } => {
                if let Some(reply) = self.waiting.keys.remove(&ticket) {
                    let _ = reply.send(report);
                }
            }
            Event::Joined { ticket, contacted, failures } => {
                if let Some(reply) = self.waiting.joins.remove(&ticket) {
                    let _ = reply.send((contacted, failures));
                }
            }
            Event::LeftPool => {
                self.published.peers.send_replace(Arc::new(MembersToRejoin { left: true, living: Vec::new() }));
                for reply in self.waiting.leaves.drain(..) {
                    let _ = reply.send(());
                }
            }
            Event::MemberUp(_)
            | Event::MemberFailed(_)
            | Event::MemberLeft(_)
            | Event::MemberChanged(_)
            | Event::MemberReaped(_) => {}
        }
    }

    /// Saves the keyring, so that keys are on disk before the change is acknowledged.
    async fn save_keys(&self, store: impl FnOnce(&GossipFiles) -> Result<(), KeyringError> + Send + 'static) {
        let Some(files) = self.keys.clone() else { return };
        let error = match spawn_blocking(move || store(&files)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::error!("the gossip keyring change was not saved and will be lost when this agent restarts ({error})");
    }

    fn publish_roster(&self) {
        let version = self.published.roster.get().version + 1;
        self.published.roster.set(Roster::of(&self.machine, version));
        self.limits.request_bytes_max.store(self.machine.request_bytes_max(), Ordering::Relaxed);
        let left = self.published.peers.borrow().left;
        let mut living = self.machine.recent_peers();
        living.sort();
        let peers = MembersToRejoin { left, living };
        self.published.peers.send_if_modified(|known| {
            let is_news = **known != peers;
            if is_news {
                *known = Arc::new(peers);
            }
            is_news
        });
    }
}

fn is_membership_event(event: &Event) -> bool {
    match event {
        Event::MemberUp(_)
        | Event::MemberFailed(_)
        | Event::MemberLeft(_)
        | Event::MemberChanged(_)
        | Event::MemberReaped(_) => true,
        Event::UserEvent(_)
        | Event::KeysChanged(_)
        | Event::KeyRemoved(_)
        | Event::KeyWanted(_)
        | Event::KeysAnswered { .. }
        | Event::Joined { .. }
        | Event::LeftPool => false,
    }
}
