//! Registers the services of running containers, as Registrator does.
//!
//! Watches the container engine's events; [`agent_node_rules::container`] derives the services. The services are persisted
//! like API registrations, so they survive an agent restart. Services of containers that stopped while the agent was
//! down are removed once the engine responds. A service that is deregistered while its container runs is registered
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use agent_api::definition::{Defaults, decode_meta, decode_service};
use agent_cluster::acl::Secret;
use agent_core::backoff::Backoff;
use agent_core::state::tables::{ServiceId, Status};
use agent_node_rules::container::{Container, RegistrationRules, shorten_container_id};
use agent_node_rules::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use agent_node_rules::local::{self, ExternalServiceSource, Input, LocalView, Refusal};
use agent_node_rules::origin::Origin;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::container_engine::{Engine, EngineError};
use crate::sync::{LocalHandle, LocalStateError};

/// The delay before the agent connects to the engine again.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// A service can be deregistered while its container still runs. The agent then registers it again, but not sooner than
/// this long after it last updated that container's services.
const REREGISTER_DELAY: Duration = Duration::from_secs(1);

/// The delay before a failed sync of a container is retried. The retry happens only if one of the container's services
/// is missing.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How long the engine may be unreachable, as during its restart, before its containers no longer count as running.
const ENGINE_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The containers that define services or have caused warnings, by ID.
type KnownContainers = BTreeMap<String, KnownContainer>;

/// What the watcher remembers of a container between events.
struct KnownContainer {
    /// The IDs of the services that the container defines. Another container may have registered a service under the
    /// same ID.
    services: BTreeSet<ServiceId>,
    /// The earliest time at which a service in `services` may be registered again after it has been deregistered.
    restore_at: Instant,
    /// The warnings that have been logged.
    warnings: BTreeSet<String>,
}

impl KnownContainer {
    fn new() -> Self {
        KnownContainer { services: BTreeSet::new(), restore_at: Instant::now(), warnings: BTreeSet::new() }
    }

    fn has_missing_service(&self, view: &LocalView) -> bool {
        self.services.iter().any(|id| !view.services.contains_key(id))
    }

    fn warn_once(&mut self, id: &str, message: &str, error: &str) {
        if self.warnings.insert(error.to_owned()) {
            tracing::warn!(container = shorten_container_id(id), %error, "{message}");
        }
    }
}

/// A watcher that registers the services of running containers.
pub struct ContainerWatcher {
    /// The container engine.
    pub engine: Engine,
    /// The registration settings for all containers.
    pub rules: RegistrationRules,
    /// The local state in which services are registered.
    pub local: LocalHandle,
    /// The ACL token for the registrations; empty for the default token.
    pub token: Secret,
}

