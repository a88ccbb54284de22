//! The destination of a request that leaves the datacenter.

use std::fmt;

/// The remote destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteTarget<'a> {
    /// Another datacenter.
    Datacenter(&'a str),
    /// A peer.
    Peer(&'a str),
}

impl fmt::Display for RemoteTarget<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoteTarget::Datacenter(name) => write!(f, "datacenter {name}"),
            RemoteTarget::Peer(name) => write!(f, "peer {name}"),
        }
    }
}

/// The error returned when no working connection leads to a federated datacenter or a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no route to {0}")]
pub struct NoRouteError<'a>(pub RemoteTarget<'a>);

impl NoRouteError<'_> {
    /// Whether a relayed message contains this error.
    #[must_use]
    pub fn is_in(message: &str) -> bool {
        ["no route to datacenter ", "no route to peer "].iter().any(|text| message.contains(text))
    }
}

/// The error returned when there is no connection to the next site or hub on a request's route.
///
/// Servers relay errors as text, over HTTP and RPC, and agents of all versions send this same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("datacenter {0} is offline")]
pub struct DatacenterOfflineError<'a>(pub &'a str);

impl<'a> DatacenterOfflineError<'a> {
    /// Decodes the error from a relayed message, to which each relay may have added its own text.
    #[must_use]
    pub fn decode(message: &'a str) -> Option<DatacenterOfflineError<'a>> {
        let (before, _) = message.split_once(" is offline")?;
        let (before, name) = before.rsplit_once(' ')?;
        before.ends_with("datacenter").then_some(DatacenterOfflineError(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offline_datacenter_error_is_recognized_inside_a_forwarded_error_message() {
        let error = DatacenterOfflineError("shop");
        assert_eq!(DatacenterOfflineError::decode(&format!("500 (hub could not forward: {error})")), Some(error));
        assert_eq!(DatacenterOfflineError::decode("request to datacenter shop failed: the disk is offline"), None);
    }
}
