//! The prepared queries of a bundle.

use agent_core::state::State;
use agent_core::state::bundle::BundleOp;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_query_rules::prepared::{Query, QueryError};

use super::plan::id_from_name;

/// Why a bundle cannot have a prepared query.
#[derive(Debug, thiserror::Error)]
pub enum InvalidQuery {
    /// The query sets a field that is valid in only one datacenter.
    #[error("a query in a fleet directory cannot set id, name, session or token: remove the field")]
    LocalField,
    /// No datacenter would accept the query.
    #[error(transparent)]
    Invalid(#[from] QueryError),
}

/// Validates the content of the item `name`.
///
/// # Errors
/// The query is invalid.
pub fn check_query(name: &str, content: &Query) -> Result<(), InvalidQuery> {
    if [&content.id, &content.name, &content.session, &content.token].iter().any(|field| !field.is_empty()) {
        return Err(InvalidQuery::LocalField);
    }
    Ok(Query { name: name.to_owned(), ..content.clone() }.check()?)
}

/// Returns the ID of a query from a hub, which is the same in every datacenter.
pub(super) fn query_id(name: &str) -> String {
    id_from_name("query", name)
}

/// Whether one of the datacenter's own queries has this name.
pub(super) fn is_query_name_taken(state: &State, name: &str) -> bool {
    state.document_by_name(Collection::Query, name).value.is_some_and(|found| found.id != query_id(name))
}

/// Returns the operation that stores the item `name`, unless it is stored.
pub(super) fn put_query_op(state: &State, name: &str, content: Query) -> Option<BundleOp> {
    let document = Box::new(Query { id: query_id(name), name: name.to_owned(), ..content }.to_document());
    let is_stored = state.document(Collection::Query, &document.id).value.is_some_and(|it| it.text == document.text);
    (!is_stored).then_some(BundleOp::Document(DocumentOp::Put { document, cas: None }))
}
