//! Subscriptions to the instances of a service: a snapshot, then deltas.
//!
//! ```text
//! subscriber: View ── PollRequest { subject, cursor } ──▶ server: Publisher
//!                  ◀── Update { cursor, base, instances } ──
//! ```
//!
//! The subscriber polls, and the server responds once there is a change. The server therefore holds no queue: a slow
//! subscriber receives one merged delta. [`publisher`] computes updates, [`view`] applies them, and [`status`] decides
//! which requests a view may answer. [`cache_control`] has the rules for responses that are cached without a
//! subscription.

pub mod cache_control;
pub mod publisher;
pub mod status;
#[cfg(test)]
mod tests;
pub mod view;

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Check, Index, Node, NodeName, Service, ServiceId, ServiceName, fold_case};
use serde::{Deserialize, Serialize};

/// The maximum length of a subscribed service name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// The instances that a subscription covers. Variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// The instances of a service, by its case-folded name.
    Service(ServiceName),
    /// The proxies and Connect-native instances of a mesh service. The service name is not case-folded, because ACL
    /// rules are matched against that name.
    Connect(ServiceName),
}

impl Subject {
    /// Selects the instances of the service `name`, or its mesh instances if `connect` is true. `name` comes from a
    /// client. Returns `None` if it is empty or too long.
    pub fn new(name: &str, connect: bool) -> Option<Subject> {
        let subject = || if connect { Subject::Connect(name.to_owned()) } else { Subject::Service(fold_case(name)) };
        (1..=NAME_BYTES_MAX).contains(&name.len()).then(subject)
    }

    /// The name of the service.
    pub fn name(&self) -> &ServiceName {
        let (Subject::Service(name) | Subject::Connect(name)) = self;
        name
    }

    fn includes(&self, service: &Service) -> bool {
        match self {
            Subject::Service(name) => service.name.eq_ignore_ascii_case(name),
            Subject::Connect(name) => service.accepts_mesh_traffic_for(name),
        }
    }
}

/// The case-folded node name and the ID of an instance.
pub type InstanceKey = (NodeName, ServiceId);

fn key_of(service: &Service) -> InstanceKey {
    (fold_case(&service.node), service.id.clone())
}

/// A subscriber's position in the stream of updates. It tells the server which contents the subscriber's view has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The server process that sent the last update.
    pub publisher: u64,
    /// The Raft index of the last change to the subscribed instances.
    pub version: Index,
    /// The index of the state that the last update was computed from.
    pub state_index: Index,
    /// The fingerprint of the token permissions by which the instances were filtered; `None` if unrestricted.
    pub permissions: Option<Digest>,
    /// Whether the token's permissions hide any instance.
    pub is_filtered: bool,
}

/// A request for the next update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollRequest {
    /// Identifies the service whose instances are requested.
    pub subject: Subject,
    /// The subscriber's position; `None` requests a snapshot.
    pub cursor: Option<Cursor>,
}

/// Specifies which instances the subscriber keeps from its existing view when it applies an update. Add new variants
/// only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateBase {
    /// Keep no instances, because the update is a full snapshot.
    Empty,
    /// The update is a delta. The subscriber keeps its existing instances, except those in `removed`.
    Delta {
        /// The instances that no longer exist.
        removed: Vec<InstanceKey>,
    },
    /// The server cannot compute a delta, because it does not have the instance set that `Cursor::version` refers to.
    /// It sends the changed instances, and lists the unchanged ones by key. The subscriber drops all others.
    Resume {
        /// The keys of the unchanged instances, which the subscriber keeps. `None` if all instances are unchanged.
        unchanged: Option<Vec<InstanceKey>>,
        /// The expected digest of the view after the update. A mismatch means that the view has diverged: it contains
        /// changes that the servers no longer have.
        digest: Digest,
    },
}

/// An instance with its node and checks, as sent between agents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceRecords {
    /// The node.
    pub node: Arc<Node>,
    /// The instance.
    pub service: Arc<Service>,
    /// The checks of the node and of the instance.
    pub checks: Vec<Arc<Check>>,
}

impl From<&HealthInstance> for InstanceRecords {
    fn from(instance: &HealthInstance) -> Self {
        let HealthInstance { node, service, checks } = instance;
        InstanceRecords { node: node.clone(), service: service.clone(), checks: checks.to_vec() }
    }
}

/// The response to a [`PollRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The subscriber's position after this update.
    pub cursor: Cursor,
    /// The `X-Consul-Index` that a server would return for an ordinary query with the same token.
    pub index: Index,
    /// Whether the server indents all JSON responses. Responses from the view must then be indented too.
    pub pretty: bool,
    /// Says whether this update is a full snapshot or a partial one, and thus which old instances the subscriber keeps.
    /// The subscriber then adds `instances`.
    pub base: UpdateBase,
    /// The new and changed instances.
    pub instances: Vec<InstanceRecords>,
}

/// Computes a digest of a set of instances. The order of the instances does not affect the digest.
fn digest_of_instances<'a>(instances: impl Iterator<Item = &'a HealthInstance>) -> Digest {
    let of_one = |one: &HealthInstance| {
        Digest::of(&postcard::to_vec(&InstanceRecords::from(one)).expect("records can be serialized"))
    };
    let mut digests: Vec<Digest> = instances.map(of_one).collect();
    digests.sort_unstable();
    Digest::of_chunks(digests.iter().map(|digest| &digest.as_bytes()[..]))
}
