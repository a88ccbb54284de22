//! Converts a WAN-federated datacenter into a site.
//!
//! A site accepts whatever permissions its hub sends, so the operator's token must be authorized in both datacenters.
//! The future site stores its hub first, and stays in the WAN pool until the hub accepts its site connection. An
//! interrupted conversion can therefore be repeated.

use agent_cluster::acl::is_delegated;
use agent_core::ca::invitation::check_site_eligibility;
use agent_core::fleet::history::{self, Change, EventKind};
use agent_core::fleet::invitation::become_hub;
use agent_core::fleet::registry::{self, Device};
use agent_core::fleet::wire::ServerInfo;
use agent_core::fleet::{PinnedCa, hub};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use serde::{Deserialize, Serialize};

use super::{decode, require_acl_write, site_response, update};
use crate::ServerApi;
use crate::fleet::history::origin;
use crate::invitation::{server_ca, wan_endpoints};

/// The identity and addresses that the hub and the future site send to each other.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterInfo {
    datacenter: String,
    ca: PinnedCa,
    external_ca: bool,
    server: ServerInfo,
    addresses: Vec<String>,
}

async fn own_datacenter_info(api: &ServerApi) -> Result<DatacenterInfo, ApiError> {
    let mut addresses = api.fleet.settings().addresses.clone();
    if addresses.is_empty() {
        addresses = wan_endpoints(api).iter().map(|server| server.wan_address()).collect();
    }
    Ok(DatacenterInfo {
        datacenter: api.identity.datacenter.clone(),
        ca: PinnedCa::new(&server_ca(api).await?),
        external_ca: api.agent_tls.uses_certificate_files(),
        server: api.fleet.server_info(),
        addresses,
    })
}

fn conflict_error(message: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, message)
}

pub(super) async fn handle_conversion_at_hub(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_pattern();
    if api.fleet.site(name).is_some() {
        return site_response(api, request);
    }
    let member = api.wan.members().into_iter().find(|(server, _)| *server.datacenter == *name);
    let Some((member, _)) = member.filter(|_| name != api.identity.datacenter) else {
        return Err(ApiError::not_found(format!("{name:?} is not a federated datacenter: see `lictor members -wan`")));
    };
    if name == api.access.settings.primary {
        return Err(conflict_error(format!("{name} is the primary datacenter, so it cannot become a site")));
    }
    update(api, |state| Ok(become_hub(state, std::array::from_fn(|_| api.env.random.u64())))).await?;
    let DatacenterInfo { ca, external_ca, server, .. } = prepare_site(api, request, name).await?;
    let device = Device {
        ca,
        external_ca,
        invitation: None,
        server,
        address: member.address,
        since_ms: api.env.clock.wall_ms(),
    };
    let event = Change::of_site(EventKind::SiteConverted, None, name, &format!("device {}", device.ca.fingerprint()));
    update(api, |state| {
        let ops = registry::convert_datacenter_to_site(state, name, device.clone());
        Ok(history::append(state, ops, vec![event.clone()], &origin(api, request)))
    })
    .await?;
    tracing::info!(site = name, "converted a federated datacenter to a site");
    site_response(api, request)
}

async fn prepare_site(api: &ServerApi, request: &Request, name: &str) -> Result<DatacenterInfo, ApiError> {
    let body = Response::json_body(request, false, &own_datacenter_info(api).await?).into();
    let call =
        Request::new(Method::PUT, &Uri::from_static("/v1/internal/site/convert"), &HeaderMap::new(), body, None)?;
    let call = Request { authorizer: Authorizer::new(request.authorizer.token().to_owned()), ..call };
    let response = api.forward_to_datacenter(name, &call).await?;
    match response.status {
        StatusCode::OK => {
            let party = serde_json::from_slice::<DatacenterInfo>(response.body_bytes())
                .ok()
                .filter(|party| party.server.is_valid());
            party.ok_or_else(|| {
                ApiError::internal(format!("datacenter {name} sent an invalid response to the site conversion request"))
            })
        }
        StatusCode::NOT_FOUND => Err(conflict_error(format!(
            "cannot convert {name} to a site: upgrade all of its servers to lictor 0.7 or later"
        ))),
        _ => Err(conflict_error(format!(
            "datacenter {name} rejected the conversion to a site: {}",
            String::from_utf8_lossy(response.body_bytes())
        ))),
    }
}

pub(super) async fn handle_conversion_at_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    if !request.is_remote_origin || is_delegated(request.authorizer.token()) {
        return Err(ApiError::denied());
    }
    let DatacenterInfo { datacenter, ca, addresses, .. } = decode(request)?;
    check_site_eligibility(&datacenter, &api.identity.datacenter, &api.access.settings.primary)
        .map_err(conflict_error)?;
    let own = own_datacenter_info(api).await?;
    update(api, |state| Ok(hub::convert_to_site_op(state, &datacenter, ca.clone(), addresses.clone()))).await?;
    Ok(Response::json(request, false, &own))
}
