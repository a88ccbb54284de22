//! The public view of a pool member: name, node ID, tags and status.
//!
//! The `table` and `membership` modules implement status changes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of a node name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// The maximum encoded size of a member's tags in bytes, including lengths (memberlist's limit).
pub const TAGS_BYTES_MAX: usize = 512;

/// A node ID, which is a UUID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId(pub u128);

impl fmt::Display for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        write!(formatter, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

impl FromStr for NodeId {
    type Err = String;

    /// Parses the standard UUID format: 36 characters with 4 hyphens.
    fn from_str(text: &str) -> Result<NodeId, String> {
        let refused = || format!("node ID {text:?} is not a valid UUID");
        let has_dashes = text.len() == 36
            && text.bytes().enumerate().all(|(at, byte)| match at {
                8 | 13 | 18 | 23 => byte == b'-',
                _ => byte.is_ascii_hexdigit(),
            });
        if !has_dashes {
            return Err(refused());
        }
        u128::from_str_radix(&text.replace('-', ""), 16).map(NodeId).map_err(|_| refused())
    }
}

/// A member's metadata: role, datacenter, ports and versions. Bounded by [`TAGS_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tags(BTreeMap<String, String>);

impl Tags {
    /// Creates tags if they are small enough to fit in a datagram.
    ///
    /// # Errors
    /// The keys and values, with one length byte each, exceed [`TAGS_BYTES_MAX`].
    pub fn new(tags: BTreeMap<String, String>) -> Result<Tags, TagsTooLarge> {
        let tags = Tags(tags);
        if tags.encoded_size_bytes() > TAGS_BYTES_MAX {
            Err(TagsTooLarge { bytes: tags.encoded_size_bytes() })
        } else {
            Ok(tags)
        }
    }

    /// The value of a tag.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns all tags, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub(super) fn is_within_limits(&self) -> bool {
        self.encoded_size_bytes() <= TAGS_BYTES_MAX
    }

    fn encoded_size_bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| name.len() + value.len() + 2).sum()
    }
}

/// The error for tags that do not fit in a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Encoded length of tags exceeds limit of {TAGS_BYTES_MAX} bytes: {bytes}")]
pub struct TagsTooLarge {
    /// The encoded size in bytes.
    pub bytes: usize,
}

/// A member's status. The numbers are those of `/v1/agent/members`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// The member is responsive, or only suspected.
    Alive = 1,
    /// The member has announced that it is leaving.
    Leaving = 2,
    /// The member left gracefully or was forced to leave.
    Left = 3,
    /// The member stopped responding.
    Failed = 4,
}

impl Status {
    /// Returns the status name that `consul members` prints.
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Alive => "alive",
            Status::Leaving => "leaving",
            Status::Left => "left",
            Status::Failed => "failed",
        }
    }
}

/// The member attributes that are independent of its status. Status broadcasts omit these attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberProfile {
    /// The node name: unique in the pool.
    pub name: Arc<str>,
    /// The node ID, which is unique among live members.
    pub id: NodeId,
    /// The address for both datagrams and streams.
    pub address: SocketAddr,
    /// The member's tags.
    pub tags: Tags,
    /// The incarnation at which the profile last changed.
    pub revision: u64,
}

/// A snapshot of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The name, node ID, address and tags.
    pub profile: Arc<MemberProfile>,
    /// The current status.
    pub status: Status,
    /// The incarnation, which increases when the member restarts or refutes a suspicion, and never decreases.
    pub incarnation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_id_round_trips_through_its_string_form() {
        let text = "fde8952b-6678-5cf4-8251-c8d7dcfbce2a";
        assert_eq!(text.parse::<NodeId>().unwrap().to_string(), text);
        assert_eq!(NodeId(1).to_string(), "00000000-0000-0000-0000-000000000001");
    }

    #[test]
    fn invalid_node_ids_are_rejected() {
        for text in ["", "fde8952b", "fde8952b-6678-5cf4-8251-c8d7dcfbce2g", "fde8952b66785cf48251c8d7dcfbce2a----"] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }

    #[test]
    fn tags_over_the_size_limit_are_rejected() {
        let tags = |bytes: usize| Tags::new([("k".to_owned(), "v".repeat(bytes - 3))].into());
        assert!(tags(TAGS_BYTES_MAX).is_ok());
        assert_eq!(tags(TAGS_BYTES_MAX + 1), Err(TagsTooLarge { bytes: 513 }));
    }
}
