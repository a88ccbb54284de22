//! Sidecar proxies in service definitions. Each proxy is a separate service that is deregistered with its parent
//! service.

use std::collections::BTreeSet;

use agent_core::state::tables::Service;
use serde::Deserialize;

use super::input::Refusal;
use super::machine::LocalState;
use super::view::LocalView;
use crate::health::spec::{CheckKind, ServiceSpec};

/// The service kind of a sidecar proxy.
pub const PROXY_SERVICE_KIND: &str = "connect-proxy";

/// The suffix appended to a service's ID to form its proxy's ID.
pub const SIDECAR_ID_SUFFIX: &str = "-sidecar-proxy";

/// The placeholder for the proxy's port in a check's address.
const PROXY_PORT_PLACEHOLDER: &str = ":0";

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ProxyDestination {
    #[serde(rename = "DestinationServiceID")]
    destination_service_id: String,
}

impl LocalState {
    /// Assigns a port to a proxy that has no port: the proxy's previous port, or else the first free port.
    pub(super) fn assign_sidecar_port(&self, spec: &mut ServiceSpec) -> Result<(), Refusal> {
        let service = &mut spec.service;
        if service.kind != PROXY_SERVICE_KIND || service.port != 0 {
            return Ok(());
        }
        let before = self.view.services.get(&service.id).map(|known| known.service.port).filter(|port| *port != 0);
        let mut kept = self.kept_ports.iter();
        let before = before.or_else(|| kept.find(|(id, _)| *id == service.id).map(|(_, port)| *port));
        let mut taken: BTreeSet<u16> = self.view.services.values().map(|known| known.service.port).collect();
        taken.extend(self.kept_ports.iter().map(|(_, port)| *port));
        let (first, last) = self.settings.sidecar_ports;
        let port = before.or_else(|| (first..=last).find(|port| !taken.contains(port)));
        service.port = port.ok_or(Refusal::NoSidecarPort { first, last })?;
        for address in service.tagged_addresses.values_mut().filter(|address| address.port == 0) {
            address.port = service.port;
        }
        for check in &mut spec.checks {
            if let CheckKind::Tcp { address, .. } = &mut check.kind
                && let Some(host) = address.strip_suffix(PROXY_PORT_PLACEHOLDER)
            {
                *address = format!("{host}:{}", service.port);
            }
        }
        Ok(())
    }
}

impl LocalView {
    /// Returns a service's sidecar proxy.
    pub(crate) fn sidecar_of(&self, id: &str) -> Option<&Service> {
        let sidecar = &self.services.get(&format!("{id}{SIDECAR_ID_SUFFIX}"))?.service;
        let proxy: ProxyDestination = serde_json::from_str(&sidecar.proxy_json).unwrap_or_default();
        (sidecar.kind == PROXY_SERVICE_KIND && proxy.destination_service_id == id).then_some(sidecar)
    }
}
