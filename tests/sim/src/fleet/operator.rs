//! The operator's procedures from `docs/fleet.md`. Each request goes to a random hub server.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::checks::recovery_time_limit;
use super::model::{AdmissionStatus, DEPOT_SITE, Device, site_name};
use super::{Bug, Change, Episode, Fault, Fleet, Outage, Restore};
use crate::client::Response;
use crate::federation::api::{RECOVERY_TIMEOUT, retry};
use crate::federation::checks::json_to_plain_string;
use crate::federation::driver::Driver;
use crate::federation::host::Address;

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
        let (api, hub, random) = (self.api.clone(), self.hub_servers(), self.random.clone());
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

    pub(super) fn device_at(&self, site: usize) -> Option<Device> {
        self.model.lock().admitted_devices().into_iter().find(|device| device.site == site)
    }

    pub(super) fn apply_change(&mut self, episode: Episode) -> Result<(), String> {
        let Some(change) = episode.change else { return Ok(()) };
        let current = self.device_at(episode.site).ok_or("plan: the site has no device");
        match change {
            Change::Remove => return self.remove_site(episode),
            Change::CloneDisk => return self.run_cloned_device(&current?, episode),
            Change::ReplaceDisk => self.destroy(&current?.servers),
            Change::Install => {}
        }
        let device = self.install_device(episode.site)?;
        self.admit(&device, episode)
    }

    /// Waits for a device to appear, approves it if necessary, and labels its site.
    pub(super) fn admit(&mut self, device: &Device, episode: Episode) -> Result<(), String> {
        let is_device = |view: &Value| device.servers.iter().any(|node| view["Node"] == node.name());
        let name = site_name(device.site);
        let deadline_us = self.ground.clock.deadline_us(RECOVERY_TIMEOUT + recovery_time_limit(episode));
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
                let (api, server) = (self.api.clone(), self.random.pick(&self.hub_servers()));
                self.model.lock().devices[device.id].standing = AdmissionStatus::Admitted;
                // Do not simply retry the request, because it is not idempotent. After a failure, the loop reads the
                // site's entry again.
                if self.complete(async move { Ok(api.send_ok(server, &request, "").await.is_ok()) })? {
                    break;
                }
            }
        }
        if self.model.lock().devices[device.id].standing == AdmissionStatus::Unapproved {
            return Err(format!("admission: device {} was registered without approval", device.id));
        }
        if self.mark_devices_revoked(episode, |other| other.site == device.site && other.id != device.id) {
            // This device replaces another device and inherits the site's labels, so skip the labeling below.
            return self.run_for(revocation_grace_period(episode) + REVOCATION_CHECK_DURATION);
        }
        let labels = json!({ "role": if device.site == DEPOT_SITE { "depot" } else { "shop" } });
        self.send_management_request(&format!("PUT sites/labels/{name}"), labels.to_string()).map(drop)
    }

    fn remove_site(&mut self, episode: Episode) -> Result<(), String> {
        if self.plan.bug == Some(Bug::LateRemoval) {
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
        let (deadline_us, mut found) = (self.ground.clock.deadline_us(revocation_grace_period(episode)), false);
        for device in &mut self.model.lock().devices {
            if device.standing == AdmissionStatus::Admitted && is_selected(device) {
                self.ground.trace.note(format_args!("device {} is revoked", device.id));
                (device.standing, found) = (AdmissionStatus::Revoked { deadline_us }, true);
            }
        }
        found
    }

    fn run_cloned_device(&mut self, original: &Device, episode: Episode) -> Result<(), String> {
        // The hub cannot tell the copy from the original, so the copy may take over if a fault interrupts the original.
        // The model therefore treats the copy as admitted if the episode has a fault.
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
        if episode.restore == Some(Restore::InPlace) {
            self.send_management_request("PUT snapshot", backup.snapshot)?;
            return self.run_for(REVOCATION_CHECK_DURATION);
        }
        let current = self.device_at(episode.site);
        self.fault.isolated = None;
        self.install_hub()?;
        // The new servers have only the state in the backup. Devices that were admitted at backup time therefore count
        // as admitted again, until the operator repeats the episode's change.
        backup
            .admitted
            .iter()
            .for_each(|device| self.model.lock().devices[device.id].standing = AdmissionStatus::Admitted);
        self.send_management_request("PUT snapshot", backup.snapshot)?;
        match (episode.change, current) {
            (Some(Change::Remove), _) => self.remove_site(episode),
            (Some(Change::Install | Change::ReplaceDisk), Some(device)) => self.admit(&device, episode),
            _ => Ok(()),
        }
    }
}
