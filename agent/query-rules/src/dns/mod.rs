//! DNS: names, lookups and policy, without sockets or packets.
//!
//! [`name`] parses a question, [`mod@answer`] answers it from a state snapshot, and [`trim`] applies the client's size
//! limit. [`cacheable_answer`] holds the cacheable parts of service answers. [`recursor`] tracks upstream server
//! addresses. `agent-dns` handles packets, sockets and recursion. Behavior matches Consul 1.8. The caller seeds all
//! random choices.
//!
//! ```text
//! question -> name::parse -> Question -> answer_question(AnswerInputs) -> Answer -> trim -> packet
//!                              foreign or unknown reverse name -> AnswerDecision::Recurse -> recursors
//! ```

mod addresses;
pub mod answer;
pub mod cacheable_answer;
pub mod config;
mod lazy_shuffle;
pub mod name;
pub mod record;
pub mod recursor;
mod service;
pub mod trim;

pub use answer::{AnswerDecision, AnswerInputs, answer_question, answer_with_size_limit};
pub use cacheable_answer::{CacheableAnswer, InstanceRecords, UncacheableAnswer, try_build_cacheable_answer};
pub use config::DnsConfig;
pub use record::{Answer, OwnerName, QueryType, Record, RecordData, ResponseCode};
pub use recursor::Recursor;
pub use service::remote_query_answer;

/// The maximum size of a DNS message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 65_535;

/// The size of the message header, in bytes.
pub const HEADER_BYTES: usize = 12;
