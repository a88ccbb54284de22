//! A model of the fleet state that the operator expects. The model decides which devices may exchange requests with the
//! hub.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::federation::host::HostId;

/// The time window for detecting a name conflict, in microseconds.
///
/// Two devices can claim the same site name. A single switch from one device to the other is normal. If the hub keeps
/// switching between them, with less than this time between switches, the devices are in conflict. The run fails if
/// that continues for longer than `NAME_CONFLICT_TIME_LIMIT_US`.
const NAME_CONFLICT_WINDOW_US: u64 = 10_000_000;
const NAME_CONFLICT_TIME_LIMIT_US: u64 = 30_000_000;

/// The site that other sites may query.
pub(super) const DEPOT_SITE: usize = 0;

pub(super) fn site_name(site: usize) -> String {
    format!("shop-{site}")
}

/// Identifies an agent of the hub or of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    Hub { subnet: u8, number: u8 },
    Site { site: usize, device: usize, number: u8 },
}

impl Node {
    pub fn site(self) -> Option<usize> {
        match self {
            Node::Hub { .. } => None,
            Node::Site { site, .. } => Some(site),
        }
    }
}

impl HostId for Node {
    fn name(self) -> String {
        match self {
            Node::Hub { number, .. } => format!("hub-s{number}"),
            Node::Site { site, device, number } => format!("shop-{site}-d{device}-s{number}"),
        }
    }

    fn ip(self) -> IpAddr {
        match self {
            Node::Hub { subnet, number } => IpAddr::from([10, 1, subnet, number + 1]),
            Node::Site { device, number, .. } => IpAddr::from([10, 2, device as u8, number + 1]),
        }
    }
}

/// Whether the hub has admitted a device, so that requests between the two may succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdmissionStatus {
    Unapproved,
    Admitted,
    /// The device is revoked. No request that starts after `deadline_us` may succeed.
    Revoked {
        deadline_us: u64,
    },
}

/// The equipment that is installed at a site: one or more servers that share a site CA.
///
/// A clone of a device counts as a separate device. Each device stores its `id` in its own KV store, under the key
/// `device`.
#[derive(Clone)]
pub(super) struct Device {
    /// The index in [`FleetModel::devices`].
    pub id: usize,
    pub site: usize,
    pub servers: Vec<Node>,
    /// The token that applications at the site use.
    pub token: &'static str,
    pub standing: AdmissionStatus,
    pub is_destroyed: bool,
    /// The KV keys of the acknowledged writes that were sent to this device through the hub.
    pub acknowledged: BTreeSet<String>,
}

/// The device that the hub has most recently served under one site's name. A device counts as served when a request
/// between it and the hub succeeds.
struct LastActiveDevice {
    device: usize,
    since_us: u64,
    contested_since_us: u64,
}

#[derive(Default)]
pub(super) struct FleetModel {
    pub hub: Vec<Node>,
    pub devices: Vec<Device>,
    /// The first violation that the workload has observed.
    pub violation: Option<String>,
    turns: BTreeMap<usize, LastActiveDevice>,
}

impl FleetModel {
    /// Returns the admitted devices, except destroyed ones. All of these devices must be reachable.
    pub fn admitted_devices(&self) -> Vec<Device> {
        let working = self.devices.iter().filter(|device| !device.is_destroyed);
        working.filter(|device| device.standing == AdmissionStatus::Admitted).cloned().collect()
    }

    pub fn record_violation(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    /// Records that a request between the hub and a device has succeeded.
    pub fn record_served_request(&mut self, device: usize, started_us: u64) {
        let Device { site, standing, .. } = self.devices[device];
        match standing {
            AdmissionStatus::Unapproved => {
                self.record_violation(format!("admission: device {device} was served without approval"))
            }
            AdmissionStatus::Revoked { deadline_us } if started_us > deadline_us => {
                let late_ms = (started_us - deadline_us) / 1_000;
                self.record_violation(format!(
                    "revocation: device {device} was served {late_ms} ms after the deadline"
                ));
            }
            AdmissionStatus::Admitted | AdmissionStatus::Revoked { .. } => {}
        }
        let contested_since_us = match self.turns.get(&site) {
            Some(turn) if turn.device == device => return,
            Some(turn) if started_us < turn.since_us + NAME_CONFLICT_WINDOW_US => turn.contested_since_us,
            _ => started_us,
        };
        self.turns.insert(site, LastActiveDevice { device, since_us: started_us, contested_since_us });
        if started_us > contested_since_us + NAME_CONFLICT_TIME_LIMIT_US {
            self.record_violation(format!("uniqueness: two devices have been served as {} for 30 s", site_name(site)));
        }
    }
}

/// A shared handle to the model. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct SharedModel(Arc<Mutex<FleetModel>>);

impl SharedModel {
    pub fn lock(&self) -> MutexGuard<'_, FleetModel> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
