//! Selects the instances that one request or connection tries, and records their results.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_compat::host_port::join_host_port;
use agent_mesh_rules::routing::{
    AttemptHistory, Candidate, InstanceKey, ResolvedDestinations, SelectionInput, UpstreamSettings,
};

use super::destinations::{Instance, InstanceGroup, RoutingSnapshot};
use super::dial::MeshDialer;
use crate::http::{OutgoingRequest, PerClientPools, PoolLimits};
use crate::{CONNECT_TIMEOUT, Context};

/// Selects the instances to try for one request or connection, and records which ones were tried.
pub(super) struct InstanceSelector<'a> {
    context: &'a Context,
    routing: &'a RoutingSnapshot,
    resolution: &'a ResolvedDestinations,
    settings: &'a UpstreamSettings,
    hash: Option<u64>,
    /// The connection pools that only this caller uses. Set if the caller uses NTLM or Negotiate. These schemes
    /// authenticate a connection, so the caller must keep using the instance that it is connected to.
    pub private: Option<&'a PerClientPools>,
    pub history: AttemptHistory,
}

/// One attempt to send a request or open a connection to an instance.
pub(super) struct Attempt<'a> {
    group: &'a InstanceGroup,
    group_index: usize,
    pub active: ActiveRequestGuard,
}

/// A guard that counts toward the load of an instance until the guard is dropped.
pub(super) struct ActiveRequestGuard(pub Arc<Instance>);

impl Drop for ActiveRequestGuard {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Attempt<'_> {
    pub fn service(&self) -> &str {
        &self.group.destination.service
    }

    pub fn key(&self) -> InstanceKey {
        InstanceKey { destination: self.group_index, id: self.active.0.id }
    }
}

impl<'a> InstanceSelector<'a> {
    pub fn new(
        context: &'a Context,
        routing: &'a RoutingSnapshot,
        resolution: &'a ResolvedDestinations,
        settings: &'a UpstreamSettings,
        hash: Option<u64>,
    ) -> Self {
        InstanceSelector {
            context,
            routing,
            resolution,
            settings,
            hash,
            private: None,
            history: AttemptHistory::default(),
        }
    }

    pub fn connect_timeout(&self) -> Duration {
        self.settings.connect_timeout.or(self.resolution.connect_timeout).unwrap_or(CONNECT_TIMEOUT)
    }

    pub fn pool_limits(&self) -> PoolLimits {
        PoolLimits { connect_timeout: self.connect_timeout(), max_connections: self.settings.max_connections }
    }

