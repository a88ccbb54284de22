//! The named ports and the Unix socket of a service instance.
//!
//! [`Service`] cannot gain fields, so the ports and the socket are stored under one key of the service's proxy JSON.
//! The default port is also stored as [`Service::port`].

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Service;

/// The key in [`Service::proxy_json`] under which the listeners are stored.
const LISTENERS_JSON_KEY: &str = "Listeners";

/// One port of a multi-port service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedPort {
    /// The name, unique in the instance regardless of case.
    pub name: String,
    /// The port number.
    pub port: u16,
    /// Whether lookups without a port name return this port.
    pub default: bool,
}

/// The named ports and the Unix socket on which a service instance listens, in addition to its main address and port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceListeners {
    /// The named ports. Unless the list is empty, exactly one port is the default.
    pub ports: Vec<NamedPort>,
    /// The path of a Unix socket; empty for none.
    pub socket_path: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredListeners {
    listeners: ServiceListeners,
}

impl Service {
    /// The named ports and the socket path.
    pub fn listeners(&self) -> ServiceListeners {
        if !self.proxy_json.contains(LISTENERS_JSON_KEY) {
            return ServiceListeners::default();
        }
        serde_json::from_str::<StoredListeners>(&self.proxy_json).unwrap_or_default().listeners
    }

    /// Adds named ports and a socket path to an instance. They are stored in [`Service::proxy_json`], so call this
    /// method only after the last assignment to that field.
    pub fn add_listeners(&mut self, listeners: &ServiceListeners) {
        if *listeners == ServiceListeners::default() {
            return;
        }
        if let Some(default) = listeners.ports.iter().find(|port| port.default) {
            self.port = default.port;
        }
        let mut stored: Map<String, Value> = serde_json::from_str(&self.proxy_json).unwrap_or_default();
        stored.insert(LISTENERS_JSON_KEY.to_owned(), serde_json::json!(listeners));
        self.proxy_json = Value::Object(stored).to_string();
    }

    /// The number of the port with this name.
    pub fn named_port(&self, name: &str) -> Option<u16> {
        self.listeners().ports.iter().find(|port| port.name.eq_ignore_ascii_case(name)).map(|port| port.port)
    }
}
