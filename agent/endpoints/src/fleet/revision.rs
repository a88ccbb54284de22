//! Stores, lists and reads revisions.
//!
//! A client repeats `PUT /v1/fleet/revision` and uploads the blobs that the response lists: first the manifest, and
//! then the content of the items. The server validates all of them before it stores the revision.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_api::revision::{MissingBlob, RevisionRequest};
use agent_compat::json::DecodeError;
use agent_core::acl::rules::ResourceKind;
use agent_core::labels::datacenter_labels;
use agent_core::signature::PublicKey;
use agent_core::state::blob::{BlobRef, CHUNK_BYTES};
use agent_core::state::restore::issued_ids::{newest_revision_id, next_revision_id};
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_fleet_records::datacenters::op_to_add_selected_datacenters;
use agent_fleet_records::desired::check::{self, LabelsBySite};
use agent_fleet_records::desired::limits::{MANIFEST_BYTES_MAX, blob_storage_bytes};
use agent_fleet_records::desired::store::{self, GarbageCollection, STORE_BYTES_MAX};
use agent_fleet_records::desired::{Revision, RevisionHeader, RevisionRecords};
use agent_fleet_records::registry::Site;
use agent_fleet_records::rollout::RolloutRecords;
use agent_fleet_rules::history::add_history_events;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::access::UnprivilegedCaller;
use super::blob::{reject_upload_at_site, run_blob_sweep, spawn_blocking_if_large};
use super::content;
use super::datacenters::selectable_datacenters;
use super::history::history_event_origin;
use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/fleet/revisions" => list)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Hub),
    route!(GET "/v1/fleet/revision/" => show)
        .with_permission(Access::Read, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
    route!(PUT "/v1/fleet/revision" => create)
        .with_permission(Access::Write, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
];

/// The maximum number of errors in one response.
const ERRORS_PER_RESPONSE_MAX: usize = 20;

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let query = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::Revision),
        value: state.revision_headers().into_iter().rev().collect::<Vec<_>>(),
    };
    let found = read(api, &options, || vec![Topic::documents(Collection::Revision)], query).await?;
    Ok(found.json(api, request, &found.value))
}

/// Returns a revision. `operator:read` is not enough for this, because a revision lists digests, and a short value can
/// be guessed from its digest.
async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let id = request
        .path_after_route()
        .parse()
        .map_err(|_| ApiError::bad_request("the path must end with a revision number"))?;
    api.server().barrier().await?;
    let bytes = api.store.read(|state| state.revision_header(id)).map_or(0, |header| header.manifest.size);
    let encode = move |state: &State| serde_json::to_vec(&state.revision(id)?).ok();
    let unknown = || ApiError::not_found(format!("there is no revision {id}: run `lictor fleet revisions`"));
    Ok(Response::from_encoded_json(spawn_blocking_if_large(api, bytes, encode).await?.ok_or_else(unknown)?))
}

/// A request to store a revision.
struct RevisionSubmission {
    request: RevisionRequest,
    accessor: String,
    caller: Option<UnprivilegedCaller>,
    trusted: Vec<PublicKey>,
    /// The datacenters that the revision can select.
    datacenters: BTreeSet<String>,
    can_servers_handle_datacenters: bool,
    now_ms: u64,
}

/// The next step of a [`RevisionSubmission`].
enum SubmissionStep {
    /// The client must upload the missing blobs. If the blob store has no space for them, the server first runs the
    /// `GarbageCollection` to delete unused data.
    Upload(Vec<MissingBlob>, Option<GarbageCollection>),
    /// The revision is new. The strings are warnings about its policies.
    Store(RevisionHeader, Vec<DocumentOp>, Vec<String>),
    Exists(RevisionHeader),
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    reject_upload_at_site(api).await?;
    let body: RevisionRequest = decode_typed_body(&request.body)?;
    body.check().map_err(ApiError::bad_request)?;
    if body.manifest.size > MANIFEST_BYTES_MAX {
        return Err(ApiError::bad_request(format!("the manifest exceeds {MANIFEST_BYTES_MAX} bytes")));
    }
    let accessor = request.authorizer.resolved_token().map(|token| token.accessor.clone()).unwrap_or_default();
    let trusted = api.limits.plugin_trust.clone();
    let now_ms = api.env.clock.wall_ms();
    let caller = UnprivilegedCaller::of(request, ResourceKind::Fleet)?;
    let datacenters = api.store.read(|state| selectable_datacenters(api, state));
    let can_servers_handle_datacenters = api.fleet.can_servers_handle_datacenters(&api.gossip);
    let submission = Arc::new(RevisionSubmission {
        request: body,
        accessor,
        caller,
        trusted,
        datacenters,
        can_servers_handle_datacenters,
        now_ms,
    });
    let bytes = api.store.read(store::stored_bytes);
    let header = loop {
        let submission = Arc::clone(&submission);
        match spawn_blocking_if_large(api, bytes, move |state| submission.next_step(state)).await?? {
            SubmissionStep::Exists(header) => return Ok(Response::json(request, api.limits.pretty, &header)),
            SubmissionStep::Store(header, ops, warnings) => {
                let ops = api.store.read(|state| add_history_events(state, ops, &history_event_origin(api, request)));
                if api.server().write_documents(ops).await? {
                    for warning in warnings {
                        tracing::warn!(revision = header.id, "{warning}");
                    }
                    break header;
                }
            }
            SubmissionStep::Upload(missing, urgent) => {
                if let Some(urgent) = urgent {
                    run_blob_sweep(api, urgent).await?;
                }
                let mut response = Response::json(request, false, &missing);
                response.status = StatusCode::PRECONDITION_FAILED;
                return Ok(response);
            }
        }
    };
    tracing::info!(revision = header.id, author = header.author, accessor = header.accessor, "stored a fleet revision");
    if let Err(error) = async {
        run_blob_sweep(api, spawn_blocking_if_large(api, bytes, GarbageCollection::plan_after_new_revision).await?)
            .await
    }
    .await
    {
        tracing::warn!(%error, "could not delete old fleet revisions; the next apply will try again");
    }
    Ok(Response::json(request, api.limits.pretty, &header))
}

