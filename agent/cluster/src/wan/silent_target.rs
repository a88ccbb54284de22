//! Tells a proxy whether a response is late because the whole datacenter or peer has gone silent.

use std::time::Duration;

use agent_wan_rules::target::RemoteTarget;
use tokio::time::{Instant, sleep};

use super::Wan;
use super::attempts::{Attempts, RouteWait, paths};
use super::exchange::WanRequest;
use super::links::ServerPath;
use super::remote::send_and_read_head;

/// How long a target must miss its pings. This outlasts a radio's stalls.
const SILENCE_MIN: Duration = Duration::from_secs(15);

/// On a slow link, one ping takes longer than `SILENCE_MIN` to fail, and packet loss can cause that.
const MISSED_PINGS_MIN: u32 = 3;

const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

impl Wan {
    /// Pings a target until it responds, or has been silent for long enough to give up a request.
    ///
    /// A site sends no ping over its uplink, and returns false: its requests wait for as long as its connection lasts.
    pub async fn is_silent(&self, target: RemoteTarget<'_>) -> bool {
        let started = Instant::now();
        let mut missed = 0;
        while self.misses_ping(target).await {
            missed += 1;
            if missed >= MISSED_PINGS_MIN && started.elapsed() >= SILENCE_MIN {
                return true;
            }
            sleep(PING_INTERVAL).await;
        }
        false
    }

    async fn misses_ping(&self, to: RemoteTarget<'_>) -> bool {
        if let Some((fleet, route)) = self.site_route_to(to) {
            return fleet.is_unresponsive_site(route.datacenter).await;
        }
        let Ok(links) = self.links_for_target(to) else { return false };
        let ping = |path: ServerPath| async move { send_and_read_head(&path, WanRequest::Ping, &[]).await.map(drop) };
        let attempts =
            Attempts { links: &links, to, reads: true, limit: Some(PING_TIMEOUT), route_wait: RouteWait::NONE };
        // A ping can fail although its path keeps working.
        attempts.run(ping).await.is_err() && paths(&links, to).is_empty()
    }
}
