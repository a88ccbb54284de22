//! Registers and deregisters services and checks, including maintenance mode and configuration reloads.
//!
//! As in Consul, a re-registered check keeps its status and output. Registrations through the API are persisted;
//! definitions from configuration files are not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::{Check, Service, Status};

use super::damaged_checks::damaged_file_of;
use super::input::{Definitions, LogLine, LogSeverity, Output, PersistedRecord, PersistedState, Refusal};
use super::machine::{CheckTracker, LocalState};
use super::origin_authorization::ProxyAddresses;
use super::sidecar::PROXY_SERVICE_KIND;
use super::timers::TimerId;
use super::view::{DefinitionSource, DeniedUpdate, LocalCheck, LocalService, key_by_service};
use super::{CHECKS_MAX, ExternalServiceSource, SERVICES_MAX, tag_checks};
use crate::health::extra_checks;
use crate::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use crate::origin::{Denial, Origin};

/// The minimum check interval, in milliseconds.
const CHECK_INTERVAL_MIN_MS: u64 = 1_000;

/// The minimum time a check must be critical before its service is deregistered, in milliseconds.
const AUTO_DEREGISTER_DELAY_MIN_MS: u64 = 60_000;

impl LocalState {
    /// Loads the configured and persisted definitions at startup.
    pub(super) fn load_definitions(
        &mut self,
        now: Instant,
        config: Definitions,
        persisted: PersistedState,
    ) -> Result<(), Refusal> {
        self.restored = persisted.ttl;
        let kept =
            persisted.services.iter().map(|spec| &spec.service).filter(|service| service.kind == PROXY_SERVICE_KIND);
        self.kept_ports = kept.map(|service| (service.id.clone(), service.port)).collect();
        let result = self.register_definitions(now, config);
        for spec in persisted.services {
            let id = spec.service.id.clone();
            if self.view.services.contains_key(&id) {
                self.emit(Output::ForgetService(id));
            } else if let Err(refusal) = self.restore_service(now, spec) {
                self.log(
                    LogLine::new(LogSeverity::Warn, "could not restore a service registration from the data directory")
                        .with_service(&id)
                        .with_error(refusal),
                );
            }
        }
        self.reapply_hub_definitions(now);
        for mut spec in persisted.checks {
            let id = spec.id.clone();
            // A service that was healthy before the restart may no longer be healthy, so ignore the check's initial
            // status.
            spec.initial_status = None;
            let service_is_gone = !spec.service_id.is_empty() && !self.view.services.contains_key(&spec.service_id);
            if self.view.checks.get(&id).is_some_and(|check| check.source != DefinitionSource::Hub) || service_is_gone {
                self.emit(Output::ForgetCheck(id));
            } else if let Err(refusal) = self.restore_check(now, spec) {
                self.log(
                    LogLine::new(LogSeverity::Warn, "could not restore a check registration from the data directory")
                        .with_check(&id)
                        .with_error(refusal),
                );
            }
        }
        self.reapply_hub_definitions(now);
        self.restore_damaged_checks(now, persisted.damaged_checks);
        self.restored.clear();
        self.kept_ports.clear();
        self.schedule_first_probes(now);
        result
    }

    /// Registers a persisted service. A proxy that is no longer permitted stays registered, and
    /// [`super::LocalView::authorize_proxy_target`] decides whether the proxy runs.
    fn restore_service(&mut self, now: Instant, spec: ServiceSpec) -> Result<(), Refusal> {
        match self.add_service(now, spec.clone(), DefinitionSource::Api, false) {
            Err(Refusal::NotPermitted(_)) => self.put_service(spec, DefinitionSource::Api),
            result => result?,
        }
        Ok(())
    }

    /// Registers a persisted check. If the check is no longer permitted or lacks its plugin, it stays registered and
    /// reports a failure. Without the check, its service would appear healthy without being checked.
    fn restore_check(&mut self, now: Instant, spec: CheckSpec) -> Result<(), Refusal> {
        let service = self.view.services.get(&spec.service_id).map(|local| &local.service);
        match self.admit_check(&spec, service, DefinitionSource::Api) {
            Ok(())
            | Err(
                Refusal::NotPermitted(_)
                | Refusal::ScriptsDisabled(_)
                | Refusal::UnknownPlugin(_)
                | Refusal::PluginConfig { .. },
            ) => self.put_check(now, spec, DefinitionSource::Api),
            Err(refusal) => return Err(refusal),
        }
        Ok(())
    }

