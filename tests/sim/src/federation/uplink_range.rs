//! The operating range of federated datacenters and sites, and the requests that must complete within it.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::api::{Api, retry};
use super::checks::check_equal;
use super::driver::SimulationDriver;
use super::host::HostId;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::slow_links::LinkConditions;
use crate::client::Response;
use crate::disk::FlushLatency;
use crate::environment::SimRandom;

/// The largest KV value.
pub(crate) const VALUE_BYTES_MAX: usize = 512 << 10;

/// The time limit of each step. The largest value needs more than a minute at 64 kbit/s.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

const FLUSH_US_MAX: u64 = 1_000_000;

/// The link and the disks of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UplinkConditions {
    pub link: LinkConditions,
    pub flush: FlushLatency,
}

impl UplinkConditions {
    /// Draws from the whole range. Seed 0 has the worst of everything.
    pub fn from_seed(seed: u64) -> Self {
        let random = SimRandom::new(!seed);
        let worst = LinkConditions::WORST_UPLINK;
        let (link, flush_us) = match seed {
            0 => (worst, FLUSH_US_MAX),
            _ => (worst.draw_up_to(&random), random.below(2 * FLUSH_US_MAX).min(FLUSH_US_MAX)),
        };
        UplinkConditions { link, flush: FlushLatency { flush_us_min: flush_us, flush_us_max: flush_us + 1 } }
    }

    /// Puts the link between two groups of hosts, which must not have started yet.
    pub fn connect(self, ground: &SharedEnvironment, left: &[IpAddr], right: &[IpAddr]) {
        ground.trace.note(format_args!("{self:?}"));
        ground.net.disable_jumbo_frames();
        ground.net.set_link(left, right, self.link);
    }
}

/// Requests of a user who waits longer than any agent does.
pub(crate) trait ProgressChecks: SimulationDriver {
    /// Sends a request once, and requires that it succeeds.
    fn succeeds(&mut self, node: impl HostId, request: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        self.ground().trace.note(format_args!("{}: {request:.60}", node.name()));
        let api = Api::new(self.ground()).with_timeout(STEP_TIMEOUT);
        let request = request.to_owned();
        let body = body.into();
        self.complete(async move { api.send_ok(node, &request, body).await })
    }

    /// Repeats a request until it succeeds.
    fn eventually_succeeds(&mut self, node: impl HostId, request: &str) -> Result<Response, String> {
        self.ground().trace.note(format_args!("{}: waiting for {request}", node.name()));
        let api = Api::new(self.ground()).with_timeout(STEP_TIMEOUT);
        let request = request.to_owned();
        self.complete(async move {
            retry("progress", Instant::now() + STEP_TIMEOUT, || api.send_ok(node, &request, "")).await
        })
    }

    /// Writes the largest value to another datacenter, and reads it back.
    fn transfers_largest_value(&mut self, node: impl HostId, key: &str, datacenter: &str) -> Result<(), String> {
        self.succeeds(node, &format!("PUT kv/{key}?dc={datacenter}"), vec![7; VALUE_BYTES_MAX])?;
        let value = self.succeeds(node, &format!("GET kv/{key}?raw&dc={datacenter}"), "")?.body;
        check_equal(node, "bytes", &value.len(), &VALUE_BYTES_MAX)
    }
}

impl<T: SimulationDriver> ProgressChecks for T {}
