//! `?import-id=`: lets `import-consul` create a record with the ID that it had in Consul.

use agent_compat::go::uuid_error;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request};

/// Returns the ID in `?import-id=`, if any. Choosing an ID needs `acl:write`. Otherwise a caller could reuse the ID of
/// a deleted record, and existing references to that ID would point to the caller's record.
pub(super) fn requested_import_id(request: &Request) -> Result<Option<String>, ApiError> {
    let Some(id) = request.parameter("import-id") else { return Ok(None) };
    request.require(Access::Write, Resource::Acl)?;
    match uuid_error(id) {
        None => Ok(Some(id.to_ascii_lowercase())),
        Some(_) => Err(ApiError::bad_request("the query parameter import-id is not a valid UUID")),
    }
}

/// Returns the ID for a new record: the value of `?import-id=`, or else `generated`.
pub(super) fn imported_or_generated_id(
    request: &Request,
    generated: String,
    exists: impl Fn(&str) -> bool,
) -> Result<String, ApiError> {
    match requested_import_id(request)? {
        Some(id) if exists(&id) => {
            Err(ApiError::bad_request(format!("import-id {id} is already in use as the ID of another record")))
        }
        requested => Ok(requested.unwrap_or(generated)),
    }
}
