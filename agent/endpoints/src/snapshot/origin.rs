//! Guards the restore of another datacenter's backup, which would overwrite this datacenter's data.

use std::io::Read;

use agent_api::snapshot::archive;
use agent_cluster::ca::creation::datacenter_of_ca;
use agent_core::ca::enrollment::SIGNING_CA_DOCUMENT_ID;
use agent_core::state::State;
use agent_core::state::catalog::SERVER_SERVICE;
use agent_core::state::tables::{Collection, Document};
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use crate::routes::remote_datacenter;
use crate::{AgentApi, ServerApi};

/// What a restore must know before it sends the first part.
pub(super) struct ArchiveSummary {
    pub records: u64,
    /// The name of the archive's datacenter. An archive without it in the metadata has it in the built-in CA, or not at
    /// all.
    pub origin: Option<String>,
    /// Whether that datacenter is a hub or a site.
    pub is_in_fleet: bool,
}

pub(super) fn verify_and_summarize(from: impl Read) -> Result<ArchiveSummary, String> {
    let mut name = None;
    let mut is_in_fleet = false;
    let verified = archive::verify_and_inspect(from, |record| match record.document() {
        Some(Document { collection: Collection::Site, .. }) => is_in_fleet = true,
        Some(Document { collection: Collection::Authority, id, text, .. }) if id == SIGNING_CA_DOCUMENT_ID => {
            name = serde_json::from_str(text).ok().as_ref().and_then(datacenter_of_ca);
        }
        _ => {}
    })?;
    let origin = verified.meta["Datacenter"].as_str().map(str::to_owned).or(name);
    Ok(ArchiveSummary { records: verified.state, origin, is_in_fleet })
}

/// Fails if the backup of `origin` would overwrite the data of another datacenter, unless the request has `?force`.
pub(super) fn protect_own_data(api: &ServerApi, request: &Request, origin: Option<&str>) -> Result<(), ApiError> {
    let own = &api.identity.datacenter;
    let is_foreign = |origin: &&str| !origin.eq_ignore_ascii_case(own) && !request.has_parameter("force");
    let Some(origin) = origin.filter(is_foreign) else { return Ok(()) };
    let is_copy = api.store.read(State::agent_ca).as_ref().and_then(datacenter_of_ca).as_deref() == Some(origin);
    let effect = if is_copy {
        return Ok(());
    } else if api.store.read(|state| state.is_hub() || state.has_hub()) {
        format!("cut {own} off from its own sites or hub")
    } else if api.store.read(has_data) {
        format!("replace all data of {own}")
    } else {
        return Ok(());
    };
    let why = format!(
        "the snapshot is from datacenter {origin}, and would {effect}: restore it on a server that was set up with \
         -datacenter={origin}, or pass -force (?force) to copy the data anyway"
    );
    Err(ApiError::new(StatusCode::CONFLICT, why))
}

/// Whether the state holds more than a new cluster does.
fn has_data(state: &State) -> bool {
    let collections = [
        Collection::AclPolicy,
        Collection::AclRole,
        Collection::AuthMethod,
        Collection::ConfigEntry,
        Collection::Query,
    ];
    !state.kv.is_empty()
        || !state.plugins.is_empty()
        || state.services.values().any(|service| service.name != SERVER_SERVICE)
        || collections.into_iter().any(|collection| !state.document_list(collection).value.is_empty())
}

/// Adds a warning to the response of a restore if `origin` is another hub or site, unless the request has `?force`.
pub(super) fn warn_of_other_origin(
    api: &AgentApi,
    request: &Request,
    origin: Option<&str>,
    mut response: Response,
) -> Response {
    let own = remote_datacenter(api, request).unwrap_or(&api.identity.datacenter);
    if let Some(origin) = origin.filter(|origin| *origin != own && !request.has_parameter("force"))
        && let Content::Whole(notice) = &mut response.body
    {
        let warning = format!(
            "Warning: the snapshot is from datacenter {origin}, whose sites or hub will not reconnect to {own}. To \
             recover them, restore it on a server that was set up with -datacenter={origin}.\n"
        );
        *notice = [warning.as_bytes(), &notice[..]].concat().into();
    }
    response
}
