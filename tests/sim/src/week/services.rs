//! The simulated services on each host, and their health checks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use agent_core::state::tables::{Service, Status, Weights};
use agent_local::checks::Prober;
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec, ServiceSpec};
use agent_node_rules::local::Definitions;
use agent_runtime::env::BoxFuture;

/// The health check interval, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 10_000;

/// The services of one host by name, and whether each is healthy. Cheap to clone.
#[derive(Clone, Default)]
pub struct HostServices(Arc<Mutex<BTreeMap<&'static str, bool>>>);

impl HostServices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, bool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a service or updates its health.
    pub fn set_health(&self, name: &'static str, works: bool) {
        self.lock().insert(name, works);
    }

    /// Returns every service with its health.
    pub fn all(&self) -> Vec<(&'static str, Status)> {
        let health = |works| if works { Status::Passing } else { Status::Critical };
        self.lock().iter().map(|(name, works)| (*name, health(*works))).collect()
    }
}

/// Reports a service's actual health.
impl Prober for HostServices {
    fn probe<'a>(&'a self, spec: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        let works = self.lock().get(&*spec.service_id).copied().unwrap_or(false);
        let status = if works { Status::Passing } else { Status::Critical };
        Box::pin(async move { CheckOutcome::new(status, String::new()) })
    }
}

/// Returns a service's port.
pub fn port(name: &str) -> u16 {
    8_000 + u16::try_from(name.len()).expect("short names")
}

/// Returns the host's services as definitions in the agent's configuration.
pub fn service_definitions(services: &HostServices) -> Definitions {
    let service = |name: &str| {
        let address = SocketAddr::from(([127, 0, 0, 1], port(name))).to_string();
        let check = CheckSpec {
            service_id: name.to_owned(),
            interval_ms: CHECK_INTERVAL_MS,
            ..CheckSpec::new(
                &format!("service:{name}"),
                CheckKind::Tcp { address, use_tls: false, tls: Default::default() },
            )
        };
        let service = Service {
            id: name.to_owned(),
            name: name.to_owned(),
            port: port(name),
            weights: Weights::default(),
            ..Service::default()
        };
        ServiceSpec::new(service, vec![check])
    };
    Definitions { services: services.all().iter().map(|(name, _)| service(name)).collect(), checks: Vec::new() }
}
