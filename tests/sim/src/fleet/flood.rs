//! A site floods its hub with requests. The hub must throttle that site to its quota, and delay no other site.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::checks::RECONNECT_TIME_LIMIT;
use super::model::{Device, site_name};
use super::{Fleet, Plan, simulate};
use crate::federation::api::Api;
use crate::federation::driver::{STEP_MS, SimulationDriver};
use crate::world::Report;

/// The number of requests that a site may send in one burst. With `REQUESTS_PER_SECOND` and `BYTES_PER_REQUEST`, it
/// describes the hub's request quota for each site, as documented in `docs/fleet/fleet.md`.
const REQUESTS_PER_BURST: u32 = 250;
const REQUESTS_PER_SECOND: u32 = 50;
const BYTES_PER_REQUEST: usize = 32 << 10;

/// The tolerance for the flood's duration. It allows for the latency of the last requests, and for the site's own
/// background requests.
const FLOOD_DURATION_TOLERANCE: Duration = Duration::from_secs(2);

/// The maximum latency of a request from a site that is not throttled.
const BYSTANDER_LATENCY_MAX: Duration = Duration::from_millis(200);

/// Floods the hub with small reads from one site, and then with large reads from another site.
pub fn run(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install_hub_and_sites()?;
        fleet.check_recovery(RECONNECT_TIME_LIMIT)?;
        fleet.step_ms_max = STEP_MS;
        fleet.flood(0, FloodLoad { clients: 25, requests_each: 30, value_bytes: 1 })?;
        fleet.flood(1, FloodLoad { clients: 5, requests_each: 50, value_bytes: 3 * BYTES_PER_REQUEST })
    })
}

#[derive(Clone, Copy, Debug)]
struct FloodLoad {
    clients: u32,
    requests_each: u32,
    value_bytes: usize,
}

impl FloodLoad {
    /// Returns the expected duration of this load under the site's request quota.
    ///
    /// A large response counts as several extra requests against the quota. It is sent at once, and the extra cost
    /// delays the requests that follow. Each client's last response is followed by no request, so its size is left out
    /// of the calculation.
    fn duration(self) -> Duration {
        let for_bytes = u32::try_from(self.value_bytes / BYTES_PER_REQUEST).expect("a small value");
        let requests = self.clients * (self.requests_each + (self.requests_each - 1) * for_bytes);
        Duration::from_secs(1) * (requests - REQUESTS_PER_BURST - 1) / REQUESTS_PER_SECOND
    }
}

impl Fleet {
    fn flood(&mut self, site: usize, load: FloodLoad) -> Result<(), String> {
        let [flooding, bystander] =
            [site, 2].map(|site| self.admitted_device_of_site(site).expect("the sites are admitted"));
        let key = format!("kv/sites/{}/value", site_name(site));
        self.send_management_request(&format!("PUT {key}"), "x".repeat(load.value_bytes))?;
        self.send_management_request(&format!("PUT kv/sites/{}/value", site_name(2)), "x")?;
        // Wait for the site's token bucket to refill.
        self.run_for(Duration::from_secs(u64::from(REQUESTS_PER_BURST / REQUESTS_PER_SECOND)))?;
        let (elapsed, slowest) = self.complete(measure_flood(self.api.clone(), flooding, bystander, load))?;
        self.ground.trace.note(format_args!("{load:?} took {elapsed:?}; another site waited up to {slowest:?}"));
        let expected = load.duration();
        if !(expected..expected + FLOOD_DURATION_TOLERANCE).contains(&elapsed) {
            return Err(format!("quota: {load:?} took {elapsed:?} instead of {expected:?}"));
        }
        if slowest > BYSTANDER_LATENCY_MAX {
            return Err(format!("isolation: a request of another site took {slowest:?}"));
        }
        Ok(())
    }
}

/// Runs the flood. Returns the duration of the flood, and the latency of the slowest request that `bystander` sent
/// meanwhile.
async fn measure_flood(
    api: Api,
    flooding: Device,
    bystander: Device,
    load: FloodLoad,
) -> Result<(Duration, Duration), String> {
    let started = Instant::now();
    let mut clients = JoinSet::new();
    let mut slowest = Duration::ZERO;
    for _ in 0..load.clients {
        let api = api.clone();
        let device = flooding.clone();
        clients.spawn(async move {
            for _ in 0..load.requests_each {
                read_kv_value_from_hub(&api, &device).await?;
            }
            Ok::<Instant, String>(Instant::now())
        });
    }
    let mut ended = started;
    while !clients.is_empty() {
        let sent = Instant::now();
        read_kv_value_from_hub(&api, &bystander).await?;
        slowest = slowest.max(sent.elapsed());
        while let Some(client) = clients.try_join_next() {
            ended = ended.max(client.expect("clients do not panic")?);
        }
    }
    Ok((ended - started, slowest))
}

async fn read_kv_value_from_hub(api: &Api, device: &Device) -> Result<(), String> {
    let request = format!("GET kv/sites/{}/value?raw&dc=hub", site_name(device.site));
    api.with_token(device.token).send_ok(device.servers[0], &request, "").await.map(drop)
}
