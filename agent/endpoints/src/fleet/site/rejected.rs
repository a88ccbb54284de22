//! The devices that the hub has rejected, and that an administrator can admit by their fingerprint.

use agent_api::site::{RejectedDeviceList, RejectedDeviceView, timestamp};
use agent_fleet_rules::rejected_devices::{DeviceRole, RejectedDevice};
use agent_fleet_rules::repair::format_cluster_id;
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (devices, is_complete) = api.fleet.rejected_devices(request.parameter("site").unwrap_or_default()).await;
    let mut list = RejectedDeviceList::default();
    (list.devices, list.incomplete) = (devices.into_iter().map(describe).collect(), !is_complete);
    Ok(Response::json(request, api.limits.pretty, &list))
}

fn describe(device: RejectedDevice) -> RejectedDeviceView {
    let mut view = RejectedDeviceView::default();
    (view.fingerprint, view.address, view.site, view.reason) =
        (device.fingerprint(), device.address.to_string(), device.site, device.reason);
    (view.role, view.node, view.seen) = match device.role {
        DeviceRole::Server(server) => ("server".to_owned(), server.server.node, timestamp(server.since_ms)),
        DeviceRole::Client(client) => {
            (if client.is_server { "server" } else { "client" }.to_owned(), client.node, timestamp(client.since_ms))
        }
    };
    view
}

/// Returns the rejected device of the request's site whose whole fingerprint is in `?fingerprint=`.
pub(super) async fn find_requested_device(api: &ServerApi, request: &Request) -> Option<DeviceRole> {
    let site = request.path_after_route();
    let fingerprint = request.parameter("fingerprint")?;
    let (devices, _) = api.fleet.rejected_devices(site).await;
    Some(devices.into_iter().find(|device| device.site == site && device.fingerprint() == fingerprint)?.role)
}

/// Refuses a rejected server without data while its site works. It would start a cluster beside the existing one.
pub(super) async fn prevent_second_leader(
    api: &ServerApi,
    site: &str,
    device: Option<&DeviceRole>,
) -> Result<(), ApiError> {
    let is_empty = matches!(device, Some(DeviceRole::Server(it)) if it.server.cluster == format_cluster_id(0));
    if is_empty && api.fleet.has_responding_leader(site).await {
        return Err(ApiError::bad_request(format!(
            "site {site} has a leader, and this device would start a second cluster: admit it with `lictor site \
             approve -node` and its other fingerprint in `lictor site rejected`, join it with an invitation from \
             that leader, or first run `lictor site remove {site}` to give up the site's data"
        )));
    }
    Ok(())
}