    /// Applies reloaded configuration files.
    pub(super) fn reload(&mut self, now: Instant, definitions: Definitions) -> Result<(), Refusal> {
        let services: BTreeSet<_> = definitions.services.iter().map(|s| s.service.id.clone()).collect();
        let of_services = definitions.services.iter().flat_map(|s| &s.checks);
        let checks: BTreeSet<_> = of_services.chain(&definitions.checks).map(|c| c.id.clone()).collect();
        let is_left_out =
            |source: DefinitionSource, is_defined: bool| source == DefinitionSource::Config && !is_defined;
        let gone_services: Vec<_> = self
            .view
            .services
            .iter()
            .filter(|(id, s)| is_left_out(s.source, services.contains(*id)))
            .map(|(id, _)| id.clone())
            .collect();
        let gone_checks: Vec<_> = self
            .view
            .checks
            .iter()
            .filter(|(id, c)| is_left_out(c.source, checks.contains(*id)))
            .map(|(id, _)| id.clone())
            .collect();
        gone_services.iter().for_each(|id| self.remove_service(id));
        gone_checks.iter().for_each(|id| self.remove_check(id));
        let result = self.register_definitions(now, definitions);
        // A denied service is sent again, because its token may have gained the permission.
        self.pending.services.extend(self.view.blocked.iter().cloned());
        self.view.is_syncing_reload = true;
        self.mark_view_changed();
        result
    }

    /// Sets the node metadata, and marks the node for syncing if the metadata changed.
    pub(super) fn set_node_meta(&mut self, meta: BTreeMap<String, String>) {
        if self.settings.node.meta != meta {
            self.settings.node.meta = meta;
            self.pending.node = true;
        }
    }

    fn register_definitions(&mut self, now: Instant, definitions: Definitions) -> Result<(), Refusal> {
        let mut first = Ok(());
        for spec in definitions.services {
            let id = spec.service.id.clone();
            let name = spec.service.name.clone();
            if let Err(refusal) = self.add_service(now, spec, DefinitionSource::Config, false) {
                self.log(
                    LogLine::new(LogSeverity::Warn, "could not register a service")
                        .with_service(&id)
                        .with_error(&refusal),
                );
                first = first.and(Err(Refusal::ServiceFromConfig { name, why: Box::new(refusal) }));
            }
        }
        for spec in definitions.checks {
            let id = spec.id.clone();
            let name = spec.name.clone();
            if let Err(refusal) = self.add_check(now, spec, DefinitionSource::Config) {
                self.log(
                    LogLine::new(LogSeverity::Warn, "could not register a check").with_check(&id).with_error(&refusal),
                );
                first = first.and(Err(Refusal::CheckFromConfig { name, why: Box::new(refusal) }));
            }
        }
        first
    }

    pub(super) fn add_service(
        &mut self,
        now: Instant,
        mut spec: ServiceSpec,
        source: DefinitionSource,
        replace: bool,
    ) -> Result<(), Refusal> {
        let id = spec.service.id.clone();
        spec.origin = source.effective_origin(spec.origin);
        self.admit_service(&spec)?;
        self.assign_sidecar_port(&mut spec)?;
        for check in &mut spec.checks {
            (check.service_id, check.origin) = (id.clone(), spec.origin);
            self.admit_or_disable_check(check, Some(&spec.service), source)?;
        }
        if !self.view.services.contains_key(&id) && self.view.services.len() >= SERVICES_MAX {
            return Err(Refusal::TooMany);
        }
        let kept: BTreeSet<_> = spec.checks.iter().map(|c| c.id.clone()).collect();
        let checks = std::mem::take(&mut spec.checks);
        self.put_service(spec, source);
        let is_kept = |check_id: &str| kept.contains(check_id) || check_id.starts_with(SERVICE_MAINTENANCE_PREFIX);
        let is_replaced =
            |check_id: &str| replace || extra_checks::main_check_of(check_id).is_some_and(|main| kept.contains(main));
        let replaced: Vec<_> =
            self.view.checks_of(&id).map(|c| c.check.id.clone()).filter(|c| is_replaced(c) && !is_kept(c)).collect();
        replaced.iter().for_each(|check_id| self.remove_check(check_id));
        checks.into_iter().for_each(|check| self.put_check(now, check, source));
        Ok(())
    }

