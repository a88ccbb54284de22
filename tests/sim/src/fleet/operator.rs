//! The operator's procedures from `docs/fleet/fleet.md`. Each request goes to a random hub server.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::checks::reconnect_time_limit_after;
use super::model::{AdmissionStatus, DEPOT_SITE, Device, site_name};
use super::{Episode, Fault, Fleet, InjectedBug, OperatorChange, Outage, RestoreTarget};
use crate::client::Response;
use crate::federation::api::{RECOVERY_TIMEOUT, retry};
use crate::federation::checks::json_to_plain_string;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;

/// How long the workload keeps testing a revoked device after its revocation deadline.
const REVOCATION_CHECK_DURATION: Duration = Duration::from_secs(8);

/// How long a copied device runs before the operator destroys it.
const CLONED_DEVICE_LIFETIME: Duration = Duration::from_secs(45);

pub(super) struct Backup {
    snapshot: Bytes,
    admitted: Vec<Device>,
}

/// How long a device may still be served after its removal or replacement was acknowledged.
fn revocation_grace_period(episode: Episode) -> Duration {
    Duration::from_secs(if matches!(episode.fault, Some(Fault::Down(Outage::HolderLan, _))) { 25 } else { 2 })
}

impl Fleet {
    /// Repeats a management request at random hub servers until it succeeds.
    pub(super) fn send_management_request(
        &mut self,
        request: &str,
        body: impl Into<Bytes>,
    ) -> Result<Response, String> {
        let api = self.api.clone();
        let hub = self.hub_servers();
        let random = self.random.clone();
        let (request, body): (_, Bytes) = (request.to_owned(), body.into());
        self.complete(async move {
            let attempt = || api.send_ok(random.pick(&hub), &request, body.clone());
            retry("operator", Instant::now() + RECOVERY_TIMEOUT, attempt).await
        })
    }

    /// A site's entry in `site list`, or null.
    pub(super) fn read_site(&mut self, site: usize) -> Result<Value, String> {
        let sites = self.send_management_request("GET sites", "")?.json();
        let view = sites.as_array().into_iter().flatten().find(|view| view["Name"] == site_name(site));
        Ok(view.cloned().unwrap_or_default())
    }

    pub(super) fn admitted_device_of_site(&self, site: usize) -> Option<Device> {
        self.model.lock().admitted_devices().into_iter().find(|device| device.site == site)
    }

    pub(super) fn apply_operator_change(&mut self, episode: Episode) -> Result<(), String> {
        let Some(change) = episode.change else { return Ok(()) };
        let current = self.admitted_device_of_site(episode.site).ok_or("plan: the site has no device");
        match change {
            OperatorChange::Remove => return self.remove_site(episode),
            OperatorChange::CloneDisk => return self.run_cloned_device(&current?, episode),
            OperatorChange::ReplaceDisk => self.destroy(&current?.servers),
            OperatorChange::Install => {}
        }
        let device = self.install_device(episode.site)?;
        self.admit(&device, episode)
    }

    /// Waits for a device to appear, approves it if necessary, and labels its site.
    pub(super) fn admit(&mut self, device: &Device, episode: Episode) -> Result<(), String> {
        let is_device = |view: &Value| device.servers.iter().any(|node| view["Node"] == node.name());
        let name = site_name(device.site);
        let deadline_us = self.ground.clock.deadline_us(RECOVERY_TIMEOUT + reconnect_time_limit_after(episode));
        loop {
            let view = self.read_site(device.site)?;
            if is_device(&view["Device"]) {
                break;
            } else if self.ground.clock.elapsed_us() > deadline_us {
                return Err(format!("admission: device {} was not admitted: {view}", device.id));
            }
            // Meanwhile the workload verifies that a pending device is not served.
            self.run_for(Duration::from_secs(2))?;
            if let Some(pending) = view["Pending"].as_array().into_iter().flatten().find(|view| is_device(view)) {
                let action = if view["Device"].is_null() { "approve" } else { "replace" };
                let request =
                    format!("PUT sites/{action}/{name}?fingerprint={}", json_to_plain_string(&pending["Fingerprint"]));
                let api = self.api.clone();
                let server = self.random.pick(&self.hub_servers());
                self.model.lock().devices[device.id].standing = AdmissionStatus::Admitted;
                // Send the request only once, because it is not idempotent. If it fails, the loop reads the site's
                // entry again.
                if self.complete(async move { Ok(api.send_ok(server, &request, "").await.is_ok()) })? {
                    break;
                }
            }
        }
        if self.model.lock().devices[device.id].standing == AdmissionStatus::Unapproved {
            return Err(format!("admission: device {} was registered without approval", device.id));
        }
        if self.mark_devices_revoked(episode, |other| other.site == device.site && other.id != device.id) {
            // This device has replaced another one, which the hub must now stop serving. Keep the simulation running
            // long enough to verify that.
            //
            // Return without labeling the site, because the new device inherits the site's labels.
            return self.run_for(revocation_grace_period(episode) + REVOCATION_CHECK_DURATION);
        }
        let labels = json!({ "role": if device.site == DEPOT_SITE { "depot" } else { "shop" } });
        self.send_management_request(&format!("PUT sites/labels/{name}"), labels.to_string()).map(drop)
    }

