//! The inputs and outputs of the gossip state machine.
//!
//! The driver converts sockets, timers and commands to [`Input`]s and performs every [`Output`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::keyring::{Key, KeyRing};
use super::member::{Member, Tags};
use super::user_event::{UserEvent, UserEventContent};

/// Identifies an outbound stream. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// Identifies an inbound stream, which carries one request. Assigned by the driver, the code that does the state
/// machine's I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// Identifies an asynchronous command. The caller of the state machine chooses the value, and the event with the
/// command's result repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandTicket(pub u64);

/// An event that the driver reports to the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A datagram arrived.
    Datagram {
        /// The sender's socket address.
        from: SocketAddr,
        /// The whole datagram.
        bytes: Vec<u8>,
    },
    /// An inbound stream delivered one frame. Answered by exactly one [`Output::Reply`] or [`Output::Close`].
    StreamRequest {
        /// The ID that the response must carry.
        request: RequestId,
        /// The peer's socket address.
        from: SocketAddr,
        /// The body of the frame, without its header.
        bytes: Vec<u8>,
    },
    /// An inbound stream delivered no complete frame: it ended early, announced an oversized frame, or timed out.
    StreamBroken {
        /// The peer's socket address.
        from: SocketAddr,
    },
    /// An outbound stream received its response frame.
    StreamReply {
        /// The stream ID.
        stream: StreamId,
        /// The body of the frame, without its header.
        bytes: Vec<u8>,
    },
    /// An outbound stream failed to connect, broke, or timed out.
    StreamFailed {
        /// The stream ID.
        stream: StreamId,
        /// The cause, worded for the operator.
        reason: String,
    },
    /// Join the pool through these addresses. Answered by [`Event::Joined`].
    Join {
        /// An ID for this command, which `Event::Joined` repeats.
        ticket: CommandTicket,
        /// The addresses to contact. At most 64 are tried.
        addresses: Vec<SocketAddr>,
    },
    /// Leave gracefully. Answered by [`Event::LeftPool`], after which the driver stops.
    Leave,
    /// Mark a failed member as left, and with `prune` remove it immediately.
    ForceLeave {
        /// The node name.
        name: String,
        /// Whether to remove the member immediately.
        prune: bool,
    },
    /// Remove the members with these lowercase names from the local table. Ignore those members until another `Exclude`
    /// replaces the set of names.
    Exclude(std::collections::BTreeSet<String>),
    /// Exchange the state with this member now. A member that is wrongly considered failed then refutes that.
    SyncWith(String),
    /// The key that [`Event::KeyWanted`] asked for.
    KeyFetched(Key),
    /// Replace the keyring with a server's, after this member has missed a rotation.
    ReplaceKeys(Vec<Key>),
    /// Report the keys of an unfinished rotation only by their fingerprints, because they may have been installed hidden.
    HideStoredKeys,
    /// Replace the local member's tags.
    SetTags(Tags),
    /// Fire a user event. It is also delivered locally.
    Fire(UserEventContent),
    /// Ask every member to list or change its keys. Answered by [`Event::KeysAnswered`].
    Keys {
        /// An ID for this command, which `Event::KeysAnswered` repeats.
        ticket: CommandTicket,
        /// The operation to perform.
        operation: KeyOperation,
    },
    /// Time has passed.
    Tick,
}

/// A keyring operation that every member performs.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum KeyOperation {
    /// List the installed keys.
    List,
    /// Accept packets sealed with this key from now on.
    Install(Key),
    /// Encrypt packets with this key from now on.
    Use(Key),
    /// No longer accept this key.
    Remove(Key),
    /// Install the key with this fingerprint. Each member gets the key outside gossip; see [`Event::KeyWanted`].
    InstallHidden(Key),
    /// Use the key with this fingerprint.
    UseHidden(Key),
    /// Remove the key with this fingerprint.
    RemoveHidden(Key),
}

impl KeyOperation {
    /// Returns the same operation with a fingerprint instead of the key.
    #[must_use]
    pub fn hidden(self) -> KeyOperation {
        match self {
            KeyOperation::Install(key) => KeyOperation::InstallHidden(key.fingerprint()),
            KeyOperation::Use(key) => KeyOperation::UseHidden(key.fingerprint()),
            KeyOperation::Remove(key) => KeyOperation::RemoveHidden(key.fingerprint()),
            other => other,
        }
    }
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a datagram. Losing it is harmless.
    Datagram {
        /// The destination.
        to: SocketAddr,
        /// The payload, at most [`DATAGRAM_BYTES_MAX`](super::DATAGRAM_BYTES_MAX) bytes.
        bytes: Vec<u8>,
    },
    /// Connect, send one frame (header and body), read one frame, and report the result with [`Input::StreamReply`] or
    /// [`Input::StreamFailed`].
    OpenStream {
        /// The ID to pass back in `Input::StreamReply` or `Input::StreamFailed`.
        stream: StreamId,
        /// The destination.
        to: SocketAddr,
        /// A whole frame.
        bytes: Vec<u8>,
        /// The timeout for the whole stream.
        timeout: Duration,
    },
    /// Send a response frame on an inbound stream and close it.
    Reply {
        /// The ID of the request to answer, from `Input::StreamRequest`.
        request: RequestId,
        /// A whole frame.
        bytes: Vec<u8>,
    },
    /// Close an inbound stream without a response.
    Close {
        /// The ID of the request whose stream to close, from `Input::StreamRequest`.
        request: RequestId,
    },
    /// An event for the rest of the agent.
    Event(Event),
    /// A diagnostic for the operator.
    Note(Diagnostic),
    /// A diagnostic that is only counted, because logging each occurrence would flood the log.
    RepeatedNote(Diagnostic),
}