    fn admit_service(&self, ServiceSpec { service, origin, .. }: &ServiceSpec) -> Result<(), Refusal> {
        let is_foreign = |(id, known): (&String, &Arc<LocalService>)| {
            id.eq_ignore_ascii_case(&service.id)
                && (known.source != DefinitionSource::Api
                    || ExternalServiceSource::CONTAINERS.owner_from_meta(&known.service).is_none())
        };
        if *origin == Origin::Container && self.view.services.iter().any(is_foreign) {
            return Err(Refusal::NotOfContainer(service.id.clone()));
        }
        self.view.authorize_service(service, *origin).map_err(Refusal::NotPermitted)
    }

    pub(super) fn add_check(
        &mut self,
        now: Instant,
        mut spec: CheckSpec,
        source: DefinitionSource,
    ) -> Result<(), Refusal> {
        let service = self.view.services.get(&spec.service_id).map(|local| &local.service);
        if !spec.service_id.is_empty() && service.is_none() {
            return Err(Refusal::MissingService(spec.service_id));
        }
        spec.origin = source.effective_origin(spec.origin);
        self.admit_or_disable_check(&mut spec, service, source)?;
        self.put_check(now, spec, source);
        Ok(())
    }

    /// Like [`LocalState::admit_check`]. An extra check that cannot run becomes a warning with the reason, so that the
    /// rest of its definition still applies.
    fn admit_or_disable_check(
        &self,
        spec: &mut CheckSpec,
        service: Option<&Service>,
        source: DefinitionSource,
    ) -> Result<(), Refusal> {
        match self.admit_check(spec, service, source) {
            Err(refusal) if extra_checks::main_check_of(&spec.id).is_some() && spec.sets_tag.is_none() => {
                spec.notes = format!("This {} check cannot run: {refusal}", spec.kind.as_str());
                spec.kind = CheckKind::Fixed;
                self.admit_check(spec, service, source)
            }
            admitted => admitted,
        }
    }

    fn admit_check(
        &self,
        spec: &CheckSpec,
        service: Option<&Service>,
        source: DefinitionSource,
    ) -> Result<(), Refusal> {
        if damaged_file_of(&spec.id).is_some() {
            return Err(Refusal::ReservedCheckId(spec.id.clone()));
        }
        self.admit_tag_check(spec, source)?;
        self.view.authorize_new_check(spec, service).map_err(|denial| match denial {
            Denial::Command => Refusal::ScriptsDisabled(source),
            denial => Refusal::NotPermitted(denial),
        })?;
        // Do not validate the plugin config of a check from the hub, because the check may need a plugin version that
        // is not active yet. Each run validates the config.
        if let (CheckKind::Plugin { plugin, config }, DefinitionSource::Api | DefinitionSource::Config) =
            (&spec.kind, source)
        {
            self.validate_plugin_config(plugin, config)?;
        }
        if !self.view.checks.contains_key(&spec.id) && self.view.checks.len() >= CHECKS_MAX {
            return Err(Refusal::TooMany);
        }
        Ok(())
    }

    /// Validates a plugin check's config. If the plugin has no active version yet, the config is validated at run time.
    fn validate_plugin_config(&self, plugin: &str, config: &str) -> Result<(), Refusal> {
        let known = self.settings.plugins.get(plugin).ok_or_else(|| Refusal::UnknownPlugin(plugin.to_owned()))?;
        let Some(schema) = known else { return Ok(()) };
        let wrong = |mistakes| Refusal::PluginConfig { plugin: plugin.to_owned(), mistakes };
        let config = serde_json::from_str(config).map_err(|error| wrong(vec![error.to_string()]))?;
        schema.check(&config).map_err(|violations| wrong(violations.messages))
    }

