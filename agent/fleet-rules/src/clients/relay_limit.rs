//! Rate-limits the applications (join requests) that a site's server relays to the hub, because any host on the LAN can
//! send an application and the uplink may be metered.
//!
//! A device is *recognized* if the hub has a record of it. Unrecognized devices share one token bucket. Once the hub
//! recognizes a device, the device gets its own bucket, and the token that its application consumed is returned to the
//! shared bucket. Thus all client agents of a site can join at once, and unrecognized devices cannot delay a device
//! that is waiting for approval.

use std::collections::BTreeMap;

use agent_core::Instant;
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_fleet_records::clients::application::{DeviceId, JoinApplication};

const RELAY_RATE_FOR_ALL_UNKNOWN_DEVICES: Rate = Rate { per_second: 1.0 / 300.0, burst: 30.0 };

/// How often join requests with the same node name are relayed, if the hub has no record of the device.
///
/// All such devices share `RELAY_RATE_FOR_ALL_UNKNOWN_DEVICES`. Without this extra limit, one device that keeps
/// retrying with a wrong invitation would leave nothing for the others.
const RELAY_RATE_PER_NODE_NAME: Rate = Rate { per_second: 1.0 / 1800.0, burst: 6.0 };

const RELAY_RATE_PER_KNOWN_DEVICE: Rate = Rate { per_second: 1.0 / 300.0, burst: 12.0 };

/// The maximum number of node names, and also of recognized devices, for which `RelayRateLimiter` keeps a token bucket.
const TOKEN_BUCKETS_MAX: usize = 1024;

/// Limits the rate at which one server relays join requests to the hub.
#[derive(Debug, Default)]
pub struct RelayRateLimiter {
    all_strangers: TokenBucket,
    strangers: BTreeMap<String, TokenBucket>,
    recognized: BTreeMap<DeviceId, TokenBucket>,
}

impl RelayRateLimiter {
    /// Returns whether a [valid](JoinApplication::is_valid) join request may be relayed now, and counts it if so.
    pub fn try_acquire(&mut self, application: &JoinApplication, now: Instant) -> bool {
        if let Some(bucket) = self.recognized.get_mut(&application.device()) {
            return bucket.try_take(RELAY_RATE_PER_KNOWN_DEVICE, now);
        }
        let mut bucket = self.strangers.get(&application.node).copied().unwrap_or_default();
        let is_admitted = bucket.try_take(RELAY_RATE_PER_NODE_NAME, now)
            && self.all_strangers.try_take(RELAY_RATE_FOR_ALL_UNKNOWN_DEVICES, now);
        if is_admitted {
            insert_bounded(&mut self.strangers, application.node.clone(), bucket);
        }
        is_admitted
    }

    /// Notes that the hub has a record of the device.
    pub fn mark_device_recognized_by_hub(&mut self, device: DeviceId) {
        if !self.recognized.contains_key(&device) {
            insert_bounded(&mut self.recognized, device, TokenBucket::default());
            self.all_strangers.refund();
        }
    }
}

fn insert_bounded<K: Ord>(buckets: &mut BTreeMap<K, TokenBucket>, key: K, bucket: TokenBucket) {
    if buckets.len() >= TOKEN_BUCKETS_MAX {
        buckets.pop_first();
    }
    buckets.insert(key, bucket);
}
