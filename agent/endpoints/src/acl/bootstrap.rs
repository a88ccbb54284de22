//! `/v1/acl/bootstrap`: creates the first management token, unless the configuration provides that token. This is a
//! one-time operation.

use std::path::{Path, PathBuf};

use agent_compat::go::uuid_error;
use agent_core::acl::enforcement::{
    BOOTSTRAP_SETTING_ID, SALVAGED_MARKER_FILE, bootstrap_disabled_at_index, command_to_record_salvage, is_bootstrapped,
};
use agent_core::acl::node_token::is_node_token;
use agent_core::acl::record::{ANONYMOUS_SECRET, MANAGEMENT_POLICY_ID, Record};
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use agent_core::state::{Command, Reply};
use agent_http::message::decode::{parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::task::spawn_blocking;
use hyper::StatusCode;
use serde_json::json;

use super::{bad_request, require_acls_enabled, token};
use crate::ServerApi;
use crate::read::{Consistency, barrier};
use crate::view::format_consul_time;

/// The description of the token that `acl bootstrap` creates.
const BOOTSTRAP_DESCRIPTION: &str = "Bootstrap Token (Global Management)";

/// Creates the bootstrap token, and returns `Ok(Ok(accessor_id))`.
///
/// `reset` must be the Raft index of the previous bootstrap, or zero for the first bootstrap. Otherwise this creates
/// nothing, and returns `Ok(Err(expected_index))`.
async fn create_bootstrap_token(
    api: &ServerApi,
    secret: &str,
    about: &str,
    reset: Index,
) -> Result<Result<String, Index>, ApiError> {
    barrier(api, Consistency::Default).await?;
    let made = |api: &ServerApi| {
        let marker = api.store.read(|state| state.document(Collection::Setting, BOOTSTRAP_SETTING_ID).value);
        marker.map_or(0, |marker| marker.modify_index)
    };
    let before = made(api);
    if before != reset {
        return Ok(Err(before));
    }
    let secret = if secret.is_empty() { api.env.uuid() } else { secret.to_owned() };
    // Overwrite any token that already has this secret. Such a token may have been created while the datacenter did not
    // enforce ACLs.
    let existing = api.store.read(|state| Record::by_name(state, Collection::AclToken, &secret));
    let (id, modify_index) = existing.map_or_else(|| (api.env.uuid(), 0), |token| (token.id, token.modify_index));
    let mut first = Record { modify_index, ..Record::new(Collection::AclToken, &id, &secret) };
    let now = format_consul_time(api.env.clock.wall_ms());
    first.set("Description", about.into());
    first.set("Policies", json!([MANAGEMENT_POLICY_ID]));
    first.set("CreateTime", now.clone().into());
    // The marker document records the bootstrap. Include a timestamp, so that a repeated bootstrap (a reset) always
    // changes the marker.
    let text = json!({"CreateTime": now, "AccessorID": first.id}).to_string();
    let marker = Document::new(Collection::Setting, BOOTSTRAP_SETTING_ID, text.into());
    let marker = DocumentOp::Put { document: Box::new(marker), cas: Some(before) };
    let applied = api.write(Command::Documents(vec![marker, first.conditional_put_op()])).await?;
    barrier(api, Consistency::Default).await?;
    Ok(if applied.reply == Reply::Bool(false) { Err(made(api)) } else { Ok(first.id) })
}

/// Installs `acl.tokens.initial_management`, unless the datacenter is already bootstrapped.
///
/// # Errors
/// The token cannot be written yet.
pub async fn create_initial_management_token(api: &ServerApi) -> Result<(), ApiError> {
    barrier(api, Consistency::Default).await?;
    let secret = &api.access.settings.first_secret.0;
    if secret.is_empty() || secret == ANONYMOUS_SECRET {
        return Ok(());
    }
    // Bootstrap again if no tokens exist apart from node tokens. A bootstrapped datacenter ends up in that state if an
    // operator restores a snapshot that was taken before ACLs were enabled.
    let state = api.store.snapshot();
    let marker = state.document(Collection::Setting, BOOTSTRAP_SETTING_ID).value;
    let reset =
        marker.filter(|_| state.document_list(Collection::AclToken).value.iter().all(|token| is_node_token(token)));
    if create_bootstrap_token(api, secret, "Master Token", reset.map_or(0, |marker| marker.modify_index)).await?.is_ok()
    {
        tracing::info!("Created the ACL token configured in acl.tokens.initial_management");
    }
    Ok(())
}

/// If this server's log was salvaged, makes `acl bootstrap` require a reset on all servers.
///
/// # Errors
/// The salvage cannot be recorded yet.
pub async fn close_bootstrap_after_salvage(api: &ServerApi) -> Result<(), ApiError> {
    let Some(marker) = api.access.settings.data_dir.as_ref().map(|dir| dir.join(SALVAGED_MARKER_FILE)) else {
        return Ok(());
    };
    let path = marker.clone();
    if !spawn_blocking(move || path.try_exists()).await.map_err(ApiError::internal)?.map_err(ApiError::internal)? {
        return Ok(());
    }
    barrier(api, Consistency::Default).await?;
    if let Some(command) = api.store.read(command_to_record_salvage) {
        api.write(command).await?;
    }
    // If the file stays, the next call finds nothing to change.
    let _ = spawn_blocking(move || std::fs::remove_file(marker)).await;
    Ok(())
}

pub(super) async fn bootstrap(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    close_bootstrap_after_salvage(api).await?;
    if !api.access.settings.first_secret.0.is_empty() {
        // Create the token from `acl.tokens.initial_management` first. Otherwise this request could bootstrap ACLs with
        // a different token.
        create_initial_management_token(api).await?;
    }
    let primary = &api.access.settings.primary;
    if !primary.is_empty() && !api.store.read(is_bootstrapped) {
        let why = format!(
            "Permission denied: a secondary datacenter cannot be bootstrapped; use a token from datacenter {primary}"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, why));
    }
    if let Some(answer) = Box::pin(api.forward_to_leader(request)).await {
        return answer;
    }
    let body = if request.body.trim_ascii().is_empty() { Ok(json!({})) } else { parse_first_json_value(&request.body) };
    let body = body.map_err(|reason| bad_request(format!("Request decode failed: {reason}")))?;
    let wanted = string_field_or_empty(&body, "BootstrapSecret");
    if !wanted.is_empty() && uuid_error(wanted).is_some() {
        return Err(bad_request("BootstrapSecret is not a valid UUID"));
    }
    let file = api.access.settings.bootstrap_reset_file();
    let reset = match &file {
        Some(file) => load_bootstrap_reset_index(file.clone()).await,
        None => 0,
    };
    barrier(api, Consistency::Default).await?;
    let (closed_at, has_marker) = api.store.read(|state| (bootstrap_disabled_at_index(state), is_bootstrapped(state)));
    let made = match closed_at {
        Some(index) if index != reset => Err(index),
        Some(index) if has_marker => create_bootstrap_token(api, wanted, BOOTSTRAP_DESCRIPTION, index).await?,
        _ => create_bootstrap_token(api, wanted, BOOTSTRAP_DESCRIPTION, 0).await?,
    };
    match made {
        Ok(id) => {
            if let Some(file) = file.filter(|_| reset > 0) {
                // A failure to remove the file is harmless, because the reset index in the file is no longer valid.
                let _ = spawn_blocking(move || std::fs::remove_file(file)).await;
            }
            Ok(token::token_response_with_secret(api, request, &id))
        }
        Err(before) => {
            let why = format!("Permission denied: ACL bootstrap no longer allowed (reset index: {before})");
            Err(ApiError::new(StatusCode::FORBIDDEN, why))
        }
    }
}

/// Reads the reset index that an operator wrote after losing all tokens. Returns zero if there is no reset index.
async fn load_bootstrap_reset_index(file: PathBuf) -> Index {
    let read = spawn_blocking(move || read_reset_index_file(&file)).await;
    read.unwrap_or_default()
}

fn read_reset_index_file(file: &Path) -> Index {
    let text = std::fs::read(file).ok().and_then(|read| Some(agent_compat::text::decode(&read).ok()?.into_owned()));
    let Some(text) = text else { return 0 };
    text.trim().parse().unwrap_or_else(|_| {
        let file = file.display();
        tracing::warn!("ignoring {file}: the file must contain only the reset index shown in the bootstrap error");
        0
    })
}
