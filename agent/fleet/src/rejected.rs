//! Lists the devices that the hub's servers have rejected. The rules are in [`agent_fleet_rules::rejected_devices`].

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::wan::exchange::{SiblingRequest, read_message_up_to};
use agent_core::trailer;
use agent_fleet_records::clients::application::JoinApplication;
use agent_fleet_records::clients::registry::{ClientStatus, SiteClient};
use agent_fleet_records::wire::Rejection;
use agent_fleet_rules::admission::Applicant;
use agent_fleet_rules::rejected_devices::{DeviceRole, RejectedDevice};
use agent_runtime::silence;

use crate::Fleet;
use crate::siblings::send_sibling_request;

const SIBLING_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

impl Fleet {
    /// Lists a rejected server, if an administrator can admit it. Returns whether that is so.
    pub(crate) fn record_rejected_server(&self, applicant: Applicant<'_>, rejection: Rejection) -> bool {
        let env = &self.context.env;
        let is_listed = applicant.can_be_admitted_despite(rejection);
        if is_listed {
            let site = applicant.hello.site.clone();
            let role = DeviceRole::Server(applicant.device(env.clock.wall_ms()));
            let reason = reason(rejection == Rejection::Revoked);
            self.rejected
                .lock()
                .record(RejectedDevice { site, role, address: applicant.address.ip(), reason }, env.now());
        }
        is_listed
    }

    /// Lists a rejected device whose application a site has relayed.
    pub(crate) fn record_rejected_client(
        &self,
        site: &str,
        application: &JoinApplication,
        is_server: bool,
        was_removed: bool,
    ) {
        let Some(connection) = self.connections.newest_connection_details(site).filter(|_| application.is_valid())
        else {
            return;
        };
        let role = DeviceRole::Client(SiteClient {
            node: application.node.clone(),
            id: application.device(),
            status: ClientStatus::Pending,
            invitation: application.invitation.as_ref().map_or(0, |invitation| invitation.id),
            since_ms: self.context.env.clock.wall_ms(),
            hub_ca: String::new(),
            is_server,
        });
        let device = RejectedDevice {
            site: site.to_owned(),
            role,
            address: connection.address.ip(),
            reason: if is_server {
                "a server that has lost its credentials: approve with -node".to_owned()
            } else {
                reason(was_removed)
            },
        };
        self.rejected.lock().record(device, self.context.env.now());
    }

    /// Returns the rejected devices that claim `site`, or all of them if `site` is empty. The flag says whether every
    /// server of the hub has responded.
    pub async fn rejected_devices(&self, site: &str) -> (Vec<RejectedDevice>, bool) {
        let mut devices = self.rejected.lock().list(site, self.context.env.now());
        let mut responses = 1;
        for sibling in self.releases.siblings() {
            let asking = async {
                let mut stream =
                    send_sibling_request(&sibling, SiblingRequest::RejectedDevices(site.to_owned())).await.ok()?;
                trailer::decode::<Vec<RejectedDevice>>(&read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await.ok()?)
                    .ok()?
            };
            if let Ok(Some(listed)) = silence::timeout(SIBLING_TIMEOUT, asking).await {
                devices.extend(listed);
                responses += 1;
            }
        }
        let state = self.context.store.snapshot();
        let unregistered = devices.into_iter().filter(|device| !device.is_registered(&state));
        let unique: BTreeMap<_, _> =
            unregistered.map(|device| ((device.site.clone(), device.fingerprint()), device)).collect();
        (unique.into_values().collect(), responses >= self.context.consensus.servers().len())
    }
}

fn reason(was_removed: bool) -> String {
    if was_removed { "removed or replaced" } else { "no usable invitation" }.to_owned()
}
