//! Adds the traffic of a hub server's site connections to the monthly counts. The rules are in
//! [`agent_fleet_records::traffic`].

use std::convert::Infallible;
use std::time::Duration;

use agent_uplink::Uplink;
use tokio::time::sleep;

use super::Reports;

const TRAFFIC_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How many bytes a connection must transfer before they are added to the site's monthly total. Each update of the
/// total is sent to the other hub servers, and wakes blocking queries. An idle site causes an update about every 5
/// hours.
const TRAFFIC_UPDATE_THRESHOLD_BYTES: u64 = 100_000;

impl Reports {
    /// Counts the traffic of a site's connection for as long as the future is polled.
    pub(crate) async fn count_traffic_periodically(&self, site: &str, uplink: &Uplink) -> Infallible {
        loop {
            sleep(TRAFFIC_CHECK_INTERVAL).await;
            if uplink.uncounted_bytes() >= TRAFFIC_UPDATE_THRESHOLD_BYTES {
                self.count_traffic(site, uplink);
            }
        }
    }
}
