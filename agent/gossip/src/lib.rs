//! Gossip: pool membership, failure detection and broadcasts.
//!
//! [`Gossip`] is one member's view of one pool. It implements SWIM (Das et al., 2002) with the Lifeguard extensions
//! (arXiv 1707.00788). It has no socket, clock or source of randomness: a driver supplies [`Input`]s and performs
//! [`Output`]s. Start with [`machine`] for the structure and `membership` for the rules.
//!
//! ```text
//!  datagrams ─┐             ┌─ probe              failure detection
//!  streams  ──┤   machine   ├─ membership         alive, suspect, failed; admission
//!             │             ├─ identity_claim     name and node ID conflicts
//!  commands ──┤  (envelope, ├─ exchange           joins, full syncs, stream responses
//!  time ──────┘    wire)    ├─ join_leave_intent  leave, force-leave, reaping
//!                           └─ keys               keyring operations
//! ```
//!
//! # Driver requirements
//!
//! 1. Call [`Gossip::step`] with [`Input::Tick`] no later than [`Gossip::next_timer_deadline`]. Without a deadline,
//!    wait only for packets and commands. `now` must never decrease.
//! 2. Perform every [`Output`] in order. Complete each [`Output::OpenStream`], whose timeout counts silence, with one
//!    [`Input::StreamReply`] or [`Input::StreamFailed`]: connect, write the bytes, read [`FRAME_HEADER_BYTES`], call
//!    [`frame_length`] with [`RESPONSE_FRAME_BYTES_MAX`], and read that many bytes.
//! 3. Bound the number of inbound streams. Read one frame from each, limited by a timeout and
//!    [`Gossip::request_bytes_max`], then wait for its [`Output::Reply`] or [`Output::Close`]. Report an incomplete
//!    frame as [`Input::StreamBroken`].
//! 4. Persist the keys of [`Event::KeysChanged`], and [`Gossip::recent_peers`] after membership changes.
//! 5. Validate operator input with [`Tags::new`], [`Key::new`], [`UserEventContent::check_size_limit`] and
//!    [`NAME_BYTES_MAX`]. The state machine drops oversized values.
//! 6. Stop after [`Event::LeftPool`].
//!
//! # Why not the foca crate
//!
//! The WAN pool (`agent_wan_rules`) uses foca, and sends each message on its own stream. LAN gossip uses datagrams. At
//! 20% packet loss, foca marked a live member as failed within a minute in 56 of 200 three-member pools; this
//! implementation did so in none. foca's suspicions do not name the accuser, so foca cannot count independent
//! confirmations. Its probes have no nacks, so a member cannot detect its own slowness. foca also scans the whole
//! member list for every packet.

pub mod admission;
pub mod config;
pub mod coordinate;
pub mod counters;
pub mod envelope;
pub mod input;
pub mod keyring;
pub mod lamport;
pub mod machine;
pub mod member;
pub mod user_event;

mod awareness;
mod delay;
mod exchange;
mod identity_claim;
mod join_leave_intent;
mod keys;
mod membership;
mod probe;
mod queue;
mod suspicion;
mod table;
mod timers;
mod wire;

#[cfg(test)]
mod tests;

pub use config::{Config, DATAGRAM_BYTES_MAX, Timing};
pub use counters::Counters;
pub use envelope::{FRAME_HEADER_BYTES, RESPONSE_FRAME_BYTES_MAX, frame_length};
pub use input::{
    CommandTicket, Diagnostic, Event, Input, KeyOperation, KeyOperationReport, Output, RequestId, StreamId,
};
pub use keyring::{Key, KeyRing};
pub use lamport::LamportTime;
pub use machine::{Gossip, Stats};
pub use member::{Member, MemberProfile, NAME_BYTES_MAX, NodeId, Status, Tags, TagsTooLarge};
pub use user_event::{EventTooLarge, UserEvent, UserEventContent};
