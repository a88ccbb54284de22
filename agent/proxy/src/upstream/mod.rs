//! Outbound traffic: routes requests and TCP connections to the instances of one upstream.

mod attempts;
mod destinations;
mod dial;
mod limits;
mod request;
mod silent_link;

use std::sync::Arc;

use agent_mesh_rules::routing::Protocol;
use agent_runtime::env::Stream;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::attempts::{ActiveRequestGuard, InstanceSelector};
use self::destinations::RoutingSnapshot;
use self::limits::UpstreamLimiter;
use crate::context::Settings;
use crate::counter::ConcurrencySlot;
use crate::http::{Connect, WarningRateLimiter};
use crate::listener::Caller;
use crate::metrics::UpstreamMeter;
use crate::source::latest_value;
use crate::{Context, Upstream, copy_both_ways};

const NO_INSTANCE_MESSAGE: &str = "the service has no healthy instance in the mesh, or ACLs hide its instances";

/// The client for one upstream of a proxy or gateway. Dropping it stops its queries and closes its idle connections.
pub(crate) struct UpstreamClient {
    pub upstream: Upstream,
    pub context: Arc<Context>,
    routing: watch::Receiver<Option<Arc<RoutingSnapshot>>>,
    limiter: UpstreamLimiter,
    meter: Arc<UpstreamMeter>,
    log: WarningRateLimiter,
    _task: JoinSet<()>,
}

impl UpstreamClient {
    /// Starts watching the upstream. Ignores `upstream.listen`.
    pub fn start(context: &Arc<Context>, upstream: Upstream) -> Arc<UpstreamClient> {
        let (tx, routing) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn_boxed(destinations::publish_upstream_routing(
            Arc::clone(&context.host.source),
            upstream.clone(),
            tx,
        ));
        let meter = context.host.metrics.upstream_meter(&context.service, &upstream.label());
        let context = Arc::clone(context);
        let limiter = UpstreamLimiter::default();
        Arc::new(UpstreamClient {
            upstream,
            context,
            routing,
            limiter,
            meter,
            log: WarningRateLimiter::default(),
            _task: task,
        })
    }

    /// The protocol of the upstream.
    pub async fn protocol(&self) -> Result<Protocol, &'static str> {
        let (settings, routing) = self.current_settings_and_routing().await?;
        Ok(settings.effective_upstream_settings(&self.upstream).protocol.unwrap_or(routing.table.protocol))
    }

    /// Forwards a TCP connection to an instance until both sides have closed it.
    pub async fn forward(&self, stream: Box<dyn Stream>, caller: &Caller) {
        let started = Instant::now();
        let opened = Box::pin(self.connect_to_instance(caller)).await;
        self.meter.record(started.elapsed(), opened.is_err());
        match opened {
            Ok((remote, _active, _slot)) => copy_both_ways(stream, remote).await,
            Err(error) => {
                tracing::warn!(upstream = self.upstream.service, error, "could not connect to the upstream service");
            }
        }
    }

    /// Connects to the first instance that responds with the expected identity.
    async fn connect_to_instance(
        &self,
        caller: &Caller,
    ) -> Result<(Box<dyn Stream>, ActiveRequestGuard, ConcurrencySlot), String> {
        let (settings, routing) = self.current_settings_and_routing().await?;
        let settings = settings.effective_upstream_settings(&self.upstream);
        let slot = self.limiter.active.try_acquire_slot(settings.max_connections);
        let slot = slot.ok_or("the upstream has reached its connection limit")?;
        let resolution =
            routing.table.route_connection(self.context.host.env.random.u64()).ok_or(NO_INSTANCE_MESSAGE)?;
        let hash = resolution.balancer.affinity(None, caller.address.map(|address| address.ip()), 0).hash;
        let mut attempts = InstanceSelector::new(&self.context, &routing, resolution, &settings, hash);
        let mut failure = NO_INSTANCE_MESSAGE.to_owned();
        while let Some(attempt) = attempts.next().await {
            let connected = attempts.dialer(&attempt).connect(attempts.connect_timeout()).await;
            attempts.record_passive_health_result(&attempt, connected.is_err());
            match connected {
                Ok(stream) => return Ok((stream, attempt.active, slot)),
                Err(error) => failure = error,
            }
            attempts.history.exclude(attempt.key());
        }
        Err(failure)
    }

    async fn current_settings_and_routing(&self) -> Result<(Arc<Settings>, Arc<RoutingSnapshot>), &'static str> {
        if self.context.is_token_revoked() {
            return Err("the proxy's ACL token was deleted or has expired");
        }
        let settings = self.context.settings().await?;
        let routing = latest_value(&self.routing).await;
        Ok((settings, routing.ok_or("timed out waiting for the discovery chain of the upstream service")?))
    }
}
