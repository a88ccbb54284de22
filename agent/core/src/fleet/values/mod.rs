//! Sends the values that checks measure from the nodes of a site to the hub.
//!
//! ```text
//! selection.rs     the `values` blocks of a fleet directory
//! series.rs        the name and labels of a value
//! sampler.rs       on each node: when to take which values
//! backlog.rs       on the site's leader: the samplings that the hub has not acknowledged
//! delivered.rs     on the site's leader: the latest values that the hub has acknowledged
//! pacer.rs         on the site's leader: when a batch may be sent
//! wire.rs          the messages between a site and its hub
//! recent.rs        on each hub server: the recent values of one site
//! exposition.rs    the Prometheus text format
//! remote_write.rs  the queue and the encoding of Prometheus remote write
//! ```
//!
//! Values exist only in memory. The site's wall clock is never used: a site sends the age of each sampling (the values
//! that one node measured at one time), and the hub subtracts that age from its own time.

pub mod backlog;
mod delivered;
pub mod exposition;
pub mod pacer;
pub mod recent;
pub mod remote_write;
pub mod sampler;
pub mod selection;
mod series;
#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use series::{InvalidSeries, Series};

/// The limit on the total [`Series::cost_bytes`] of the series that one node sends, which allows about 600 series.
const NODE_SERIES_BYTES_MAX: usize = 96 << 10;

/// The values that one node measured at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sampling {
    /// The time until the node samples these series again, in seconds.
    pub interval_s: u32,
    /// The values. `None` marks the end of a series that the node no longer has.
    pub values: BTreeMap<Series, Option<f64>>,
}

/// What a node sends to its leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeValues {
    /// One sampling for each distinct sampling interval that has values to send.
    pub samplings: Vec<Sampling>,
    /// The number of selected values that exceeded a limit.
    pub dropped: u32,
}

impl NodeValues {
    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.samplings.is_empty() && self.dropped == 0
    }

    /// Whether all series belong to `node` and stay within the size limit. Twice the node's limit is allowed, because
    /// one message may end all of a node's series and start as many new series.
    pub fn is_valid_for(&self, node: &str) -> bool {
        let series = || self.samplings.iter().flat_map(|sampling| sampling.values.keys());
        series().all(|series| series.label("node") == Some(node))
            && series().map(Series::cost_bytes).sum::<usize>() <= 2 * NODE_SERIES_BYTES_MAX
    }
}

/// A sampling that the site's leader has queued.
#[derive(Clone, Debug, PartialEq)]
pub struct AgedSampling {
    /// The position in the leader's backlog. The hub uses this number to detect a sampling that it has already
    /// received.
    pub sequence: u64,
    /// The time since the leader received the sampling.
    pub age_ms: u64,
    /// The values.
    pub sampling: Sampling,
}

/// The samplings that a site sends in one message, oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The samplings.
    pub samplings: Vec<AgedSampling>,
    /// The number of values that the site has dropped since its leader started.
    pub dropped: u64,
}

impl Batch {
    /// The number of values in all samplings.
    pub fn value_count(&self) -> usize {
        self.samplings.iter().map(|aged| aged.sampling.values.len()).sum()
    }

    /// Removes the samplings after `sequence`, and returns them as another batch.
    pub fn split_off_after(&mut self, sequence: u64) -> Batch {
        let later = self.samplings.extract_if(.., |aged| aged.sequence > sequence);
        Batch { samplings: later.collect(), dropped: self.dropped }
    }
}
