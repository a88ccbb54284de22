//! Limits the applications that a site's server relays, because any host on the LAN can send one and the uplink may be
//! metered.
//!
//! Devices that the hub has not recognized share one budget. A device that the hub has recognized gets its own budget
//! and returns its share, so a site's client agents can all join at once, and strangers cannot delay a pending device.

use std::collections::BTreeMap;

use super::application::{Application, DeviceId};
use crate::Instant;
use crate::token_bucket::{Rate, TokenBucket};

const ALL_STRANGERS_RATE: Rate = Rate { per_second: 1.0 / 300.0, burst: 30.0 };

/// The rate for one node name, which keeps a device with a wrong invitation from using up the shared budget.
const STRANGER_RATE: Rate = Rate { per_second: 1.0 / 1800.0, burst: 6.0 };

const RECOGNIZED_DEVICE_RATE: Rate = Rate { per_second: 1.0 / 300.0, burst: 12.0 };

/// The maximum number of names, and of devices, whose use is remembered.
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
        let is_admitted = bucket.try_take(STRANGER_RATE, now) && self.all_strangers.try_take(ALL_STRANGERS_RATE, now);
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
