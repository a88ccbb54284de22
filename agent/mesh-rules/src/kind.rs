//! The kind of a config entry, with its name and schema.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use super::gateway::entry_fields;
use super::kinds;
use super::shape::FieldShape;

/// Declares [`Kind`] from a table, so that no kind can lack a name or a schema.
macro_rules! kinds {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $fields:ty;)*) => {
        /// The kind of a config entry.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $variant,)*
        }

        impl Kind {
            /// All kinds, sorted by name.
            pub const ALL: &[Kind] = &[$(Kind::$variant),*];

            /// The name in the API and in storage, such as `service-defaults`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Kind::$variant => $name,)*
                }
            }

            /// The fields that are specific to the kind.
            pub(super) fn fields(self) -> &'static [FieldShape] {
                match self {
                    $(Kind::$variant => <$fields>::FIELDS,)*
                }
            }
        }
    };
}

kinds! {
    /// An API gateway and its listeners.
    ApiGateway = "api-gateway", entry_fields::ApiGateway<'_>;
    /// The services that peers can use.
    ExportedServices = "exported-services", kinds::ExportedServices<'_>;
    /// The paths of a certificate and its private key.
    FileSystemCertificate = "file-system-certificate", entry_fields::CertificateEntry<'_>;
    /// Routes HTTP requests at an API gateway.
    HttpRoute = "http-route", entry_fields::HttpRoute<'_>;
    /// The listeners and services of an ingress gateway.
    IngressGateway = "ingress-gateway", entry_fields::IngressGateway<'_>;
    /// A certificate and its private key.
    InlineCertificate = "inline-certificate", entry_fields::CertificateEntry<'_>;
    /// An issuer of JSON Web Tokens.
    JwtProvider = "jwt-provider", kinds::JwtProvider<'_>;
    /// The TLS and HTTP settings of the whole mesh.
    Mesh = "mesh", kinds::Mesh<'_>;
    /// The default settings of all proxies.
    ProxyDefaults = "proxy-defaults", kinds::ProxyDefaults<'_>;
    /// The protocol and proxy settings of a service.
    ServiceDefaults = "service-defaults", kinds::ServiceDefaults<'_>;
    /// The intentions of a destination service.
    ServiceIntentions = "service-intentions", kinds::IntentionsEntry<'_>;
    /// The subsets, redirect and failover of a service.
    ServiceResolver = "service-resolver", kinds::ServiceResolver<'_>;
    /// Routes the HTTP requests for a service.
    ServiceRouter = "service-router", kinds::ServiceRouter<'_>;
    /// Splits the requests for a service by weight.
    ServiceSplitter = "service-splitter", kinds::ServiceSplitter<'_>;
    /// Routes TCP connections at an API gateway.
    TcpRoute = "tcp-route", entry_fields::TcpRoute<'_>;
    /// The services behind a terminating gateway.
    TerminatingGateway = "terminating-gateway", entry_fields::TerminatingGateway<'_>;
}

impl Kind {
    /// The config entry kinds that configure a gateway. Each name, such as `ingress-gateway`, is also the service kind
    /// with which that gateway is registered.
    pub const GATEWAYS: [Kind; 3] = [Kind::IngressGateway, Kind::ApiGateway, Kind::TerminatingGateway];
}

/// The error for an unrecognized config entry kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid config entry kind: {0}")]
pub struct UnknownKind(String);

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(name: &str) -> Result<Kind, UnknownKind> {
        Kind::ALL.iter().copied().find(|kind| kind.name() == name).ok_or_else(|| UnknownKind(name.to_owned()))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
