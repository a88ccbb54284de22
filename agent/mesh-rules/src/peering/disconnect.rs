//! Why a connection between peers ended.
//!
//! The reason is sent as a string. Two specific strings have a fixed meaning in the protocol, and only this module
//! decodes them.

const PEERING_DELETED_REASON: &str = "the peering was deleted there";
const TOKEN_REDEEMED_REASON: &str = "the peers know each other";

/// Why a connection to a peer was closed or could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisconnectReason {
    /// The peering no longer exists in the other cluster.
    #[error("the peering was deleted in the other cluster")]
    Deleted,
    /// The initial connection, which only redeems the peering token, has finished. The peers then open permanent
    /// connections.
    #[error("the peering token was accepted; reconnecting to the peer")]
    Introduced,
    /// Any other failure.
    #[error("{0}")]
    Other(String),
}

impl DisconnectReason {
    /// Decodes the reason why a connection was closed or a handshake was rejected. The transport may have added other
    /// text around the reason.
    pub fn from_wire(text: String) -> DisconnectReason {
        let known = [DisconnectReason::Deleted, DisconnectReason::Introduced];
        known.into_iter().find(|reason| text.contains(reason.to_wire())).unwrap_or(DisconnectReason::Other(text))
    }

    /// The text that is sent to the peer.
    pub fn to_wire(&self) -> &str {
        match self {
            DisconnectReason::Deleted => PEERING_DELETED_REASON,
            DisconnectReason::Introduced => TOKEN_REDEEMED_REASON,
            DisconnectReason::Other(text) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disconnect_reasons_from_earlier_releases_are_recognized() {
        for (text, expected) in [
            ("closed by peer: the peering was deleted there (code 0)", DisconnectReason::Deleted),
            ("the peers know each other", DisconnectReason::Introduced),
            ("timed out", DisconnectReason::Other("timed out".to_owned())),
        ] {
            assert_eq!(DisconnectReason::from_wire(text.to_owned()), expected);
        }
    }
}
