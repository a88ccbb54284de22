//! Rate-limits the applications (join requests) that a site's server relays to the hub, because any host on the LAN can
//! send an application and the uplink may be metered.
//!
//! A device is *recognized* if the hub has a record of it. Unrecognized devices share one token bucket. Once the hub
//! recognizes a device, the device gets its own bucket, and the token that its application consumed is returned to the
//! shared bucket. Thus all client agents of a site can join at once, and unrecognized devices cannot delay a device
//! that is waiting for approval.

use std::collections::BTreeMap;

use super::application::{Application, DeviceId};
use crate::Instant;
use crate::token_bucket::{Rate, TokenBucket};

const UNRECOGNIZED_TOTAL_RATE: Rate = Rate { per_second: 1.0 / 300.0, burst: 30.0 };

/// The rate limit for unrecognized devices, per node name. It keeps a device with a wrong invitation from using up the
/// shared limit.
const UNRECOGNIZED_PER_NODE_RATE: Rate = Rate { per_second: 1.0 / 1800.0, burst: 6.0 };

const RECOGNIZED_DEVICE_RATE: Rate = Rate { per_second: 1.0 / 300.0, burst: 12.0 };

/// The maximum number of token buckets for node names, and also the maximum number for recognized devices.
const ENTRIES_MAX: usize = 1024;

/// The recent applications at one server.
#[derive(Debug, Default)]
pub struct RelayLimit {
    all_strangers: TokenBucket,
    strangers: BTreeMap<String, TokenBucket>,
    recognized: BTreeMap<DeviceId, TokenBucket>,
}

impl RelayLimit {
    /// Returns whether a [valid](Application::is_valid) application may be relayed now, and counts it if so.
    pub fn admit(&mut self, application: &Application, now: Instant) -> bool {
        if let Some(bucket) = self.recognized.get_mut(&application.device()) {
            return bucket.try_take(RECOGNIZED_DEVICE_RATE, now);
        }
        let mut bucket = self.strangers.get(&application.node).copied().unwrap_or_default();
        let is_admitted = bucket.try_take(UNRECOGNIZED_PER_NODE_RATE, now)
            && self.all_strangers.try_take(UNRECOGNIZED_TOTAL_RATE, now);
        if is_admitted {
            insert_bounded(&mut self.strangers, application.node.clone(), bucket);
        }
        is_admitted
    }

    /// Notes that the hub has a record of the device.
    pub fn recognize(&mut self, device: DeviceId) {
        if !self.recognized.contains_key(&device) {
            insert_bounded(&mut self.recognized, device, TokenBucket::default());
            self.all_strangers.refund();
        }
    }
}

fn insert_bounded<K: Ord>(buckets: &mut BTreeMap<K, TokenBucket>, key: K, bucket: TokenBucket) {
    if buckets.len() >= ENTRIES_MAX {
        buckets.pop_first();
    }
    buckets.insert(key, bucket);
}
