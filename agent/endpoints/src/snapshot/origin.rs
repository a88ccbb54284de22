//! Warns when the backup of a hub or site is restored under another name, by which its fleet does not know it.

use std::io::Read;

use agent_api::snapshot::archive;
use agent_cluster::ca::creation::datacenter_of_ca;
use agent_core::ca::enrollment::SIGNING_CA_DOCUMENT_ID;
use agent_core::state::tables::{Collection, Document};
use agent_http::message::response::Content;
use agent_http::message::{Request, Response};

use crate::AgentApi;
use crate::routes::remote_datacenter;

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

/// Adds a warning to the response of a restore if `origin` is another datacenter, unless the request has `?force`.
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
