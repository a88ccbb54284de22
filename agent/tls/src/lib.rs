//! TLS configuration, certificate verification and issuance, on rustls and ring.
//!
//! | Item | Used for |
//! |---|---|
//! | [`TlsConnector`] | outbound connections of checks and commands |
//! | [`PortTls`] | the HTTPS and encrypted DNS ports |
//! | [`AgentTls`] | RPC between the agents of one datacenter |
//! | [`WanTls`] | QUIC between datacenters and peers |
//! | [`mesh`] | mTLS between services |
//! | [`gateway`] | TLS between a gateway and the world outside the mesh |
//! | [`fetch`] | requests to identity providers and the Kubernetes API |
//! | [`plugin`] | the connections of plugins |
//! | [`proxy`] | tunnels through the proxy in `HTTPS_PROXY` |
//! | [`issue`] | creating CAs and signing certificates |
//!
//! # Design
//!
//! - The RPC handshake does not require a client certificate, because an invited agent has none yet. Requests are
//!   authorized against [`VerifiedNames`] instead.
//! - WAN certificates are verified after the handshake, because an invited datacenter is unknown until it presents its
//!   invitation.
//! - webpki builds certificate paths, and `x509-parser` reads fields. webpki rejects X.509 version 1, so such a
//!   certificate is verified directly against a trusted CA.
//! - RPC, WAN and mesh certificates are verified against the agent's clock, which the simulator replaces.
//! - A certificate can be revoked while a connection is open, so a [`PeerPolicy`] checks for revocation after the
//!   handshake.
//! - A reload that fails changes nothing. Open connections keep their configuration.

mod agents;
mod any_server;
mod certificate;
mod certificate_defect;
mod ciphers;
mod clock;
mod config_error;
mod connector;
mod explain;
pub mod fetch;
pub mod files;
mod first_bytes_recorder;
pub mod gateway;
mod host_port;
mod inbound_stream;
pub mod issue;
mod keys;
mod leaf;
pub mod mesh;
pub mod pem;
mod pinned;
pub mod plugin;
mod port_tls;
mod prefixed_stream;
mod protocols;
pub mod proxy;
mod roots;
pub mod signature_length;
mod signatures;
mod signer;
pub mod sites;
mod system_roots;
#[doc(hidden)]
pub mod test_files;
mod trusted_client;
mod trusted_server;
mod unverified_connection;
mod validate;
mod version1;

pub use agents::{AgentTls, AgentTlsSettings, CaRolloutStatus, IssuedCertificate, PeerPolicy, RpcLimits, TlsChanges};
pub use certificate::{CertificateExpiry, can_act_as_ca, is_self_issued, public_key_digest, validity_of};
pub use certificate_defect::CertificateDefect;
pub use ciphers::ring_provider;
pub use config_error::{ConfigError, MissingSetting};
pub use connector::{ConnectError, Session, TlsConnector, handshake};
pub use explain::HandshakeError;
pub use files::{KeyError, OwnCertificate, PemError};
pub use host_port::{HostPort, ResolveError};
pub use inbound_stream::VerifiedNames;
pub use leaf::LeafCertificate;
pub use pinned::{PinnedCaError, connect_with_pinned_ca};
pub use port_tls::{PortTls, PortTlsSettings};
pub use prefixed_stream::PrefixedStream;
pub use protocols::{CipherSuiteError, Protocols};
pub use roots::{RootsError, TrustedRoots};
pub use signer::{SignerError, verify_and_get_signer_names};
pub use sites::{VerifyError, WanTls};
pub use unverified_connection::connect_unverified;
pub use validate::validate;