    pub(super) fn put_service(
        &mut self,
        ServiceSpec { service, token, origin, checks: _ }: ServiceSpec,
        source: DefinitionSource,
    ) {
        let service = Service { node: self.settings.node.name.clone(), create_index: 0, modify_index: 0, ..service };
        let id = service.id.clone();
        match source {
            DefinitionSource::Api => {
                let spec = ServiceSpec { service: service.clone(), checks: Vec::new(), token: token.clone(), origin };
                self.emit(Output::Persist(PersistedRecord::Service(Box::new(spec))));
            }
            DefinitionSource::Config
                if self.view.services.get(&id).is_some_and(|s| s.source == DefinitionSource::Api) =>
            {
                self.emit(Output::ForgetService(id.clone()));
            }
            DefinitionSource::Config | DefinitionSource::Hub => {}
        }
        let defined_tags = service.tags.to_vec();
        let service = Service { tags: self.current_tags(&id, &defined_tags).into(), ..service };
        let local = LocalService { service, defined_tags, token, source, origin };
        if self.view.services.get(&id).is_some_and(|known| **known == local) {
            return;
        }
        self.copy_service_fields_to_checks(&local.service);
        match ProxyAddresses::from_service(&local.service, origin).filter(|_| self.view.policy.runs_proxies) {
            Some(target) => self.view.proxies.insert(id.clone(), target),
            None => self.view.proxies.remove(&id),
        };
        self.view.services.insert(id.clone(), Arc::new(local));
        self.pending.gone_services.remove(&id);
        self.view.unsynced_removals.remove(&id);
        self.mark_alias_target_changed(&id);
        self.pending.services.insert(id);
        self.mark_view_changed();
    }

    /// Copies a service's name and tags to its checks.
    pub(super) fn copy_service_fields_to_checks(&mut self, service: &Service) {
        let is_stale = |c: &Check| c.service_name != service.name || c.service_tags != service.tags;
        let stale: Vec<_> =
            self.view.checks_of(&service.id).filter(|c| is_stale(&c.check)).map(|c| c.check.id.clone()).collect();
        for check_id in stale {
            let local = Arc::make_mut(self.view.checks.get_mut(&check_id).expect("the ID was just read from this map"));
            local.check.service_name.clone_from(&service.name);
            local.check.service_tags.clone_from(&service.tags);
        }
    }

    pub(super) fn put_check(&mut self, now: Instant, mut spec: CheckSpec, source: DefinitionSource) {
        self.apply_check_defaults(&mut spec);
        let id = spec.id.clone();
        let previous = self.view.checks.get(&id).cloned();
        self.remove_unidentified_check(&id, source);
        match source {
            // The damaged file stays, and is found again at the next start.
            DefinitionSource::Api if damaged_file_of(&id).is_some() => {}
            DefinitionSource::Api => self.emit(Output::Persist(PersistedRecord::Check(Box::new(spec.clone())))),
            DefinitionSource::Config if previous.as_ref().is_some_and(|p| p.source == DefinitionSource::Api) => {
                self.emit(Output::ForgetCheck(id.clone()));
            }
            DefinitionSource::Config | DefinitionSource::Hub => {}
        }
        let check = self.build_catalog_check(&spec, previous.as_deref());
        let starts_over = previous.as_ref().is_none_or(|p| *p.spec != spec);
        if let Some(previous) = &previous {
            self.mark_alias_target_changed(&previous.check.service_id);
        }
        self.mark_alias_target_changed(&check.service_id);
        let may_have_new_token = starts_over && self.view.denied.contains_key(&DeniedUpdate::Check(id.clone()));
        if may_have_new_token || previous.as_ref().is_none_or(|p| p.check != check) {
            self.pending.checks.insert(id.clone());
        }
        self.pending.gone_checks.remove(&id);
        let spec = Arc::new(spec);
        let is_maintenance = spec.kind == CheckKind::Fixed && check.status == Status::Critical && starts_over;
        let key = key_by_service(&check);
        self.view.insert_check(Arc::new(LocalCheck { spec: spec.clone(), check, source }));
        if is_maintenance && self.pending.checks.contains(&id) {
            self.view.unsynced_failures.insert(key);
        }
        self.mark_view_changed();
        self.schedule_check(now, &spec, starts_over);
        for spec in previous.iter().map(|previous| &previous.spec).chain([&spec]).filter(|spec| spec.sets_tag.is_some())
        {
            self.refresh_tags(&spec.service_id);
        }
    }

    pub(super) fn apply_check_defaults(&self, spec: &mut CheckSpec) {
        if spec.kind.is_probed() {
            spec.interval_ms = spec.interval_ms.max(CHECK_INTERVAL_MIN_MS);
        }
        if spec.deregister_critical_service_after_ms > 0 {
            spec.deregister_critical_service_after_ms =
                spec.deregister_critical_service_after_ms.max(AUTO_DEREGISTER_DELAY_MIN_MS);
        }
        if spec.output_bytes_max == 0 {
            spec.output_bytes_max = self.settings.output_bytes_max;
        }
    }

