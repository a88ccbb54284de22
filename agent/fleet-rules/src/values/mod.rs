//! Sends the values that checks measure from the nodes of a site to the hub.
//!
//! ```text
//! series.rs        the name and labels of a value
//! sampler.rs       on each node: when to take which values
//! node_backlog.rs  on each node: the samplings that the hub has not acknowledged
//! saved.rs         their stored form
//! backlog.rs       on the site's leader: the queue of all nodes' samplings
//! series_pool.rs   the memory of those two queues
//! clock.rs         at the site: the time at the hub
//! delivered.rs     on the site's leader: the latest values that the hub has acknowledged
//! pacer.rs         on the site's leader: when a batch may be sent
//! wire.rs          the messages between a site and its hub
//! recent.rs        on each hub server: the recent values of one site
//! delivery.rs      on each hub server: how far a site's values are delivered, and what was lost
//! exposition.rs    the Prometheus text format
//! remote_write.rs  combines the batches of sites into requests, and retries them
//! write_request.rs the encoding of Prometheus remote write
//! ```
//!
//! Each node owns its values. The hub acknowledges a sampling (the values that one node measured at one time) once
//! the remote write receiver has answered for it, and holds at most one batch of each site. Samples therefore stay in
//! order when a site moves to another hub server, and a hub's restart loses none.

pub mod backlog;
pub mod clock;
mod delivered;
pub mod delivery;
pub mod exposition;
pub mod node_backlog;
pub mod pacer;
pub mod recent;
pub mod remote_write;
pub mod sampler;
mod saved;
mod series;
mod series_pool;
#[cfg(test)]
mod tests;
pub mod wire;
mod write_request;

use std::collections::BTreeMap;

use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

pub use series::{InvalidSeries, Series};

/// The limit on the total [`Series::memory_bytes`] of the series that one node sends, which allows about 600 series.
const NODE_SERIES_MEMORY_BYTES_MAX: usize = 96 << 10;

/// If a node replaces all its series at once, one message holds the end markers of the old ones and the new values.
const MESSAGE_SERIES_BYTES_MAX: usize = 2 * NODE_SERIES_MEMORY_BYTES_MAX;

/// The values that one node measured at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sampling {
    /// The time until the node samples the series in `values` again, in seconds.
    pub interval_s: u32,
    /// The measured value of each series. `None` means that the series has ended, because the node no longer has it.
    pub values: BTreeMap<Series, Option<f64>>,
}

impl Sampling {
    fn node(&self) -> &str {
        self.values.keys().next().and_then(|series| series.label("node")).unwrap_or_default()
    }
}

/// The values that a node has just sampled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeValues {
    /// The values to send, grouped by their sampling interval.
    pub samplings: Vec<Sampling>,
    /// The number of values that the node should have sent but dropped, because their series exceeded a size limit or
    /// was a duplicate, or because the agent was paused.
    pub dropped: u32,
}

/// One entry of a `Batch`: the values that one node measured at one time, with their sequence number and age.
#[derive(Clone, Debug, PartialEq)]
pub struct SamplingWithAge {
    /// The sequence number that the site's leader assigned to these values. The hub uses it to detect duplicates.
    pub sequence: u64,
    /// The time since the values were sampled.
    pub age_ms: u64,
    /// The values that one node measured at one time.
    pub sampling: Sampling,
}

/// The measured values that a site sends to its hub in one message, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The values, grouped by the node and the time of their measurement.
    pub samplings: Vec<SamplingWithAge>,
    /// The number of values that the site has dropped since its leader started.
    pub dropped: u64,
}

impl Batch {
    /// The total number of values in the batch.
    pub fn value_count(&self) -> usize {
        self.samplings.iter().map(|aged| aged.sampling.values.len()).sum()
    }
}

/// A batch as the hub has received it.
#[derive(Clone, Debug)]
pub struct ReceivedBatch {
    /// The request that opened the stream.
    pub stream: wire::ValueStreamRequest,
    /// The time, on the hub's clock, to which the ages refer.
    pub sent_ms: UnixMs,
    /// The content.
    pub batch: Batch,
}
