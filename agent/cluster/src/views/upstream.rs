//! Sends polls to this datacenter's servers or to a remote datacenter.

use std::sync::Arc;
use std::time::Duration;

use agent_http::message::{Request, Response};
use agent_runtime::silence;
use agent_wan_rules::target::RemoteTarget;

use crate::client::Servers;
use crate::load_shedding::ResponseBudget;
use crate::wan::{RemoteError, Wan};

/// The origin of a view's updates.
#[derive(Clone)]
pub enum Upstream {
    /// The servers of the local datacenter. Used on a client agent.
    Servers(Arc<Servers>),
    /// The remote datacenter that `ViewKey::datacenter` names.
    Wan(Arc<Wan>),
}

/// The timers of a subscription.
pub(super) struct SubscriptionTiming {
    /// How long a request waits for the subscription to connect before the request is forwarded.
    pub connect_grace: Duration,
    /// The silence after which a poll fails, on top of the time for which the server may block it.
    timeout: Duration,
    /// The minimum time between two polls. Changes within that time are merged into one update.
    pub interval: Duration,
    /// The maximum backoff after failed polls.
    pub backoff_max: Duration,
    /// How long the subscription continues after the last use of its view.
    pub linger: Duration,
}

const LAN_TIMING: SubscriptionTiming = SubscriptionTiming {
    connect_grace: Duration::from_secs(1),
    timeout: Duration::from_secs(15),
    interval: Duration::ZERO,
    backoff_max: Duration::from_secs(5),
    linger: Duration::from_secs(10 * 60),
};

/// The timers for subscriptions to a remote datacenter. WAN connections may be slow and metered, and a site has a
/// request quota.
const WAN_TIMING: SubscriptionTiming = SubscriptionTiming {
    connect_grace: Duration::from_secs(3),
    timeout: Duration::from_secs(120),
    interval: Duration::from_millis(100),
    backoff_max: Duration::from_secs(10),
    linger: Duration::from_secs(60),
};

/// Why a poll produced no update.
#[derive(Debug)]
pub(super) enum PollError {
    /// The poll failed and is retried. The view keeps its contents.
    Failed(String),
    /// The poll was rejected. The view's contents are discarded, and polling pauses for the given duration.
    Rejected(String, Duration),
}

impl PollError {
    /// Creates a rejection whose cause may be temporary, so polling resumes after 5 seconds.
    pub fn temporary_rejection(cause: impl ToString) -> PollError {
        PollError::Rejected(cause.to_string(), Duration::from_secs(5))
    }

    /// Creates a rejection whose cause is likely to last, so polling resumes after 5 minutes.
    pub fn lasting_rejection(cause: impl ToString) -> PollError {
        PollError::Rejected(cause.to_string(), Duration::from_secs(5 * 60))
    }
}

impl Upstream {
    pub(super) fn timing(&self) -> &'static SubscriptionTiming {
        match self {
            Upstream::Servers(_) => &LAN_TIMING,
            Upstream::Wan(_) => &WAN_TIMING,
        }
    }

    /// The timeout of a poll. A server sends nothing to its client agent while it reads from a remote target.
    pub(super) fn poll_timeout(&self, request: &Request) -> Duration {
        if request.has_parameter("dc") || request.has_parameter("peer") {
            WAN_TIMING.timeout
        } else {
            self.timing().timeout
        }
    }

    pub(super) async fn send(
        &self,
        datacenter: &str,
        request: &Request,
        limit: Duration,
        budget: &ResponseBudget,
    ) -> Result<Response, PollError> {
        match self {
            Upstream::Servers(servers) => {
                servers.poll_view(request, limit, budget).await.map_err(|error| PollError::Failed(error.to_string()))
            }
            Upstream::Wan(wan) => {
                let sending = wan.send_remote_http(RemoteTarget::Datacenter(datacenter), request, false);
                match silence::timeout(limit, sending).await.map_err(|error| PollError::Failed(error.to_string()))? {
                    Ok(response) => Ok(response),
                    Err(error @ RemoteError::NoPath) => Err(PollError::temporary_rejection(error)),
                    Err(error) => Err(PollError::Failed(error.to_string())),
                }
            }
        }
    }
}