    pub fn dialer<'b>(&'b self, attempt: &'b Attempt<'_>) -> MeshDialer<'b> {
        MeshDialer {
            context: self.context,
            destination: &attempt.group.destination,
            endpoint: &attempt.active.0.endpoint,
            removals: &attempt.group.removals,
            node_failure: &attempt.active.0.node_failure,
            direct_failure: &attempt.active.0.direct_failure,
            direct_connections: &attempt.active.0.direct_connections,
        }
    }

    /// Resolves if the attempt waits for a response through a tunnel whose other end has gone silent.
    pub async fn until_link_is_silent(&self, attempt: &Attempt<'_>, outgoing: &OutgoingRequest) {
        let InstanceGroup { destination, silence, .. } = attempt.group;
        let target = crate::remote_target(&destination.datacenter, &destination.peer);
        let Some(dialer) = self.context.host.dialer.as_deref().filter(|dialer| dialer.reaches(target)) else {
            return std::future::pending().await;
        };
        // A direct connection works without the servers.
        let depends_on_link = || !outgoing.is_uploading() && attempt.active.0.direct_connections.count() == 0;
        Box::pin(silence.until_silent(dialer, target, depends_on_link)).await;
    }

    /// Excludes all instances of the attempt's destination.
    pub fn exclude_destination(&mut self, attempt: &Attempt<'_>) {
        for instance in attempt.group.cached_instances().iter() {
            self.history.exclude(InstanceKey { id: instance.id, ..attempt.key() });
        }
    }

    /// Returns the next instance to try. Ejected instances are a last resort, after the other instances of all
    /// destinations.
    pub async fn next(&self) -> Option<Attempt<'a>> {
        let passes = if self.settings.passive_health_check.is_some() { &[true, false][..] } else { &[false] };
        for skips_ejected in passes {
            for index in &self.resolution.destinations {
                if self.history.is_destination_exhausted(*index) {
                    continue;
                }
                let group: &'a InstanceGroup = &self.routing.groups[*index];
                if let Some(instance) = self.pick_instance(*index, &group.instances().await, *skips_ejected) {
                    instance.active.fetch_add(1, Ordering::Relaxed);
                    let upstream = &group.destination.service;
                    let endpoint = &instance.endpoint;
                    tracing::debug!(upstream, host = endpoint.host, port = endpoint.port, "selected an instance");
                    return Some(Attempt { group, group_index: *index, active: ActiveRequestGuard(instance) });
                }
            }
        }
        None
    }

    fn pick_instance(&self, group: usize, instances: &[Arc<Instance>], skips_ejected: bool) -> Option<Arc<Instance>> {
        let env = &self.context.host.env;
        let is_usable = |one: &&Arc<Instance>| !skips_ejected || !one.health.lock().is_ejected(env.now());
        let mut usable: Vec<&Arc<Instance>> = instances.iter().filter(is_usable).collect();
        self.history.retain_usable_instances(group, &mut usable, |one| one.id);
        if let Some(used) =
            self.private.and_then(|private| usable.iter().find(|one| private.has_own_pool_for(&one.pool)))
        {
            return Some(Arc::clone(used));
        }
        let candidate = |one: &&Arc<Instance>| Candidate {
            id: one.id,
            weight: one.endpoint.weight,
            active: one.active.load(Ordering::Relaxed),
        };
        let candidates: Vec<Candidate> = usable.iter().map(candidate).collect();
        let random = env.random.u64();
        // A retry does not advance the round-robin counter. If it did, then with two instances every first attempt
        // would go to the same instance.
        let is_first = self.history.is_empty();
        let turn = if is_first { self.routing.groups[group].turn.fetch_add(1, Ordering::Relaxed) } else { random };
        let picked = self.resolution.balancer.pick(&candidates, SelectionInput { turn, random, hash: self.hash })?;
        Some(Arc::clone(usable[picked]))
    }

    /// Records the result of an attempt for the passive health check.
    pub fn record_passive_health_result(&self, attempt: &Attempt<'_>, failed: bool) {
        let Some(check) = &self.settings.passive_health_check else { return };
        let instance = &attempt.active.0;
        let env = &self.context.host.env;
        let now = env.now();
        if !instance.health.lock().record_attempt(check, failed, now, env.random.u64()) {
            return;
        }
        let all = attempt.group.cached_instances();
        if check.may_eject(all.iter().filter(|one| one.health.lock().is_ejected(now)).count(), all.len()) {
            let duration = instance.health.lock().eject(check, now);
            let address = join_host_port(&instance.endpoint.host, instance.endpoint.port);
            tracing::warn!(
                upstream = attempt.service(),
                address,
                ?duration,
                "instance ejected after consecutive failures"
            );
        }
    }

    /// Closes idle connections before a new HTTP/1.1 connection is opened, so that `MaxConnections` is not exceeded.
    pub(crate) fn trim_idle_connections(&self, attempt: &Attempt<'_>, active: usize) {
        let Some(limit) = self.settings.max_connections.filter(|_| attempt.active.0.pool.idle_count() == 0) else {
            return;
        };
        let mut keep = limit.saturating_sub(active);
        for group in &self.routing.groups {
            group.cached_instances().iter().for_each(|instance| keep -= instance.pool.trim(keep));
        }
    }
}