/// A change in the pool.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A member joined, recovered, or was discovered.
    MemberUp(Member),
    /// A member stopped responding.
    MemberFailed(Member),
    /// A member left gracefully or was forced to leave.
    MemberLeft(Member),
    /// A live member's address or tags changed.
    MemberChanged(Member),
    /// A member was removed from the member list.
    MemberReaped(Member),
    /// A user event was received for the first time. This includes locally fired events.
    UserEvent(Arc<UserEvent>),
    /// The keyring changed and should be persisted.
    KeysChanged(KeyRing),
    /// An operator has removed the key with this fingerprint.
    KeyRemoved(Key),
    /// A keyring query needs the key with this fingerprint. Respond with [`Input::KeyFetched`].
    KeyWanted(Key),
    /// A cluster-wide keyring operation completed.
    KeysAnswered {
        /// The ID that was passed in `Input::Keys`.
        ticket: CommandTicket,
        /// The members' responses.
        report: KeyOperationReport,
    },
    /// A join completed.
    Joined {
        /// The ID that was passed in `Input::Join`.
        ticket: CommandTicket,
        /// The number of addresses that responded.
        contacted: usize,
        /// The addresses that failed, with the reasons.
        failures: Vec<(SocketAddr, String)>,
    },
    /// The leave was broadcast, or the leave timeout expired.
    LeftPool,
}

/// The result of a cluster-wide keyring operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyOperationReport {
    /// The number of members queried, including the local one.
    pub members: usize,
    /// The number of members that responded in time.
    pub answered: usize,
    /// The members that returned an error, with the error. Excludes members that did not respond.
    pub errors: BTreeMap<String, String>,
    /// The members that did not respond in time.
    pub silent: Vec<String>,
    /// The number of members that have each key.
    pub keys: BTreeMap<Key, usize>,
    /// The number of members that use each key as their primary key.
    pub primary_keys: BTreeMap<Key, usize>,
}

/// A diagnostic for the operator. Each diagnostic is reported once per cause, however often the cause recurs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Diagnostic {
    /// A host is sending packets for another pool.
    OtherPool {
        /// The sender's host; its port changes with every stream.
        from: IpAddr,
        /// The other pool's label.
        label: String,
    },
    /// A host is sending packets with another protocol version.
    OtherVersion {
        /// The sender's host; its port changes with every stream.
        from: IpAddr,
        /// The sender's protocol version.
        version: u8,
    },
    /// A host is sending packets that no key decrypts.
    NotAuthentic {
        /// The sender's host; its port changes with every stream.
        from: IpAddr,
    },
    /// A host is sending unencrypted packets although encryption is on.
    NotEncrypted {
        /// The sender's host; its port changes with every stream.
        from: IpAddr,
    },
    /// A host is sending malformed packets.
    Malformed {
        /// The sender's host; its port changes with every stream.
        from: IpAddr,
    },
    /// A packet from an unknown public address was refused, because this member has no key.
    PublicAddress {
        /// The sender.
        address: IpAddr,
    },
    /// A packet or member from outside the allowed networks was refused.
    NotAllowed {
        /// The IP address of the refused sender or member.
        address: IpAddr,
    },
    /// Two members claim the same name. The current holder keeps it.
    NameConflict {
        /// The node name that both members claim.
        name: String,
        /// The address of the member that already has the name.
        ours: SocketAddr,
        /// The address of the member that was refused the name.
        theirs: SocketAddr,
    },
    /// Two members claim the same node ID. The current holder keeps it.
    IdConflict {
        /// The member that was refused.
        name: String,
        /// The member that holds the ID.
        holder: String,
    },
    /// A member responds on streams but not to datagrams, so UDP is blocked somewhere.
    DatagramsBlocked {
        /// The member's name.
        name: String,
        /// The member's address.
        address: SocketAddr,
    },
    /// The local member was suspected and refuted the suspicion.
    Refuted {
        /// The member that raised the suspicion.
        accuser: String,
    },
    /// A member is suspected to have failed.
    Suspected {
        /// The member's name.
        name: String,
    },
    /// A member was rejected because its version is too old.
    OutdatedMember {
        /// The member's name.
        name: String,
        /// The text that the member gets.
        reason: String,
    },
    /// A member was rejected because the pool is full.
    PoolFull {
        /// The member's name.
        name: String,
    },
    /// A member rejected a state sync.
    ExchangeRefused {
        /// The member's address.
        address: SocketAddr,
        /// The reason that the member gave for rejecting the sync, or why its response was invalid.
        reason: String,
    },
    /// A live member did not respond to a state sync.
    ExchangeFailed {
        /// The member's address.
        address: SocketAddr,
        /// Why the sync's stream failed, from `Input::StreamFailed`.
        reason: String,
    },
}

impl Diagnostic {
    /// Whether any host can trigger this diagnostic by sending a packet, even with a spoofed source address.
    pub(super) fn is_spoofable(&self) -> bool {
        match self {
            Diagnostic::OtherPool { .. }
            | Diagnostic::OtherVersion { .. }
            | Diagnostic::NotAuthentic { .. }
            | Diagnostic::NotEncrypted { .. }
            | Diagnostic::Malformed { .. }
            | Diagnostic::PublicAddress { .. }
            | Diagnostic::NotAllowed { .. } => true,
            Diagnostic::NameConflict { .. }
            | Diagnostic::IdConflict { .. }
            | Diagnostic::DatagramsBlocked { .. }
            | Diagnostic::Refuted { .. }
            | Diagnostic::Suspected { .. }
            | Diagnostic::OutdatedMember { .. }
            | Diagnostic::PoolFull { .. }
            | Diagnostic::ExchangeRefused { .. }
            | Diagnostic::ExchangeFailed { .. } => false,
        }
    }
}