impl ContainerWatcher {
    /// Watches the engine for as long as the future is polled, and reconnects when the engine restarts.
    pub async fn watch_containers(self) {
        let mut backoff = RECONNECT_BACKOFF;
        let mut lost_at = None;
        let mut known = KnownContainers::new();
        loop {
            let begun = Instant::now();
            let Err(error) = self.watch_until_disconnected(&mut known, &mut lost_at).await;
            if begun.elapsed() > RECONNECT_BACKOFF.maximum() {
                backoff.reset();
            }
            if lost_at.is_none() {
                tracing::warn!(%error, "could not watch containers: their services will not be updated until the container engine responds");
            }
            if lost_at.get_or_insert_with(Instant::now).elapsed() >= ENGINE_GRACE_PERIOD {
                self.mark_unchecked_services_as_unknown().await;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Gives a warning to each service that would pass only because its container was running when the engine last
    /// responded. The next sync of the container removes the warning.
    async fn mark_unchecked_services_as_unknown(&self) {
        for (service, _) in self.registered_container_services() {
            if self.local.view().checks_of(&service).next().is_some() {
                continue;
            }
            let reason = "The container engine does not respond, so it is unknown whether the container runs.";
            let check = build_container_state_check(&service, Status::Warning, reason);
            let spec = Box::new(CheckSpec { token: self.token.0.clone(), origin: Origin::Container, ..check });
            // After an error, the next failed connection tries again.
            let _ = self.local.send(Input::AddCheck { spec, source: local::DefinitionSource::Api }).await;
        }
    }

    async fn watch_until_disconnected(
        &self,
        known: &mut KnownContainers,
        lost_at: &mut Option<Instant>,
    ) -> Result<Infallible, EngineError> {
        // Subscribe before listing, so that no change is missed.
        let mut changes = self.engine.subscribe_to_events().await?;
        let running = self.engine.running_container_ids().await?;
        self.remove_stopped_containers(&running).await;
        known.retain(|id, _| running.contains(id));
        for id in &running {
            self.sync_container(known, id).await;
        }
        tracing::info!(containers = running.len(), "watching containers for services");
        *lost_at = None;
        loop {
            let id = tokio::select! {
                biased;
                id = changes.next() => id?,
                id = self.next_container_to_reregister(known) => id,
            };
            self.sync_container(known, &id).await;
        }
    }

    /// Waits until a container needs a service registered again: the service is missing from the agent's local state,
    /// and the container's `restore_at` has passed. Returns the container's ID.
    async fn next_container_to_reregister(&self, known: &KnownContainers) -> String {
        loop {
            let view = self.local.view();
            let incomplete = known.iter().filter(|(_, container)| container.has_missing_service(&view));
            let next = incomplete.min_by_key(|(_, container)| container.restore_at);
            let change = self.local.wait_for_view_change(view.version);
            match next {
                Some((id, container)) => {
                    if timeout_at(container.restore_at, change).await.is_err() {
                        return id.clone();
                    }
                }
                None => drop(change.await),
            }
        }
    }

    /// Removes the services of containers that stopped while the engine was not being watched.
    async fn remove_stopped_containers(&self, running: &[String]) {
        let running: BTreeSet<&str> = running.iter().map(|id| shorten_container_id(id)).collect();
        for (id, of) in self.registered_container_services() {
            if !running.contains(of.as_str()) {
                self.remove(id).await;
            }
        }
    }

    /// Registers a container's current services and removes its stale services.
    async fn sync_container(&self, known: &mut KnownContainers, id: &str) {
        let container = match self.engine.container(id).await {
            Ok(container) => container,
            // Only log the error, so that the other containers are still synced.
            Err(error) => {
                tracing::warn!(container = shorten_container_id(id), %error, "could not inspect a container: its services were not updated");
                if let Some(memory) = known.get_mut(id) {
                    memory.restore_at = Instant::now() + SYNC_RETRY_DELAY;
                }
                return;
            }
        };
        let mut memory = known.remove(id).unwrap_or_else(KnownContainer::new);
        let specs = container.as_ref().map(|container| self.services_of(container, &mut memory)).unwrap_or_default();
        let defined = specs.iter().map(|spec| spec.service.id.clone()).collect();
        let defined_before = std::mem::replace(&mut memory.services, defined);
        for (service, of) in self.registered_container_services() {
            if of == shorten_container_id(id) && !memory.services.contains(&service) {
                self.remove(service).await;
            }
        }
        let mut delay = REREGISTER_DELAY;
        for mut spec in specs {
            if defined_before.contains(&spec.service.id) && !self.local.view().services.contains_key(&spec.service.id) {
                // The service may have been deregistered because it was failing. Start its checks as critical, so that
                // the service gets no traffic until they pass.
                let probed = spec.checks.iter_mut().filter(|check| check.kind != CheckKind::Fixed);
                probed.for_each(|check| check.initial_status = Some(Status::Critical));
            }
            if let Err(error) = self.register(spec).await {
                memory.warn_once(id, "could not register a container's service", &error.to_string());
                delay = SYNC_RETRY_DELAY;
            }
        }
        memory.restore_at = Instant::now() + delay;
        if container.is_some() && !(memory.services.is_empty() && memory.warnings.is_empty()) {
            known.insert(id.to_owned(), memory);
        }
    }

    /// Returns the valid services that a container defines. Logs a warning about invalid services and ignored check
    /// labels.
    fn services_of(&self, container: &Container, memory: &mut KnownContainer) -> Vec<ServiceSpec> {
        let label_mistakes = container.describe_ignored_check_labels();
        let mut specs = Vec::new();
        for mut service in container.services(&self.rules) {
            drop_invalid_meta(&mut service);
            match decode_service(&service, &Defaults::http()) {
                Ok(mut spec) => {
                    let id = &spec.service.id;
                    if let Some(reason) = container.state.unavailable_reason() {
                        spec.checks.push(build_container_state_check(id, Status::Critical, reason));
                    } else if let (Some(mistake), []) = (label_mistakes.first(), &spec.checks[..]) {
                        let reason = format!("The service has no check: {mistake}");
                        spec.checks.push(build_container_state_check(id, Status::Warning, &reason));
                    }
                    specs.push(ServiceSpec { token: self.token.0.clone(), origin: Origin::Container, ..spec });
                }
                Err(error) => {
                    memory.warn_once(&container.id, "could not register a container's service", &error.to_string())
                }
            }
        }
        if !specs.is_empty() {
            for mistake in label_mistakes {
                memory.warn_once(&container.id, "ignored a container's check label", &mistake);
            }
            if let Some(variables) = container.describe_unpublished_variables() {
                memory.warn_once(&container.id, "did not publish a container's environment variables", &variables);
            }
        }
        specs
    }

    /// Returns the registered container services, each with its container's short ID.
    fn registered_container_services(&self) -> Vec<(ServiceId, String)> {
        let view = self.local.view();
        let services = ExternalServiceSource::CONTAINERS.services(&view);
        services.map(|(local, container)| (local.service.id.clone(), container.to_owned())).collect()
    }

    async fn remove(&self, id: ServiceId) {
        // The error is ignored: an agent that is shutting down accepts no more changes.
        let _ = self.local.send(Input::RemoveService { id }).await;
    }

    /// Whether the service is registered as `spec` describes. Of the service's checks, only the check for the
    /// container's state is compared, because the other checks cannot change.
    fn is_registered(&self, spec: &ServiceSpec) -> bool {
        let view = self.local.view();
        let id = container_state_check_id(&spec.service.id);
        let wanted = spec.checks.iter().find(|check| check.id == id).map(|check| &check.notes);
        view.has_service(spec) && view.checks.get(&id).map(|check| &check.spec.notes) == wanted
    }

    async fn register(&self, spec: ServiceSpec) -> Result<(), LocalStateError> {
        // Avoid rewriting an unchanged service to disk.
        if self.is_registered(&spec) {
            return Ok(());
        }
        let add = |spec: ServiceSpec| {
            let spec = Box::new(spec);
            let source = local::DefinitionSource::Api;
            self.local.send(Input::AddService { spec, source, replace_existing_checks: true })
        };
        let mut added = add(spec.clone()).await;
        if let Err(LocalStateError::Refused(refusal @ (Refusal::ScriptsDisabled(_) | Refusal::NotPermitted(_)))) =
            &added
        {
            let why = refusal.to_string();
            added = add(ServiceSpec {
                checks: spec.checks.into_iter().map(|check| disabled_check(check, &why)).collect(),
                ..spec
            })
            .await;
        }
        added
    }
}

fn container_state_check_id(service: &str) -> String {
    format!("container:{service}")
}

/// Returns the check that a service has while its container is unavailable for traffic, or its health is unknown.
fn build_container_state_check(service: &str, status: Status, reason: &str) -> CheckSpec {
    CheckSpec {
        name: "Container state".to_owned(),
        notes: reason.to_owned(),
        service_id: service.to_owned(),
        initial_status: Some(status),
        ..CheckSpec::new(&container_state_check_id(service), CheckKind::Fixed)
    }
}

/// Drops invalid metadata, so that one bad label does not prevent the registration.
fn drop_invalid_meta(service: &mut Value) {
    if let Some(Value::Object(meta)) = service.get_mut("Meta") {
        let pair = |key: &str, value: &Value| (key.to_owned(), value.as_str().unwrap_or_default().to_owned());
        meta.retain(|key, value| decode_meta([pair(key, value)].into()).is_ok());
    }
}

/// Returns a replacement for a forbidden check. The replacement is always critical, because the service's health is
/// unknown. The replacement's output explains why the check is forbidden.
fn disabled_check(check: CheckSpec, why: &str) -> CheckSpec {
    match check.kind {
        CheckKind::Script { .. } | CheckKind::Docker { .. } | CheckKind::Http { .. } => CheckSpec {
            kind: CheckKind::Fixed,
            initial_status: Some(Status::Critical),
            notes: why.to_owned(),
            interval_ms: 0,
            ..check
        },
        _ => check,
    }
}
