//! The measured values of a simulated site, in the wire format of a real site, but without compression.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use agent_core::trailer;
use agent_fleet_records::desired::Bundle;
use agent_fleet_records::values::KEY_PREFIX;
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::values::wire::{
    BatchEncoder, BatchHead, BatchPurpose, BatchTiming, Receipt, ValueStreamRequest,
};
use agent_fleet_rules::values::{Batch, Sampling, SamplingWithAge, Series};
use agent_runtime::env::Env;
use agent_uplink::Uplink;
use tokio::time::sleep;

use super::state::{read_wan_message, write_wan_message};

/// The metric name that all series share.
pub(super) const METRIC_NAME: &str = "air_celsius";
/// The number of time series at each site. Each batch has one value per series.
pub(super) const SERIES_PER_SITE: usize = 10;

/// The default interval of a `values` block.
const VALUES_INTERVAL_S: u32 = 300;

/// Whether a bundle has a `values` block.
pub(super) fn has_values_block(bundle: &Bundle) -> bool {
    bundle.items.keys().any(|(_, name)| name.starts_with(KEY_PREFIX))
}

/// Sends a batch now and after each interval, until the connection fails. Calls `delivered` for each acknowledgment.
pub(super) async fn send_batches(uplink: &Uplink, env: &Env, delivered: impl Fn()) -> io::Result<Infallible> {
    let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
    let request = trailer::encode(&ValueStreamRequest::new(env.random.u64(), 0));
    let message = postcard::to_vec(&SiteRequest::Ping).map(|head| [head, request].concat());
    write_wan_message(&mut stream, message).await?;
    read_wan_message(&mut stream).await?;
    let mut encoder = BatchEncoder::default();
    let mut sequence = 0;
    loop {
        sequence += 1;
        let payload = encoder.encode(&build_batch(sequence)?);
        let timing = BatchTiming { sent_ms: env.clock.wall_ms(), purpose: BatchPurpose::Delivery };
        let head = postcard::to_vec(&(BatchHead::new(false), timing));
        write_wan_message(&mut stream, head.map(|head| [head, payload].concat())).await?;
        // A second receipt follows if the first one did not wait for the remote write receiver.
        loop {
            let receipt: Receipt =
                postcard::from_bytes(&read_wan_message(&mut stream).await?).map_err(io::Error::other)?;
            if receipt.next == BatchPurpose::Delivery {
                break;
            }
        }
        delivered();
        sleep(Duration::from_secs(VALUES_INTERVAL_S.into())).await;
    }
}

fn build_batch(sequence: u64) -> io::Result<Batch> {
    let mut sampling = Sampling { interval_s: VALUES_INTERVAL_S, ..Sampling::default() };
    for number in 0..SERIES_PER_SITE {
        let check = format!("freezer-{number}");
        let series = Series::new(METRIC_NAME, [("node", "box"), ("check", check.as_str()), ("plugin", "nagios")]);
        sampling.values.insert(series.map_err(io::Error::other)?, Some(number as f64 / 4.0 - 20.0));
    }
    Ok(Batch { samplings: vec![SamplingWithAge { sequence, age_ms: 0, sampling }], dropped: 0 })
}
