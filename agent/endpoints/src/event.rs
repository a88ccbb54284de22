//! `/v1/event`: user events, delivered once to every member.

use std::sync::Arc;

use agent_cluster::gossip::ReceivedEvents;
use agent_compat::go::{self, error_list};
use agent_gossip::config::EVENT_SIZE_LIMIT_BYTES_DEFAULT;
use agent_gossip::user_event::event_list_index;
use agent_gossip::{UserEvent, UserEventContent};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::read::parse_wait;
use super::routes::{Route, route};
use super::{AgentApi, Api};

pub(super) const ROUTES: &[Route] =
    &[route!(member PUT "/v1/event/fire/" => fire), route!(here GET "/v1/event/list" => list)];

/// The event version that Consul's clients expect.
const EVENT_VERSION: u8 = 1;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventView<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    payload: Option<String>,
    node_filter: &'a str,
    service_filter: &'a str,
    tag_filter: &'a str,
    version: u8,
    #[serde(rename = "LTime")]
    time: u64,
}

impl<'a> EventView<'a> {
    fn new(fired: &'a UserEventContent, time: u64) -> Self {
        let UserEventContent { id, name, payload, node_filter, service_filter, tag_filter } = fired;
        EventView {
            id: uuid::Uuid::from_u128(*id).to_string(),
            name,
            payload: (!payload.is_empty()).then(|| STANDARD.encode(payload)),
            node_filter,
            service_filter,
            tag_filter,
            version: EVENT_VERSION,
            time,
        }
    }
}

/// Fires an event from this agent. Any gossip member, whether client or server, can fire events.
async fn fire(api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing name"));
    }
    request.require(Access::Write, Resource::Event(name))?;
    let filter = |name: &str| request.parameter(name).unwrap_or_default().to_owned();
    let id = (u128::from(api.env.random.u64()) << 64) | u128::from(api.env.random.u64());
    let fired = UserEventContent {
        // A version 4 (random) UUID.
        id: uuid::Builder::from_random_bytes(id.to_be_bytes()).into_uuid().as_u128(),
        name: name.to_owned(),
        payload: request.body.to_vec(),
        node_filter: filter("node"),
        service_filter: filter("service"),
        tag_filter: filter("tag"),
    };
    validate_event_filters(&fired)?;
    let fired = fired.check_size_limit(EVENT_SIZE_LIMIT_BYTES_DEFAULT).map_err(|error| {
        ApiError::internal(error_list(&[format!("error broadcasting event to segment \"\": {error}")]))
    })?;
    api.gossip.fire_user_event(fired.clone()).await?;
    Ok(Response::json(request, api.limits.pretty, &EventView::new(&fired, 0)))
}

fn validate_event_filters(fired: &UserEventContent) -> Result<(), ApiError> {
    if !fired.tag_filter.is_empty() && fired.service_filter.is_empty() {
        return Err(ApiError::internal("Cannot provide tag filter without service filter"));
    }
    let filters = [("node", &fired.node_filter), ("service", &fired.service_filter), ("tag", &fired.tag_filter)];
    for (what, filter) in filters {
        go::regex(filter).map_err(|reason| {
            ApiError::internal(format!("Invalid {what} filter: error parsing regexp: {reason}: `{filter}`"))
        })?;
    }
    Ok(())
}

/// Lists the events that this agent received. The request is never forwarded, whatever datacenter it names.
async fn list(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let is_given = |name: &&str| request.parameter(name).is_some_and(|value| !value.is_empty());
    if let Some(name) = ["node", "service"].into_iter().find(is_given) {
        let why = format!("Bad request: the ?{name}= parameter applies only when firing an event: select by ?name=");
        return Err(ApiError::bad_request(why));
    }
    let (known, wait) = parse_wait(api, request)?;
    let name = request.parameter("name").unwrap_or_default();
    let visible = |heard: &ReceivedEvents| -> Vec<Arc<UserEvent>> {
        let mut events = heard.events_named(name);
        events.retain(|event| request.authorizer.allows(Access::Read, Resource::Event(&event.fired.name)));
        events
    };
    let index = |events: &[Arc<UserEvent>]| events.last().map_or(1, |last| event_list_index(last.fired.id));
    let mut heard = api.gossip.received_events();
    let mut events = visible(&heard);
    let deadline = tokio::time::Instant::now() + wait;
    // The index is derived from the last event's ID, so it is not monotonic. Any value other than `known` counts as a
    // change.
    while known > 0 && index(&events) == known {
        tokio::select! {
            biased;
            more = api.gossip.wait_for_new_events(heard.version) => heard = more,
            () = tokio::time::sleep_until(deadline) => break,
        }
        events = visible(&heard);
    }
    let views: Vec<EventView<'_>> = events.iter().map(|event| EventView::new(&event.fired, event.time.0)).collect();
    let mut response = Response::json(request, api.limits.pretty, &views);
    response.set_static_header(&names::INDEX, index(&events).into());
    Ok(response)
}
