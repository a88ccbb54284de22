//! Converts a WAN-federated datacenter into a site.
//!
//! A site accepts whatever permissions its hub sends, so the operator's token must be authorized in both datacenters.
//!
//! An interrupted conversion can be repeated. The datacenter that is being converted first saves the hub's identity and
//! addresses. It then stays in the WAN pool until the hub accepts its site connection.

use agent_cluster::acl::is_delegated_token;
use agent_core::ca::invitation::check_site_eligibility;
use agent_core::ca::pinned::PinnedCa;
use agent_fleet_records::history::EventKind;
use agent_fleet_records::hub;
use agent_fleet_records::invitation::become_hub_op;
use agent_fleet_records::registry::{self, Device};
use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::history::{self, Change};
use agent_http::message::authorize::{Authorizer, permission_denied_error};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::{ApiError, Request, Response};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use serde::{Deserialize, Serialize};

use super::{require_acl_write, site_response};
use crate::ServerApi;
use crate::fleet::history::history_event_origin;
use crate::invitation::{server_ca, wan_endpoints};
use crate::write::update_documents_with_retry;

/// The identity and addresses of a datacenter. When a WAN-federated datacenter is converted into a site, it exchanges
/// these with its future hub.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterIdentity {
    datacenter: String,
    ca: PinnedCa,
    external_ca: bool,
    server: ServerInfo,
    addresses: Vec<String>,
}

async fn own_datacenter_identity(api: &ServerApi) -> Result<DatacenterIdentity, ApiError> {
    let mut addresses = api.fleet.settings().addresses.clone();
    if addresses.is_empty() {
        addresses = wan_endpoints(api).iter().map(|server| server.wan_address()).collect();
    }
    Ok(DatacenterIdentity {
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

pub(super) async fn convert_datacenter_to_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_route();
    if api.fleet.registry.site(name).is_some() {
        return site_response(api, request);
    }
    let member = api.wan.members().into_iter().find(|(server, _)| *server.datacenter == *name);
    let Some((member, _)) = member.filter(|_| name != api.identity.datacenter) else {
        return Err(ApiError::not_found(format!("{name:?} is not a federated datacenter: see `lictor members -wan`")));
    };
    if name == api.access.settings.primary {
        return Err(conflict_error(format!("{name} is the primary datacenter, so it cannot become a site")));
    }
    update_documents_with_retry(api, |state| Ok(become_hub_op(state, std::array::from_fn(|_| api.env.random.u64()))))
        .await?;
    let DatacenterIdentity { ca, external_ca, server, .. } = send_site_conversion_request(api, request, name).await?;
    let device = Device {
        ca,
        external_ca,
        invitation: None,
        server,
        address: member.address,
        since_ms: api.env.clock.wall_ms(),
    };
    let event = Change::for_site(EventKind::SiteConverted, None, name, &format!("device {}", device.ca.fingerprint()));
    update_documents_with_retry(api, |state| {
        let ops = registry::convert_datacenter_to_site(state, name, device.clone());
        Ok(history::append_history_ops(state, ops, vec![event.clone()], &history_event_origin(api, request)))
    })
    .await?;
    tracing::info!(site = name, "converted a federated datacenter to a site");
    site_response(api, request)
}

async fn send_site_conversion_request(
    api: &ServerApi,
    request: &Request,
    name: &str,
) -> Result<DatacenterIdentity, ApiError> {
    let body = Response::json_body(request, false, &own_datacenter_identity(api).await?).into();
    let call =
        Request::new(Method::PUT, &Uri::from_static("/v1/internal/site/convert"), &HeaderMap::new(), body, None)?;
    let call = Request { authorizer: Authorizer::new(request.authorizer.token().to_owned()), ..call };
    let response = api.forward_to_datacenter(name, &call).await?;
    match response.status {
        StatusCode::OK => {
            let party = serde_json::from_slice::<DatacenterIdentity>(response.body_bytes())
                .ok()
                .filter(|party| party.server.is_valid());
            party.ok_or_else(|| {
                ApiError::internal(format!("datacenter {name} sent an invalid response to the site conversion request"))
            })
        }
        _ => Err(conflict_error(format!(
            "datacenter {name} rejected the conversion to a site: {}",
            String::from_utf8_lossy(response.body_bytes())
        ))),
    }
}

pub(super) async fn handle_site_conversion_request(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    if !request.sender.is_remote() || is_delegated_token(request.authorizer.token()) {
        return Err(permission_denied_error("only a federated datacenter can request the conversion"));
    }
    let DatacenterIdentity { datacenter, ca, addresses, .. } = decode_typed_body(&request.body)?;
    check_site_eligibility(&datacenter, &api.identity.datacenter, &api.access.settings.primary)
        .map_err(conflict_error)?;
    let own = own_datacenter_identity(api).await?;
    update_documents_with_retry(api, |state| {
        Ok(hub::start_conversion_to_site_op(state, &datacenter, ca.clone(), addresses.clone()))
    })
    .await?;
    Ok(Response::json(request, false, &own))
}