impl RevisionSubmission {
    fn next_step(&self, state: &State) -> Result<SubmissionStep, ApiError> {
        let RevisionRequest { manifest, base, author, message, .. } = self.request.clone();
        let head = state.rollout_head().unwrap_or_default();
        if head.stable != base {
            let message = format!("the stable revision is {}, not {base}: review the plan again", head.stable);
            return Err(ApiError::new(StatusCode::CONFLICT, message));
        }
        let Some(text) = state.blob(&manifest) else { return Ok(plan_blob_uploads(state, &[manifest].into())) };
        let revision = self.decode(state, &text)?;
        let mut blobs = check::distinct_blobs(&revision);
        blobs.insert(manifest);
        if !blobs.iter().all(|blob| state.has_blob(blob)) {
            return Ok(plan_blob_uploads(state, &blobs));
        }
        if let Some(caller) = &self.caller {
            caller.authorize_storing_revision(state, base, &revision)?;
        }
        fail_if_any_errors(content::check_revision(&revision, |blob| state.blob(blob), &self.trusted))?;
        let id = next_revision_id(state);
        let accessor = self.accessor.clone();
        let header = RevisionHeader { id, created_ms: self.now_ms, base, author, accessor, message, manifest };
        let stable = state.revision_header(base).filter(|stable| stable.manifest == manifest);
        // A client may send the same request again, for example after a timeout. In that case, return the revision that
        // the first request created.
        //
        // If that revision has already been rolled out, create a new one instead. Sites remember a rejected revision by
        // its number, so another attempt needs a new number.
        let repeated = state.revision_header(newest_revision_id(state)).filter(|newest| {
            newest.id != head.rollout.to
                && *newest == RevisionHeader { id: newest.id, created_ms: newest.created_ms, ..header.clone() }
        });
        let mut ops = store::ops_to_put_revision(state, &header);
        ops.extend(op_to_add_selected_datacenters(state, &revision));
        let warnings = content::policy_warnings(&revision, |blob| state.blob(blob));
        Ok(stable.or(repeated).map_or(SubmissionStep::Store(header, ops, warnings), SubmissionStep::Exists))
    }

    /// Decodes the manifest and validates its structure.
    fn decode(&self, state: &State, text: &[u8]) -> Result<Revision, ApiError> {
        let assignments = serde_json::from_slice(text).map_err(|error| {
            // `self.caller` is set only for an unprivileged caller, which lacks `acl:write`. Hide the decoder's error
            // from such a caller, because the error can quote a blob that the caller may not read.
            let detail = if self.caller.is_some() { String::new() } else { format!(": {}", DecodeError::from(&error)) };
            ApiError::bad_request(format!("the manifest is not a list of assignments{detail}"))
        })?;
        let revision = Revision { assignments, ..Revision::default() };
        if revision.items().next().is_none() && !self.request.allow_empty {
            return Err(ApiError::bad_request("the revision has no items: set AllowEmpty to store it anyway"));
        }
        if self.datacenters.is_empty() && revision.datacenter_patterns().next().is_some() {
            return Err(ApiError::bad_request(
                "only the primary datacenter can select datacenters: apply the directory there",
            ));
        }
        if !self.can_servers_handle_datacenters && revision.datacenter_patterns().next().is_some() {
            return Err(ApiError::bad_request(
                "to select datacenters, first upgrade all servers of this one to lictor 0.12",
            ));
        }
        let mut targets = labels_by_site(state);
        targets.extend(self.datacenters.iter().map(|name| (name.clone(), datacenter_labels())));
        fail_if_any_errors(check::check(&revision, &targets))?;
        Ok(revision)
    }
}

fn labels_by_site(state: &State) -> LabelsBySite {
    let all = state.site_documents().filter_map(|(name, document)| Some((name, Site::decode(document)?)));
    all.filter(|(_, site)| site.device.is_some()).map(|(name, site)| (name.to_owned(), site.labels)).collect()
}

fn fail_if_any_errors(errors: Vec<impl ToString>) -> Result<(), ApiError> {
    let lines: Vec<_> = errors.iter().take(ERRORS_PER_RESPONSE_MAX).map(ToString::to_string).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(ApiError::bad_request(format!("the revision is invalid: {}", lines.join("\n"))))
}

fn plan_blob_uploads(state: &State, blobs: &BTreeSet<BlobRef>) -> SubmissionStep {
    // If all chunks of a blob are stored but the blob is not yet marked as complete, ask the client to upload the last
    // chunk again. That upload verifies the blob and marks it as complete.
    let chunk = |blob: &BlobRef| state.first_missing_chunk(blob).unwrap_or(blob.chunk_count().saturating_sub(1));
    let missing = blobs.iter().filter(|blob| !state.has_blob(blob));
    let missing: Vec<_> =
        missing.map(|blob| MissingBlob { blob: *blob, offset: u64::from(chunk(blob)) * CHUNK_BYTES as u64 }).collect();
    let bytes =
        store::stored_bytes(state) + missing.iter().map(|missing| blob_storage_bytes(&missing.blob)).sum::<u64>();
    let urgent = || GarbageCollection::plan_to_free_space(state, &blobs.iter().map(|blob| blob.digest).collect());
    SubmissionStep::Upload(missing, (bytes > STORE_BYTES_MAX).then(urgent))
}