    fn remove_site(&mut self, episode: Episode) -> Result<(), String> {
        if self.plan.bug == Some(InjectedBug::LateRemoval) {
            self.mark_devices_revoked(episode, |device| device.site == episode.site);
            self.run_for(Duration::from_secs(10))?;
        }
        self.send_management_request(&format!("DELETE site/{}", site_name(episode.site)), "")?;
        self.mark_devices_revoked(episode, |device| device.site == episode.site);
        self.run_for(revocation_grace_period(episode) + REVOCATION_CHECK_DURATION)
    }

    /// Marks the selected devices as revoked in the model, and sets the deadline by which the hub must stop serving
    /// them. Only admitted devices are affected. Returns whether any device was marked.
    fn mark_devices_revoked(&self, episode: Episode, is_selected: impl Fn(&Device) -> bool) -> bool {
        let deadline_us = self.ground.clock.deadline_us(revocation_grace_period(episode));
        let mut found = false;
        for device in &mut self.model.lock().devices {
            if device.standing == AdmissionStatus::Admitted && is_selected(device) {
                self.ground.trace.note(format_args!("device {} is revoked", device.id));
                (device.standing, found) = (AdmissionStatus::Revoked { deadline_us }, true);
            }
        }
        found
    }

    fn run_cloned_device(&mut self, original: &Device, episode: Episode) -> Result<(), String> {
        // The hub cannot tell a clone from the original device. Normally the original stays connected, and the hub must
        // not serve the clone. A fault can disconnect the original, and then the hub may accept the clone. In an
        // episode with a fault, the model therefore treats the clone as admitted.
        let standing = if episode.fault.is_some() { AdmissionStatus::Admitted } else { AdmissionStatus::Unapproved };
        let copy = self.install_cloned_device(original, standing)?;
        self.run_for(CLONED_DEVICE_LIFETIME)?;
        if episode.fault.is_none() && self.read_site(original.site)?["Duplicate"].is_null() {
            return Err(format!("uniqueness: the copy of device {} is not listed", original.id));
        }
        self.destroy(&copy.servers);
        Ok(())
    }

    pub(super) fn save_backup(&mut self) -> Result<Backup, String> {
        let snapshot = self.send_management_request("GET snapshot", "")?.body;
        Ok(Backup { snapshot, admitted: self.model.lock().admitted_devices() })
    }

    pub(super) fn restore(&mut self, episode: Episode, backup: Backup) -> Result<(), String> {
        self.ground.trace.note(format_args!("restoring"));
        if episode.restore == Some(RestoreTarget::InPlace) {
            self.send_management_request("PUT snapshot", backup.snapshot)?;
            return self.run_for(REVOCATION_CHECK_DURATION);
        }
        let current = self.admitted_device_of_site(episode.site);
        self.fault.isolated = None;
        self.install_hub()?;
        // The new hub servers start from the backup, which does not include the operator's latest change. So reset the
        // model too: mark all devices that were admitted at backup time as admitted. After the restore, redo the lost
        // change, which either removed the site or admitted its new device.
        backup
            .admitted
            .iter()
            .for_each(|device| self.model.lock().devices[device.id].standing = AdmissionStatus::Admitted);
        self.send_management_request("PUT snapshot", backup.snapshot)?;
        match (episode.change, current) {
            (Some(OperatorChange::Remove), _) => self.remove_site(episode),
            (Some(OperatorChange::Install | OperatorChange::ReplaceDisk), Some(device)) => self.admit(&device, episode),
            _ => Ok(()),
        }
    }
}
