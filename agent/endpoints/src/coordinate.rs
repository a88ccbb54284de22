//! `/v1/coordinate`: network coordinates.
//!
//! An agent serves the coordinates that it measured or received by gossip. Unlike Consul, it does not write them to
//! Raft, so an idle datacenter stays idle. The index is derived from the time, so it keeps increasing after a restart.
//! Only the coordinates that clients set for external nodes are replicated.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_api::definition::{Fields, Source};
use agent_core::state::tables::fold_case;
use agent_gossip::Gossip;
use agent_gossip::coordinate::{Coordinate, DIMENSIONS};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_json_body;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::ServerApi;
use super::read::{Consistency, INDEX_RESET_DELAY, ReadOptions, barrier};
use super::routes::{Route, ServingLocation, route};
use super::view::CoordinateView;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/coordinate/datacenters" => list_datacenter_coordinates)
        .with_serving_location(ServingLocation::Here)
        .allow_without_token(),
    route!(GET "/v1/coordinate/nodes" => list_node_coordinates),
    route!(GET "/v1/coordinate/node/" => show_node_coordinate),
    route!(PUT "/v1/coordinate/update" => update),
];

/// How often the coordinate index increases, which wakes the blocking queries. The schedule is fixed, because
/// coordinates change with every probe. Consul's servers write coordinates at the same interval.
const UPDATE_INTERVAL_MS: u64 = 5_000;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeCoordinateView<'a> {
    node: &'a str,
    segment: &'static str,
    coord: CoordinateView,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterView<'a> {
    datacenter: &'a str,
    #[serde(rename = "AreaID")]
    area_id: &'static str,
    coordinates: Vec<NodeCoordinateView<'a>>,
}

/// The coordinates of members and external nodes, by node name.
pub(super) async fn node_coordinates(api: &ServerApi) -> Result<BTreeMap<String, Coordinate>, ApiError> {
    let mut coordinates = api.gossip.inspect(member_coordinates).await?;
    for (node, stored) in api.store.read(|state| state.stored_coordinates(api.env.clock.wall_ms())) {
        coordinates.entry(node).or_insert(stored);
    }
    Ok(coordinates)
}

/// Returns the known coordinates of all members, by name.
fn member_coordinates(pool: &Gossip) -> BTreeMap<String, Coordinate> {
    let me = pool.me();
    let place = |name: &str| match *name == *me.profile.name {
        true => Some(pool.coordinate().clone()),
        false => pool.coordinate_of(name).cloned(),
    };
    pool.members().filter_map(|member| Some((member.profile.name.to_string(), place(&member.profile.name)?))).collect()
}

fn to_coordinate_views<'a>(
    places: impl IntoIterator<Item = (&'a String, &'a Coordinate)>,
) -> Vec<NodeCoordinateView<'a>> {
    let view = |(node, place): (&'a String, &Coordinate)| NodeCoordinateView {
        node,
        segment: "",
        coord: CoordinateView::new(place),
    };
    places.into_iter().map(view).collect()
}

async fn list_node_coordinates(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    answer_coordinate_query(api, request, |_| true).await
}

async fn show_node_coordinate(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let wanted = request.path_after_route();
    request.require(Access::Read, Resource::Node(wanted))?;
    answer_coordinate_query(api, request, |name| name.eq_ignore_ascii_case(wanted)).await
}

async fn answer_coordinate_query(
    api: &ServerApi,
    request: &Request,
    wanted: impl Fn(&str) -> bool,
) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let index = || 1 + api.env.monotonic_unix_ms() / UPDATE_INTERVAL_MS;
    tokio::time::sleep(time_until_index_exceeds(options.index, api.env.monotonic_unix_ms()).min(options.wait)).await;
    barrier(api, options.consistency).await?;
    let in_segment = matches!(request.parameter("segment"), None | Some(""));
    let mut found = node_coordinates(api).await?;
    found.retain(|name, _| in_segment && wanted(name) && request.authorizer.allows(Access::Read, Resource::Node(name)));
    let is_one = !request.path_after_route().is_empty() || request.path.ends_with("/node/");
    let mut response = match found.is_empty() && is_one {
        true => Response::empty(StatusCode::NOT_FOUND),
        false => Response::json(request, api.limits.pretty, &to_coordinate_views(&found)),
    };
    response.set_static_header(&names::INDEX, index().into());
    response.set_static_header(
        &names::KNOWN_LEADER,
        if api.consensus.has_leader() { TRUE_HEADER_VALUE } else { FALSE_HEADER_VALUE },
    );
    response.set_static_header(&names::LAST_CONTACT, 0.into());
    Ok(response)
}

