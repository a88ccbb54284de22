//! Answers the requests that reach this agent, from its catalog, its views or its saved data.
//!
//! This module chooses the data and the permissions. `respond` builds the packet from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenPermissions, TokenPurpose};
use agent_core::acl::ResolvedToken;
use agent_core::state::State;
use agent_core::store::Store;
use agent_query_rules::dns::name::{Question, parse};
use agent_query_rules::dns::{AnswerInputs, DnsConfig, Record};
use agent_query_rules::prepared::Query;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{Metrics, Timer};
use arc_swap::ArcSwap;

use super::cache::Cache;
use super::forward::{Forwarder, RemoteResolver};
use super::last_known::with_writes;
use super::packet::{self, Request};
use super::respond::{
    NextStep, QueryKind, ResponseOutcome, Transport, respond, respond_or_defer_to_servers, respond_with_remote_result,
    respond_without_catalog, write_servfail,
};
use super::{CatalogSource, LastKnownDns, LeaderBackedResolver, trace};

enum CatalogBackend {
    Here(Arc<Store>),
    AtServers(Box<Forwarder>),
}

/// Answers requests using the running agent's state and policy.
pub(super) struct Responder {
    catalog: CatalogBackend,
    last_known: Option<Arc<LastKnownDns>>,
    remote: Option<Arc<dyn RemoteResolver>>,
    leader: Option<(Arc<LeaderBackedResolver>, Forwarder)>,
    config: Arc<ArcSwap<DnsConfig>>,
    datacenter: String,
    env: Env,
    metrics: Arc<Metrics>,
    access: Arc<AccessControl>,
    nothing_resolved: BTreeMap<String, Vec<Record>>,
}

impl Responder {
    pub(super) fn new(
        source: CatalogSource,
        last_known: Option<Arc<LastKnownDns>>,
        config: Arc<ArcSwap<DnsConfig>>,
        datacenter: String,
        env: Env,
        metrics: Arc<Metrics>,
        access: Arc<AccessControl>,
    ) -> Self {
        let (catalog, remote, leader) = match source {
            CatalogSource::Here { store, remote, leader } => (CatalogBackend::Here(store), remote, leader),
            CatalogSource::Servers(servers) => {
                (CatalogBackend::AtServers(Box::new(Forwarder::new(servers))), None, None)
            }
        };
        let leader = leader.map(|leader| (Arc::clone(&leader), Forwarder::new(leader)));
        let nothing_resolved = BTreeMap::new();
        Responder { catalog, last_known, remote, leader, config, datacenter, env, metrics, access, nothing_resolved }
    }

    /// Returns the current DNS configuration.
    pub(super) fn config(&self) -> Arc<DnsConfig> {
        self.config.load_full()
    }

    /// Handles a new request and records its duration. Only UDP answers may come from a cache.
    pub(super) fn respond_to_new_request(
        &self,
        bytes: &[u8],
        transport: Transport,
        cache: Option<&mut Cache>,
        out: &mut Vec<u8>,
    ) -> NextStep {
        let needs_catalog =
            |request: Request| parse(&request.name, request.kind, &self.config.load()) != Question::Foreign;
        if let CatalogBackend::Here(store) = &self.catalog
            && self.access.settings.enabled
            && self.access.must_resolve_dns_tokens(store, &self.access.token(TokenPurpose::Dns))
            && packet::decode(bytes).is_ok_and(needs_catalog)
        {
            write_servfail(bytes, out);
            return NextStep::Authorize;
        }
        let next = self.build_response(bytes, transport, cache, out);
        if matches!(next, NextStep::Send) {
            trace::log("DNS query finished", bytes, out);
        }
        next
    }