    fn build_catalog_check(&self, spec: &CheckSpec, previous: Option<&LocalCheck>) -> Check {
        let restored = self.restored.get(&spec.id).filter(|_| matches!(spec.kind, CheckKind::Ttl { .. }));
        // A tag check's result holds only for its exact definition, and its status says nothing about health.
        let previous = previous.filter(|it| it.spec.sets_tag.is_none() && spec.sets_tag.is_none() || *it.spec == *spec);
        let (status, output) = match (previous, restored) {
            (None, _) if spec.sets_tag.is_some() => (Status::Passing, tag_checks::INITIAL_OUTPUT.to_owned()),
            // A container's `Fixed` check never runs. It marks the container's service as unavailable or unknown, and
            // its notes give the reason.
            _ if matches!(spec.kind, CheckKind::Fixed) && spec.origin == Origin::Container => (
                spec.initial_status.filter(|status| *status == Status::Warning).unwrap_or(Status::Critical),
                spec.notes.clone(),
            ),
            _ if spec.kind == CheckKind::Fixed && extra_checks::main_check_of(&spec.id).is_some() => {
                (Status::Warning, spec.notes.clone())
            }
            (Some(previous), _) => (previous.check.status, previous.check.output.clone()),
            (None, Some(restored)) => (restored.status, restored.output.clone()),
            (None, None) => (spec.initial_status.unwrap_or(Status::Critical), String::new()),
        };
        let service = self.view.services.get(&spec.service_id).map(|s| &s.service);
        Check {
            node: self.settings.node.name.clone(),
            id: spec.id.clone(),
            name: spec.name.clone(),
            status,
            notes: spec.notes.clone(),
            output,
            service_id: spec.service_id.clone(),
            service_name: service.map(|s| s.name.clone()).unwrap_or_default(),
            service_tags: service.map(|s| s.tags.clone()).unwrap_or_default(),
            kind: spec.kind.as_str().to_owned(),
            ..Check::default()
        }
    }

    /// Schedules a check's probes or TTL timer, or registers the check as an alias. An unchanged check keeps its
    /// schedule.
    fn schedule_check(&mut self, now: Instant, spec: &CheckSpec, starts_over: bool) {
        if starts_over {
            self.unschedule_check(&spec.id);
            let note = self.restored.remove(&spec.id).map(|state| state.output).unwrap_or_default();
            let track = self.tracks.entry(spec.id.clone()).or_default();
            *track = CheckTracker { critical_since: track.critical_since, note, ..CheckTracker::default() };
        }
        match &spec.kind {
            // Registering a check again must not prolong its tag.
            CheckKind::Ttl { .. } if spec.sets_tag.is_some() && !starts_over => {}
            CheckKind::Ttl { ttl_ms } => {
                self.timers.set(TimerId::Expire(spec.id.clone()), now + Duration::from_millis(*ttl_ms));
            }
            CheckKind::Alias { node, service } => self.aliases.insert(&spec.id, node, service),
            CheckKind::Fixed => {}
            CheckKind::Http { .. }
            | CheckKind::Tcp { .. }
            | CheckKind::Udp { .. }
            | CheckKind::Grpc { .. }
            | CheckKind::H2ping { .. }
            | CheckKind::Script { .. }
            | CheckKind::Docker { .. }
            | CheckKind::Plugin { .. } => {
                if starts_over {
                    let spread = self.reserve_first_probe_window(now);
                    self.schedule_probe_within(now, spec, spread);
                }
            }
        }
        self.watch_alias_target_nodes();
    }

    /// Moves the next run of a probed check to a random time within `spread`, or within the check's interval if the
    /// interval is shorter.
    pub(super) fn schedule_probe_within(&mut self, now: Instant, spec: &CheckSpec, spread: Duration) {
        let interval = Duration::from_millis(spec.interval_ms);
        let stagger = self.random_duration(interval.min(spread));
        if let Some(run) = self.schedule.start(now, &spec.id, interval, stagger) {
            self.emit(Output::Cancel { id: spec.id.clone(), run });
        }
    }

    pub(super) fn unschedule_check(&mut self, id: &str) {
        if let Some(run) = self.schedule.stop(id) {
            self.emit(Output::Cancel { id: id.to_owned(), run });
        }
        self.timers.cancel(&TimerId::Expire(id.to_owned()));
        self.aliases.remove(id);
        self.unprobed.remove(id);
    }

