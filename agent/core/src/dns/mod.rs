//! DNS: names, lookups and policy, without sockets or packets.
//!
//! [`name`] reads what a question asks for, [`answer`] answers it from a state
//! snapshot in small record types of its own, [`trim`] keeps the answer within
//! what the client can take. [`share`] is what answers about a service can be made of again and again.
//! [`recursor`] says where other servers are found. `agent-daemon` owns packets, sockets and recursion. Behaviour is
//! Consul 1.8's; random choices come in as a seed.
//!
//! ```text
//! question -> name::parse -> Question -> answer::answer(View) -> Answer -> trim -> packet
//!                              foreign or unknown reverse name -> Verdict::Recurse -> recursors
//! ```

pub mod answer;
pub mod config;
pub mod name;
pub mod record;
pub mod recursor;
mod service;
pub mod share;
pub mod trim;

pub use answer::{Verdict, View, answer};
pub use config::DnsConfig;
pub use record::{Answer, Code, Data, Kind, Owner, Record};
pub use recursor::Recursor;
pub use service::of_query_elsewhere;
pub use share::{Share, Shares, shares};

/// The largest DNS message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 65_535;

/// The bytes of a header.
pub const HEADER_BYTES: usize = 12;
