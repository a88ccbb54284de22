//! TLS in both directions: [`TlsConnector`] opens it to servers, [`PortTls`] takes clients in, [`AgentTls`] does both
//! between agents.
//!
//! Nothing here dials or listens, and nothing knows what is said inside a session.

mod accepted;
mod agents;
mod any_server;
mod begun;
mod certificate;
mod clock;
mod connector;
mod defect;
mod explain;
pub mod files;
mod first_bytes;
pub mod issue;
mod keys;
pub mod mesh;
mod pinned;
mod port;
mod protocols;
mod roots;
mod signatures;
mod signer;
pub mod sites;
#[doc(hidden)]
pub mod test_files;
mod trusted_client;
mod trusted_server;
pub mod validate;
mod version1;

pub use accepted::VerifiedNames;
pub use agents::{AgentTls, AgentTlsSettings, Changes, Holders, IssuedCertificate, RpcLimits};
pub use begun::Begun;
pub use certificate::{Expiry, validity_of};
pub use connector::{Session, TlsConnector, handshake};
pub use defect::Defect;
pub use explain::HandshakeError;
pub use files::OwnCertificate;
pub use pinned::connect_with_pinned_ca;
pub use port::{PortTls, PortTlsSettings};
pub use protocols::Protocols;
pub use roots::TrustedRoots;
pub use signer::names_of_signer;
pub use sites::WanTls;
pub use validate::validate;