    pub(super) fn remove_service(&mut self, id: &str) {
        let Some(service) = self.view.services.remove(id) else { return };
        let checks: Vec<_> = self.view.checks_of(id).map(|c| c.check.id.clone()).collect();
        checks.iter().for_each(|check_id| self.remove_check(check_id));
        if service.source == DefinitionSource::Api {
            self.emit(Output::ForgetService(id.to_owned()));
        }
        self.view.blocked.remove(id);
        self.view.withdrawn.remove(id);
        self.view.denied.remove(&DeniedUpdate::Service(id.to_owned()));
        self.view.proxies.remove(id);
        self.pending.services.remove(id);
        self.pending.gone_services.insert(id.to_owned());
        self.view.unsynced_removals.insert(id.to_owned(), Arc::clone(&service));
        if !service.token.is_empty() {
            self.service_removal_tokens.insert(id.to_owned(), service.token.clone());
        }
        self.mark_alias_target_changed(id);
        self.mark_view_changed();
        self.log(LogLine::new(LogSeverity::Debug, "removed service").with_service(id));
    }

    pub(super) fn remove_check(&mut self, id: &str) {
        let Some(check) = self.view.remove_check(id) else { return };
        self.unschedule_check(id);
        self.watch_alias_target_nodes();
        self.timers.cancel(&TimerId::Flush(id.to_owned()));
        self.view.denied.remove(&DeniedUpdate::Check(id.to_owned()));
        self.tracks.remove(id);
        self.awaited.remove(id);
        if check.spec.sets_tag.is_some() {
            self.refresh_tags(&check.check.service_id);
        }
        if check.source == DefinitionSource::Api || matches!(check.spec.kind, CheckKind::Ttl { .. }) {
            self.emit(Output::ForgetCheck(id.to_owned()));
        }
        self.mark_alias_target_changed(&check.check.service_id);
        self.pending.checks.remove(id);
        let token = self.token_of_check(&check).to_owned();
        if !token.is_empty() {
            self.check_removal_tokens.insert(id.to_owned(), token);
        }
        self.pending.gone_checks.insert(id.to_owned(), check.check.service_id.clone());
        self.mark_view_changed();
        self.log(LogLine::new(LogSeverity::Debug, "removed check").with_check(id));
    }

    pub(super) fn set_node_maintenance(&mut self, now: Instant, enable: bool, reason: String) -> Result<(), Refusal> {
        let notes = maintenance_reason_or_default(reason, "node");
        let spec = CheckSpec {
            name: "Node Maintenance Mode".to_owned(),
            notes,
            ..CheckSpec::new(NODE_MAINTENANCE_ID, CheckKind::Fixed)
        };
        self.set_maintenance(now, enable, spec)
    }

    pub(super) fn set_service_maintenance(
        &mut self,
        now: Instant,
        id: &str,
        enable: bool,
        reason: String,
    ) -> Result<(), Refusal> {
        if !self.view.services.contains_key(id) {
            return Err(Refusal::UnknownService(id.to_owned()));
        }
        let spec = CheckSpec {
            name: "Service Maintenance Mode".to_owned(),
            notes: maintenance_reason_or_default(reason, "service"),
            service_id: id.to_owned(),
            ..CheckSpec::new(&format!("{SERVICE_MAINTENANCE_PREFIX}{id}"), CheckKind::Fixed)
        };
        self.set_maintenance(now, enable, spec)
    }

    /// Enables or disables maintenance mode. If maintenance mode is already enabled, the original reason is kept.
    fn set_maintenance(&mut self, now: Instant, enable: bool, spec: CheckSpec) -> Result<(), Refusal> {
        if enable == self.view.checks.contains_key(&spec.id) {
            return Ok(());
        }
        let service_id = spec.service_id.clone();
        if enable {
            self.add_check(now, spec, DefinitionSource::Api)?;
        } else {
            self.remove_check(&spec.id);
        }
        let line = |message| LogLine::new(LogSeverity::Info, message);
        self.log(match (service_id.as_str(), enable) {
            ("", true) => line("Node entered maintenance mode"),
            ("", false) => line("Node left maintenance mode"),
            (id, true) => line("Service entered maintenance mode").with_service(id),
            (id, false) => line("Service left maintenance mode").with_service(id),
        });
        Ok(())
    }
}

fn maintenance_reason_or_default(reason: String, what: &str) -> String {
    if reason.is_empty() {
        format!("Maintenance mode is enabled for this {what}, but no reason was provided. This is a default message.")
    } else {
        reason
    }
}
