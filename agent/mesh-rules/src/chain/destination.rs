//! The instances that a target of a discovery chain selects.

use super::Target;

/// The part of a [`Target`] that selects instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The service.
    pub service: String,
    /// The datacenter; empty for a peer's service.
    pub datacenter: String,
    /// The peer that exports the service; empty if the service is not a peer's.
    pub peer: String,
    /// A filter expression; empty for all instances.
    pub filter: String,
    /// Whether instances with warnings are excluded.
    pub only_passing: bool,
}

impl From<&Target> for Destination {
    fn from(target: &Target) -> Destination {
        Destination {
            service: target.service.clone(),
            datacenter: target.datacenter.clone(),
            peer: target.peer.clone(),
            filter: target.subset.filter.clone(),
            only_passing: target.subset.only_passing,
        }
    }
}