/// Returns how long a blocking query waits for the coordinate index to exceed `known`, the client's `?index`. The index
/// is derived from the time, and grows by 1 every `UPDATE_INTERVAL_MS`.
fn time_until_index_exceeds(known: u64, now_ms: u64) -> Duration {
    match known.saturating_mul(UPDATE_INTERVAL_MS).saturating_sub(now_ms) {
        // `ms` is the time until the index exceeds `known`, normally at most one interval. Allow two, because `known`
        // may come from a server whose clock is slightly ahead. A longer time means that a clock was set back. In that
        // case, answer after a short delay instead of waiting.
        ms if ms <= 2 * UPDATE_INTERVAL_MS => Duration::from_millis(ms),
        _ => INDEX_RESET_DELAY,
    }
}

const TRUE_HEADER_VALUE: hyper::header::HeaderValue = hyper::header::HeaderValue::from_static("true");
const FALSE_HEADER_VALUE: hyper::header::HeaderValue = hyper::header::HeaderValue::from_static("false");

/// Lists the servers of each datacenter. A remote server's coordinate is derived from its round-trip time.
async fn list_datacenter_coordinates(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let is_server = |name: &str, pool: &Gossip| {
        pool.member(name).is_some_and(|member| member.profile.tags.get("role") == Some("consul"))
    };
    let found = api
        .gossip
        .inspect(move |pool| {
            let mut found = member_coordinates(pool);
            found.retain(|name, _| is_server(name, pool));
            found
        })
        .await?;
    let mut all = vec![DatacenterView {
        datacenter: &api.identity.datacenter,
        area_id: "wan",
        coordinates: to_coordinate_views(&found),
    }];
    let far = remote_coordinates(api);
    all.extend(far.iter().map(|(datacenter, places)| DatacenterView {
        datacenter,
        area_id: "wan",
        coordinates: to_coordinate_views(places),
    }));
    Ok(Response::json(request, api.limits.pretty, &all))
}

/// Returns the coordinates of reachable remote servers, by datacenter and node.
fn remote_coordinates(api: &ServerApi) -> BTreeMap<String, BTreeMap<String, Coordinate>> {
    let mut places: BTreeMap<String, BTreeMap<String, Coordinate>> = BTreeMap::new();
    for (server, rtt) in api.wan.remote_server_rtts() {
        let node = server.name.strip_suffix(&*server.datacenter).and_then(|name| name.strip_suffix('.'));
        let place = Coordinate { error: 0.0, height: rtt.as_secs_f64(), ..Coordinate::default() };
        let node = node.unwrap_or(&server.name).to_owned();
        places.entry(server.datacenter.to_string()).or_default().insert(node, place);
    }
    places
}

/// Stores the coordinate of an external node. As in Consul, an update for an unregistered node has no effect.
async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = parse_json_body(&request.body)?;
    let fields = Fields::open(&body, &["Node", "Segment", "Coord"], Source::Http, "structs.CoordinateUpdateRequest")?;
    let name = fields.string("Node")?;
    request.require(Access::Write, Resource::Node(&name))?;
    if !fields.string("Segment")?.is_empty() {
        return Err(ApiError::bad_request("network segments are not supported: remove the Segment field"));
    }
    let coordinate = decode_coordinate(fields.get("Coord").unwrap_or(&Value::Null))?;
    barrier(api, Consistency::Default).await?;
    if let Some(node) = api.store.read(|state| state.nodes.get(&fold_case(&name)).cloned()) {
        let name = node.name.clone();
        // Store the coordinate only if the node is not a gossip member. A member measures its own coordinate, which
        // would replace this one.
        if !api.gossip.inspect(move |pool| pool.member(&name).is_some()).await? {
            api.server().update_documents(vec![node.put_coordinate_op(coordinate, api.env.clock.wall_ms())]).await?;
        }
    }
    Ok(Response::empty(StatusCode::OK))
}

fn decode_coordinate(value: &Value) -> Result<Coordinate, ApiError> {
    let fields = Fields::open(value, &["Vec", "Error", "Adjustment", "Height"], Source::Http, "coordinate.Coordinate")?;
    let number = |name: &str, value: &Value| value.as_f64().ok_or_else(|| fields.mismatch(value, name, "float64"));
    let field = |name: &str| fields.get(name).map_or(Ok(0.0), |value| number(name, value));
    let vector = fields.list("Vec", "[]float64")?.iter().map(|value| number("Vec", value));
    let vector = vector.collect::<Result<Vec<f64>, _>>()?.try_into().map_err(|_| {
        ApiError::bad_request(format!("incompatible coordinate: Coord.Vec must have {DIMENSIONS} numbers"))
    })?;
    Ok(Coordinate { vector, error: field("Error")?, adjustment: field("Adjustment")?, height: field("Height")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocking_coordinate_query_waits_at_most_two_update_intervals() {
        let seconds =
            [0, 1, 2, 3, 4, 5, 1_000, u64::MAX].map(|known| time_until_index_exceeds(known, 11_000).as_secs());
        assert_eq!(seconds, [0, 0, 0, 4, 9, 1, 1, 1]);
    }
}
