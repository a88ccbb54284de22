//! DNS: names, lookups and policy, without sockets or packets.
//!
//! [`name`] parses a question, [`mod@answer`] answers it from a state snapshot, and [`trim`] applies the client's size
//! limit. [`share`] holds the cacheable parts of service answers. [`recursor`] tracks upstream server addresses.
//! `agent-dns` handles packets, sockets and recursion. Behavior matches Consul 1.8. The caller seeds all random
//! choices.
//!
//! ```text
//! question -> name::parse -> Question -> answer::answer(View) -> Answer -> trim -> packet
//!                              foreign or unknown reverse name -> Decision::Recurse -> recursors
//! ```

pub mod answer;
pub mod config;
pub mod name;
pub mod record;
pub mod recursor;
mod sample;
mod service;
pub mod share;
pub mod trim;

pub use answer::{Decision, View, answer, answer_with_size_limit};
pub use config::DnsConfig;
pub use record::{Answer, Kind, Owner, Record, RecordData, ResponseCode};
pub use recursor::Recursor;
pub use service::remote_query_answer;
pub use share::{CacheableAnswer, InstanceRecords, UncacheableAnswer, cacheable_answer};

/// The maximum size of a DNS message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 65_535;

/// The size of the message header, in bytes.
pub const HEADER_BYTES: usize = 12;
