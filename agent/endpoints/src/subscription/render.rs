//! Turns the contents of a view into the response that a server would send. Uses the same queries and encoder as a
//! server.

use std::sync::Arc;

use agent_cluster::views::{ViewContents, ViewData, ViewSource};
use agent_core::filter::RecordKind;
use agent_http::message::response::names;
use agent_http::message::{Request, Response};
use agent_query_rules::listing::CatalogListing;
use agent_query_rules::subscription::Subject;
use agent_query_rules::subscription::view::View;
use hyper::header::HeaderValue;

use super::ForwardTarget;
use crate::catalog::list::{self, CatalogList};
use crate::catalog::listing::parse_unsorted_listing;
use crate::question_of;
use crate::read::{Consistency, ReadOptions};

/// Parses the selection criteria of a health query. Returns `None` if they are invalid. The request is then forwarded
/// to a server, which reports the error.
pub(super) fn parse_health_listing<'a>(
    via: ForwardTarget<'_>,
    request: &'a Request,
    options: &ReadOptions,
) -> Option<CatalogListing<'a>> {
    let listing = parse_unsorted_listing(via.api(), request, options, RecordKind::Health).ok()?;
    Some(CatalogListing { datacenter: via.datacenter().to_owned(), ..listing })
}

pub(super) async fn render_response(
    via: ForwardTarget<'_>,
    source: &ViewSource,
    request: &Request,
    options: &ReadOptions,
    contents: &ViewContents,
) -> Option<Response> {
    let mut response = match (source, &contents.data) {
        (ViewSource::Instances(subject), ViewData::Instances(view)) => {
            render_instances(via, subject, request, options, view).await?
        }
        (_, ViewData::Response(cached)) => cached.original_response(),
        (ViewSource::Response(_), ViewData::Instances(_)) => return None,
    };
    if options.consistency == Consistency::Stale && response.headers.contains_key(&names::CONSISTENCY) {
        response.set_static_header(&names::CONSISTENCY, HeaderValue::from_static("stale"));
    }
    if let Some(expires_ms) = contents.expires_ms {
        response.set_static_header(&names::TOKEN_EXPIRES, expires_ms.into());
    }
    Some(response)
}

async fn render_instances(
    via: ForwardTarget<'_>,
    subject: &Subject,
    request: &Request,
    options: &ReadOptions,
    view: &View,
) -> Option<Response> {
    let subject = match subject {
        Subject::Service(name) => list::ListKind::Health(name.clone()),
        Subject::Connect(name) => list::ListKind::MeshHealth(name.clone()),
    };
    let query = CatalogList { subject, listing: parse_health_listing(via, request, options)? };
    let cursor = &view.cursor;
    // The same index can stand for different results on different servers, or with different permissions. The cache key
    // therefore includes the permissions and the server that sent the view's data.
    let permissions = cursor.permissions.map(|permissions| permissions.hex()).unwrap_or_default();
    let key = format!("{} {permissions} {} {}", cursor.publisher, cursor.is_filtered, question_of(request));
    let lists = &via.api().subscriptions.lists;
    let pretty = view.pretty || request.has_parameter("pretty");
    let state = || Arc::clone(&view.state);
    let body =
        lists.get_or_encode_by_key(Some(key), &request.authorizer, &query, pretty, view.index, &state).await.ok()?;
    let mut response = Response::from_encoded_json(body.value);
    response.set_static_header(&names::INDEX, body.index.into());
    response.set_static_header(&names::KNOWN_LEADER, HeaderValue::from_static("true"));
    response.set_static_header(&names::LAST_CONTACT, HeaderValue::from_static("0"));
    response.set_static_header(&names::CONSISTENCY, HeaderValue::from_static("leader"));
    if cursor.is_filtered {
        response.set_static_header(&names::RESULTS_FILTERED_BY_ACLS, HeaderValue::from_static("true"));
    }
    Some(response)
}
