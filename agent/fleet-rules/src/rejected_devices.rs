//! The devices that a hub server has recently rejected, so that an administrator can admit one by its fingerprint.
//!
//! Anyone can get onto this list. It is therefore bounded and kept only in memory, and its devices are not *pending*:
//! nothing but the whole fingerprint selects one.

use std::net::IpAddr;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_fleet_records::clients::registry::{ClientStatus, SiteClient, SiteClientRecords};
use agent_fleet_records::registry::{Device, SiteRecords};
use serde::{Deserialize, Serialize};

const DEVICES_MAX: usize = 1024;

/// One sender must not displace all other devices.
const DEVICES_PER_ADDRESS_MAX: usize = 16;

const CA_BYTES_MAX: usize = 2 << 10;

/// How long a device stays listed. A rejected device tries again within 15 minutes.
const RETENTION: Duration = Duration::from_secs(3600);

/// A device that has proved only that it holds its own key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RejectedDevice {
    /// The site that the device claims to belong to.
    pub site: String,
    /// The record that the device would get.
    pub role: DeviceRole,
    /// Where the attempt came from. For a client agent, this is the address of its site.
    pub address: IpAddr,
    /// Why the hub has rejected the device.
    pub reason: String,
}

/// What a rejected device has asked to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceRole {
    /// The site's server.
    Server(Device),
    /// A client agent of the site.
    Client(SiteClient),
}

impl RejectedDevice {
    /// The fingerprint of the device's key.
    pub fn fingerprint(&self) -> String {
        match &self.role {
            DeviceRole::Server(device) => device.ca.fingerprint(),
            DeviceRole::Client(client) => client.id.fingerprint().to_owned(),
        }
    }

    /// Whether the hub has admitted the device since, or lists it as pending.
    pub fn is_registered(&self, state: &State) -> bool {
        match &self.role {
            DeviceRole::Server(Device { ca, .. }) => {
                let site = state.site(&self.site).map(|record| record.content.known);
                site.is_some_and(|site| site.admits_device(ca) || site.has_pending_device(ca))
            }
            DeviceRole::Client(client) => {
                let known = state.site_clients(&self.site).devices;
                known.iter().any(|known| known.id == client.id && known.status != ClientStatus::Removed)
            }
        }
    }
}

/// The recently rejected devices, oldest first.
#[derive(Debug, Default)]
pub struct RejectedDevices(Vec<(Instant, String, RejectedDevice)>);

impl RejectedDevices {
    /// Adds a device, or renews its entry.
    pub fn record(&mut self, device: RejectedDevice, now: Instant) {
        if matches!(&device.role, DeviceRole::Server(server) if server.ca.der().len() > CA_BYTES_MAX) {
            return;
        }
        let fingerprint = device.fingerprint();
        self.0.retain(|(at, key, known)| now < *at + RETENTION && (key, &known.site) != (&fingerprint, &device.site));
        let neighbors = (0..self.0.len()).filter(|position| self.0[*position].2.address == device.address);
        let displaced = neighbors.rev().nth(DEVICES_PER_ADDRESS_MAX - 1).or((self.0.len() >= DEVICES_MAX).then_some(0));
        if let Some(position) = displaced {
            self.0.remove(position);
        }
        self.0.push((now, fingerprint, device));
    }

    /// Removes a device that has used its admission, and has no record that shows it.
    pub fn remove(&mut self, fingerprint: &str) {
        self.0.retain(|(_, key, _)| key != fingerprint);
    }

    /// The devices that claim `site`, or all devices if `site` is empty.
    pub fn list(&self, site: &str, now: Instant) -> Vec<RejectedDevice> {
        let recent = self.0.iter().filter(|(at, ..)| now < *at + RETENTION).map(|(_, _, device)| device);
        recent.filter(|device| site.is_empty() || device.site == site).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use agent_core::ca::pinned::PinnedCa;

    use super::*;

    fn device(key: u32, host: u32) -> RejectedDevice {
        let ca = PinnedCa::new(&key.to_be_bytes());
        let address = IpAddr::from(host.to_be_bytes());
        let server = Device {
            ca,
            external_ca: false,
            invitation: None,
            server: Default::default(),
            address: (address, 1).into(),
            since_ms: 0,
        };
        RejectedDevice { site: "shop".into(), role: DeviceRole::Server(server), address, reason: String::new() }
    }

    #[test]
    fn a_flood_is_bounded_and_one_sender_displaces_only_its_own_devices() {
        let mut list = RejectedDevices::default();
        let now = Instant::START;
        list.record(device(0, 0), now);
        list.record(device(0, 0), now);
        (1..2000).for_each(|key| list.record(device(key, 1), now));
        assert_eq!((list.list("shop", now).len(), &list.list("", now)[0]), (17, &device(0, 0)));
        (1..2000).for_each(|key| list.record(device(key, key), now));
        assert_eq!((list.list("", now).len(), list.list("", now + RETENTION).len()), (DEVICES_MAX, 0));
    }
}
