//! A proxy's settings for inbound and upstream traffic. The proxy's registration, `service-defaults` and
//! `proxy-defaults` each provide some of the settings. Case and underscores in field names are ignored.

use std::time::Duration;

use serde_json::Value;

use super::{PassiveHealthCheck, Protocol, duration_from_millis_at, positive_number_at, text_at};
use crate::proxy_policy::read_limit_field;
use crate::shape::values_at_path;

/// The settings for traffic to one upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpstreamSettings {
    /// Overrides the protocol of the discovery chain.
    pub protocol: Option<Protocol>,
    /// Overrides the connect timeout of the discovery chain.
    pub connect_timeout: Option<Duration>,
    /// The maximum number of open connections.
    pub max_connections: Option<usize>,
    /// The maximum number of requests that wait for a connection.
    pub max_pending_requests: Option<usize>,
    /// The maximum number of requests in flight.
    pub max_concurrent_requests: Option<usize>,
    /// The passive health check, which ejects failing instances.
    pub passive_health_check: Option<PassiveHealthCheck>,
}

impl UpstreamSettings {
    /// Reads the `Config` of an upstream, or one block of `UpstreamConfig`.
    #[must_use]
    pub fn read(block: &Value) -> UpstreamSettings {
        UpstreamSettings {
            protocol: Protocol::parse(text_at(block, "Protocol")),
            connect_timeout: duration_from_millis_at(block, "ConnectTimeoutMs"),
            max_connections: read_limit_field(block, "Limits.MaxConnections"),
            max_pending_requests: read_limit_field(block, "Limits.MaxPendingRequests"),
            max_concurrent_requests: read_limit_field(block, "Limits.MaxConcurrentRequests"),
            passive_health_check: PassiveHealthCheck::from_upstream_settings(block),
        }
    }

    /// Fills in the unset settings from `defaults`.
    #[must_use]
    pub fn or_defaults(self, defaults: UpstreamSettings) -> UpstreamSettings {
        UpstreamSettings {
            protocol: self.protocol.or(defaults.protocol),
            connect_timeout: self.connect_timeout.or(defaults.connect_timeout),
            max_connections: self.max_connections.or(defaults.max_connections),
            max_pending_requests: self.max_pending_requests.or(defaults.max_pending_requests),
            max_concurrent_requests: self.max_concurrent_requests.or(defaults.max_concurrent_requests),
            passive_health_check: self.passive_health_check.or(defaults.passive_health_check),
        }
    }
}

/// The settings for traffic to the local service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InboundSettings {
    /// The protocol of the service.
    pub protocol: Option<Protocol>,
    /// The maximum number of open connections from other services.
    pub max_connections: Option<usize>,
    /// How long a caller may take for the TLS handshake.
    pub handshake_timeout: Option<Duration>,
    /// How long the service may take to accept a connection.
    pub connect_timeout: Option<Duration>,
    /// How long the service may take for a whole response.
    pub request_timeout: Option<Duration>,
    /// How long a request may go without data in either direction.
    pub idle_timeout: Option<Duration>,
}

impl InboundSettings {
    /// Reads a `service-defaults` entry, or the `Config` of a proxy or of `proxy-defaults`.
    #[must_use]
    pub fn read(block: &Value) -> InboundSettings {
        InboundSettings {
            protocol: Protocol::parse(text_at(block, "Protocol")),
            max_connections: read_limit_field(block, "MaxInboundConnections"),
            handshake_timeout: duration_from_millis_at(block, "HandshakeTimeoutMs"),
            connect_timeout: duration_from_millis_at(block, "LocalConnectTimeoutMs"),
            request_timeout: duration_from_millis_at(block, "LocalRequestTimeoutMs"),
            idle_timeout: duration_from_millis_at(block, "LocalIdleTimeoutMs"),
        }
    }

    /// Fills in the unset settings from `defaults`.
    #[must_use]
    pub fn or_defaults(self, defaults: InboundSettings) -> InboundSettings {
        InboundSettings {
            protocol: self.protocol.or(defaults.protocol),
            max_connections: self.max_connections.or(defaults.max_connections),
            handshake_timeout: self.handshake_timeout.or(defaults.handshake_timeout),
            connect_timeout: self.connect_timeout.or(defaults.connect_timeout),
            request_timeout: self.request_timeout.or(defaults.request_timeout),
            idle_timeout: self.idle_timeout.or(defaults.idle_timeout),
        }
    }
}

/// A path of the local service that is reachable without mTLS, usually for a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExposedPath {
    /// The port of the plaintext listener.
    pub listener_port: u16,
    /// The exact path.
    pub path: String,
    /// The port of the local service.
    pub local_port: u16,
    /// The protocol that the local service speaks on `local_port`.
    pub protocol: Protocol,
}

impl ExposedPath {
    /// Reads the `Paths` of an `Expose` block. An item of `Paths` is skipped if a required field is missing or invalid.
    #[must_use]
    pub fn read_all(expose: &Value) -> Vec<ExposedPath> {
        values_at_path(expose, "Paths").into_iter().filter_map(ExposedPath::read).collect()
    }

    pub(crate) fn read(block: &Value) -> Option<ExposedPath> {
        let port = |field: &str| u16::try_from(positive_number_at(block, field)?).ok();
        Some(ExposedPath {
            listener_port: port("ListenerPort")?,
            path: Some(text_at(block, "Path")).filter(|path| path.starts_with('/'))?.to_owned(),
            local_port: port("LocalPathPort")?,
            protocol: Protocol::parse(text_at(block, "Protocol")).unwrap_or(Protocol::Http),
        })
    }
}
