//! The record types that this server returns, before encoding.
//!
//! Names are strings without the trailing dot.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::prepared::Query;

/// The query types that affect an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// All record types.
    Any,
    /// Service ports and targets.
    Srv,
    /// Metadata.
    Txt,
    /// Name servers of the domain.
    Ns,
    /// Start of authority.
    Soa,
    /// A zone transfer, which is not served.
    Axfr,
    /// Any other type. No name has records of such a type.
    Other,
}

/// The response code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseCode {
    /// The name exists, with or without a record of the type.
    NoError,
    /// The name does not exist.
    NxDomain,
    /// The lookup failed.
    ServFail,
    /// The DNS token can read nothing, or the name is outside the served domains and there are no recursors.
    Refused,
    /// Not implemented.
    NotImp,
}

/// The owner name of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnerName {
    /// The name in the question, with its original case.
    Question,
    /// An explicit name, independent of the question.
    Name(String),
}

/// A resource record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The owner name.
    pub owner: OwnerName,
    /// The TTL in seconds.
    pub ttl_s: u32,
    /// The record data.
    pub data: RecordData,
}

/// The data of a resource record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordData {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// The canonical name.
    Cname(String),
    /// A service's port and target. The priority is always 1.
    Srv {
        /// The relative weight among instances of the same priority.
        weight: u16,
        /// Port.
        port: u16,
        /// The target host name.
        target: String,
    },
    /// Text, encoded as strings of at most 255 bytes each.
    Txt(String),
    /// A name server.
    Ns(String),
    /// Start of authority.
    Soa {
        /// Primary name server.
        primary: String,
        /// The administrator's email address, written as a domain name, such as `hostmaster.consul`.
        mailbox: String,
        /// Serial number.
        serial: u32,
        /// Refresh, retry, expire and minimum TTL in seconds.
        timers_s: [u32; 4],
    },
    /// The name for a reverse lookup.
    Ptr(String),
}

impl RecordData {
    /// Returns A or AAAA data for an address.
    pub fn address(ip: IpAddr) -> RecordData {
        match ip {
            IpAddr::V4(ip) => RecordData::A(ip),
            IpAddr::V6(ip) => RecordData::Aaaa(ip),
        }
    }
}

/// The response to a DNS question, before encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The response code.
    pub code: ResponseCode,
    /// Whether the answer comes from the catalog.
    pub authoritative: bool,
    /// Whether answers were omitted.
    pub truncated: bool,
    /// Whether [`super::trim`] applies. It applies to service answers, but not to node answers.
    pub trims: bool,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section.
    pub authorities: Vec<Record>,
    /// The additional section.
    pub additionals: Vec<Record>,
    /// The names outside the domain that the answer's records point to. Only a recursor can resolve these names.
    pub unresolved: Vec<String>,
    /// A query that the caller must run in another datacenter or a peer. It is set in two cases:
    ///
    /// - The requested prepared query has no local results, but has failover targets.
    /// - The question is for a peer's service. Such a lookup is expressed as a prepared query.
    pub failover: Option<Box<Query>>,
}

impl Answer {
    /// An authoritative answer without records.
    pub fn empty(code: ResponseCode) -> Answer {
        Answer {
            code,
            authoritative: true,
            truncated: false,
            trims: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
            unresolved: Vec::new(),
            failover: None,
        }
    }
}
