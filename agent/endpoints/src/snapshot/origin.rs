//! Keeps the backup of a hub or site from being restored under another name, by which its fleet does not know it.

use std::io::Read;

use agent_api::snapshot::archive;
use agent_cluster::ca::creation::datacenter_of_ca;
use agent_core::ca::enrollment::SIGNING_CA_DOCUMENT_ID;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document};
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;

use crate::ServerApi;

/// Verifies an archive. Returns the number of records, and the name of its datacenter if that is part of a fleet.
pub(super) fn verify_and_find_origin(from: impl Read) -> Result<(u64, Option<String>), String> {
    let (mut name, mut is_in_fleet) = (None, false);
    let records = archive::verify_and_inspect(from, |record| match record.document() {
        Some(Document { collection: Collection::Site, .. }) => is_in_fleet = true,
        Some(Document { collection: Collection::Authority, id, text, .. }) if id == SIGNING_CA_DOCUMENT_ID => {
            name = serde_json::from_str(text).ok().as_ref().and_then(datacenter_of_ca);
        }
        _ => {}
    })?;
    Ok((records, name.filter(|name| is_in_fleet && agent_core::fleet::is_valid_name(name))))
}

/// Fails if `origin` is another datacenter, unless the request has `?force`.
pub(super) fn require_same_datacenter(
    api: &ServerApi,
    request: &Request,
    origin: Option<&str>,
) -> Result<(), ApiError> {
    let own = &api.identity.datacenter;
    // After a forced restore, the cluster's own backups carry the former name.
    let adopted = || api.store.read(State::agent_ca).as_ref().and_then(datacenter_of_ca);
    match origin {
        Some(origin) if origin != own && adopted().as_deref() != Some(origin) && !request.has_parameter("force") => {
            Err(ApiError::new(
                StatusCode::CONFLICT,
                format!(
                    "the snapshot is from datacenter {origin}, whose sites or hub would not reconnect to {own}: set up \
                 this server with -datacenter={origin}, or pass -force (?force) to copy the data anyway"
                ),
            ))
        }
        _ => Ok(()),
    }
}