    /// Resolves the DNS token, and then builds the response in `out`. This implements [`NextStep::Authorize`].
    pub(super) async fn resolve_token_and_respond(
        &self,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> NextStep {
        if let CatalogBackend::Here(store) = &self.catalog {
            self.access.resolve_dns_tokens(store, &self.access.token(TokenPurpose::Dns)).await;
        }
        self.build_response(bytes, transport, None, out)
    }

    /// Whether the DNS token is unresolved: the primary datacenter could not resolve it, and the ACL down policy grants
    /// nothing. The answer must not be NXDOMAIN then, because the name may exist.
    fn is_dns_token_unresolved(&self, store: &Store) -> bool {
        self.access.settings.token_lookup_datacenter().is_some()
            && self.dns_token_permissions(store).is_some_and(|token| token.is_denied_by_down_policy())
    }

    fn build_response(
        &self,
        bytes: &[u8],
        transport: Transport,
        cache: Option<&mut Cache>,
        out: &mut Vec<u8>,
    ) -> NextStep {
        let started = tokio::time::Instant::now();
        let seed = self.env.random.u64();
        let responded = match &self.catalog {
            CatalogBackend::Here(store) if !store.is_ready_for_stale_reads() || self.is_dns_token_unresolved(store) => {
                let has_substitute = self.leader.as_ref().is_some_and(|(leader, _)| (leader.substitute)().is_some());
                let respond = if has_substitute { respond_or_defer_to_servers } else { respond_without_catalog };
                let responded =
                    self.with_catalog_view(&State::default(), None, seed, &self.nothing_resolved, |view, _| {
                        respond(view, bytes, transport, out)
                    });
                if matches!(responded.next, NextStep::Send) {
                    self.fall_back_to_last_known(bytes, transport, out);
                }
                responded
            }
            CatalogBackend::Here(store) => {
                if let Some(last_known) = &self.last_known {
                    last_known.schedule_token_permissions_save();
                }
                let rights = self.dns_token_permissions(store);
                let rights = rights.as_deref();
                self.with_catalog_view(&store.snapshot(), rights, seed, &self.nothing_resolved, |view, config| {
                    let mark = rights.map(|resolved| resolved.mark);
                    let is_cached = cache.is_some_and(|cache| cache.answer(&view, config, mark, bytes, out));
                    self.finish_response(view, is_cached, bytes, transport, out)
                })
            }
            CatalogBackend::AtServers(asking) => {
                let config = self.config.load();
                let contents = asking.servers.current_view(bytes, &config).or_else(|| {
                    // A server or a cached response would still list this agent's failed instance.
                    self.last_known.as_ref()?.unsynced_writes(bytes, &config, &asking.nothing).first()?;
                    asking.servers.last_view(bytes, &config)
                });
                let local = contents.as_ref().and_then(|contents| contents.as_instances_view());
                let state = local.map_or(&asking.nothing, |local| &local.state);
                self.with_catalog_view(state, None, seed, &self.nothing_resolved, |view, config| {
                    let Some(local) = local else { return respond_or_defer_to_servers(view, bytes, transport, out) };
                    let mark = local.cursor.permissions;
                    let is_cached = cache.is_some_and(|cache| cache.answer(&view, config, mark, bytes, out));
                    self.finish_response(view, is_cached, bytes, transport, out)
                })
            }
        };
        // The duration of a forwarded question is recorded later, when the servers respond.
        if !matches!(responded.next, NextStep::QueryServers { .. }) {
            self.record_query_duration(responded.asked, started);
        }
        match responded.next {
            NextStep::Remote { datacenter }
                if !self.remote_resolver().is_some_and(|remote| remote.knows(&datacenter)) =>
            {
                NextStep::Send
            }
            NextStep::Failover(_) if self.remote.is_none() => NextStep::Send,
            next => next,
        }
    }

    /// Answers the request from the catalog data in `view`, and writes the response to `out`. If `is_cached` is set,
    /// `out` already holds that response.
    ///
    /// The catalog may wrongly list this agent as failed. A lookup of one of the agent's services would then return
    /// NXDOMAIN. In that case, this function answers with the agent's own instances instead. It also leaves out the
    /// agent's instances that have failed or are removed, while the catalog still lists them as healthy.
    fn finish_response(
        &self,
        view: AnswerInputs<'_>,
        is_cached: bool,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> ResponseOutcome {
        let writes = self.last_known.as_ref().map(|known| known.unsynced_writes(bytes, view.config, view.state));
        if let Some(writes) = writes.filter(|writes| !writes.is_empty()) {
            let responded =
                respond(AnswerInputs { state: &with_writes(view.state, writes), ..view }, bytes, transport, out);
            return match responded.next {
                // That step would answer from the catalog again.
                NextStep::Resolve { .. } => ResponseOutcome { next: NextStep::Send, ..responded },
                _ => responded,
            };
        }
        let responded = match is_cached {
            true => ResponseOutcome { next: NextStep::Send, asked: QueryKind::Domain },
            false => respond(view, bytes, transport, out),
        };
        if let (Some(last_known), NextStep::Send) = (&self.last_known, &responded.next) {
            last_known.replace_stale_nxdomain(view, bytes, transport, out);
        }
        responded
    }

    /// Replaces a SERVFAIL response in `out` with an answer from the agent's own services and saved data, if there is
    /// such an answer.
    pub(super) fn fall_back_to_last_known(&self, bytes: &[u8], transport: Transport, out: &mut Vec<u8>) {
        if let Some(last_known) = &self.last_known {
            self.with_catalog_view(
                &State::default(),
                None,
                self.env.random.u64(),
                &self.nothing_resolved,
                |view, _| {
                    last_known.replace_servfail_with_fallback(view, bytes, transport, out);
                },
            );
        }
    }

    /// The resolver for other datacenters, which only servers have.
    pub(super) fn remote_resolver(&self) -> Option<&dyn RemoteResolver> {
        self.remote.as_deref()
    }

    /// Runs a prepared query in its failover datacenters, and responds with their results, if any.
    pub(super) async fn query_failover_datacenters(
        &self,
        query: Box<Query>,
        bytes: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        let (CatalogBackend::Here(store), Some(remote)) = (&self.catalog, &self.remote) else { return };
        let token = self.access.token(TokenPurpose::Dns);
        let Ok(found) = remote.execute(Query::clone(&query), token.to_string()).await else {
            return write_servfail(bytes, out);
        };
        let Some(found) = found else { return };
        let seed = self.env.random.u64();
        self.with_catalog_view(&store.snapshot(), None, seed, &self.nothing_resolved, |view, config| {
            respond_with_remote_result(view, !config.recursors.is_empty(), bytes, transport, (&query, found), out);
            ResponseOutcome { next: NextStep::Send, asked: QueryKind::Domain }
        });
    }

    /// Records the time since `started` in the query's timer.
    pub(super) fn record_query_duration(&self, asked: QueryKind, started: tokio::time::Instant) {
        let timer = match asked {
            QueryKind::Domain => Timer::DnsDomainQuery,
            QueryKind::Reverse => Timer::DnsPtrQuery,
            QueryKind::Other => return,
        };
        self.metrics.record_duration(timer, started.elapsed().as_secs_f64() * 1000.0);
    }

    /// Returns the forwarder for catalog questions that cannot be answered locally.
    pub(super) fn question_forwarder(&self) -> Option<&Forwarder> {
        match &self.catalog {
            CatalogBackend::Here(_) => self.leader.as_ref().map(|(_, forwarder)| forwarder),
            CatalogBackend::AtServers(asking) => Some(asking),
        }
    }

    /// Builds the response again, using the records that the recursors returned.
    pub(super) fn respond_with_recursor_records(
        &self,
        bytes: &[u8],
        transport: Transport,
        seed: u64,
        resolved: &BTreeMap<String, Vec<Record>>,
        out: &mut Vec<u8>,
    ) {
        // Recursion runs only once per request, so any remaining names stay unresolved.
        if let CatalogBackend::Here(store) = &self.catalog {
            let rights = self.dns_token_permissions(store);
            self.with_catalog_view(&store.snapshot(), rights.as_deref(), seed, resolved, |view, _| {
                respond(view, bytes, transport, out)
            });
        }
    }

    /// Returns the permissions of the agent's DNS token, which apply to every query because DNS queries carry no token.
    fn dns_token_permissions(&self, store: &Store) -> TokenPermissions {
        if !self.access.settings.enabled {
            return None;
        }
        self.access.dns_permissions(store, &self.access.token(TokenPurpose::Dns))
    }

    fn with_catalog_view<T>(
        &self,
        state: &State,
        rights: Option<&ResolvedToken>,
        seed: u64,
        resolved: &BTreeMap<String, Vec<Record>>,
        act: impl FnOnce(AnswerInputs<'_>, &Arc<DnsConfig>) -> T,
    ) -> T {
        let config = self.config.load();
        let unix_s = u32::try_from(self.env.clock.wall_ms() / 1000).unwrap_or(u32::MAX);
        let datacenter = &self.datacenter;
        let rights = rights.map(|resolved| &resolved.rights);
        act(AnswerInputs { state, config: &config, datacenter, unix_s, seed, resolved, rights }, &config)
    }
}
