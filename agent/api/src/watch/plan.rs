//! The types of watches, their fields, and the API query behind each. Error messages match Consul's.

use std::time::Duration;

use agent_compat::go::escape_path;
use agent_gossip::user_event::event_list_index;
use serde_json::Value;

use super::Fields;
use super::progress::backoff;
use crate::{BlockingQuery, Call, Client, Error, RawResponse, Response};

/// The type of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A key.
    Key(String),
    /// All keys with a prefix.
    KeyPrefix(String),
    /// The names of services.
    Services,
    /// All nodes.
    Nodes,
    /// The instances of a service.
    Service {
        /// The service name.
        name: String,
        /// The required tags.
        tags: Vec<String>,
        /// Whether to include only instances whose checks pass.
        passing: bool,
    },
    /// The checks of a service.
    ServiceChecks(String),
    /// The checks that have this status. The value `any` selects all checks.
    Checks(String),
    /// User events with this name; all events if it is empty.
    Event(String),
    /// A service of the local agent, by ID.
    AgentService(String),
    /// The root certificates of the mesh CA.
    ConnectRoots,
    /// The leaf certificate and private key of a service.
    ConnectLeaf(String),
    /// The sites of a hub.
    Sites {
        /// Restricts the watch to the sites that have this service; empty for all sites.
        service: String,
        /// Whether to include only failing sites. If `service` is set, this selects the sites where that service is
        /// failing.
        failing: bool,
    },
}

/// The query of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The type of the watch.
    pub kind: Kind,
    /// The datacenter; empty for the agent's own.
    pub datacenter: String,
    /// The ACL token; empty for the anonymous token.
    pub token: String,
    /// Whether stale reads are allowed.
    pub stale: bool,
    /// A filter expression; empty for none.
    pub filter: String,
}

impl Plan {
    /// Removes the plan's fields from `fields` and parses them.
    ///
    /// # Errors
    /// A field is missing, unknown or of the wrong type. Messages match Consul's.
    pub fn take(fields: &mut Fields) -> Result<Plan, String> {
        let datacenter = fields.take_string("datacenter")?;
        let token = fields.take_string("token")?;
        let kind = fields.take_string("type")?;
        let kind = match kind.as_str() {
            "" => return Err("Watch type must be specified".to_owned()),
            "key" => Kind::Key(take_required_field(fields, "key", "Must specify a single key to watch")?),
            "keyprefix" => {
                Kind::KeyPrefix(take_required_field(fields, "prefix", "Must specify a single prefix to watch")?)
            }
            "services" => Kind::Services,
            "nodes" => Kind::Nodes,
            "service" => Kind::Service {
                name: take_required_field(fields, "service", "Must specify a single service to watch")?,
                tags: fields
                    .take_string_list("tag")?
                    .unwrap_or_default()
                    .into_iter()
                    .filter(|tag| !tag.is_empty())
                    .collect(),
                passing: fields.take_bool("passingonly")?,
            },
            "checks" => match (fields.take_string("service")?, fields.take_string("state")?) {
                (service, state) if !service.is_empty() && !state.is_empty() => {
                    return Err("Cannot specify service and state".to_owned());
                }
                (service, _) if !service.is_empty() => Kind::ServiceChecks(service),
                (_, state) if state.is_empty() => Kind::Checks("any".to_owned()),
                (_, state) => Kind::Checks(state),
            },
            "event" => Kind::Event(fields.take_string("name")?),
            "agent_service" => {
                Kind::AgentService(take_required_field(fields, "service_id", "Must specify a service ID to watch")?)
            }
            "connect_roots" => Kind::ConnectRoots,
            "connect_leaf" => {
                Kind::ConnectLeaf(take_required_field(fields, "service", "Must specify a single service to watch")?)
            }
            "sites" => Kind::Sites { service: fields.take_string("service")?, failing: fields.take_bool("failing")? },
            other => return Err(format!("Unsupported watch type: {other}")),
        };
        let stale = fields.take_bool("stale")?;
        let filter = match kind {
            Kind::Services
            | Kind::Nodes
            | Kind::Service { .. }
            | Kind::ServiceChecks(_)
            | Kind::Checks(_)
            | Kind::Sites { .. } => fields.take_string("filter")?,
            // The other watch types do not support `filter`. The field stays in `fields`, so it is later rejected as
            // unknown.
            _ => String::new(),
        };
        Ok(Plan { kind, datacenter, token, stale, filter })
    }

    /// Whether the agent can send the results as a stream.
    pub fn supports_streaming(&self) -> bool {
        !matches!(self.kind, Kind::AgentService(_) | Kind::ConnectRoots | Kind::ConnectLeaf(_))
    }

    /// The API request.
    pub fn call(&self) -> Call {
        let mut query = Vec::new();
        let mut with = |name: &str, value: &str| query.push((name.to_owned(), value.to_owned()));
        let path = match &self.kind {
            Kind::Key(key) => format!("/v1/kv/{}", escape_path(key)),
            Kind::KeyPrefix(prefix) => {
                with("recurse", "");
                format!("/v1/kv/{}", escape_path(prefix))
            }
            Kind::Services => "/v1/catalog/services".to_owned(),
            Kind::Nodes => "/v1/catalog/nodes".to_owned(),
            Kind::Service { name, tags, passing } => {
                tags.iter().for_each(|tag| with("tag", tag));
                if *passing {
                    with("passing", "1");
                }
                format!("/v1/health/service/{}", escape_path(name))
            }
            Kind::ServiceChecks(service) => format!("/v1/health/checks/{}", escape_path(service)),
            Kind::Checks(state) => format!("/v1/health/state/{}", escape_path(state)),
            Kind::Event(name) => {
                if !name.is_empty() {
                    with("name", name);
                }
                "/v1/event/list".to_owned()
            }
            Kind::AgentService(id) => format!("/v1/agent/service/{}", escape_path(id)),
            Kind::ConnectRoots => "/v1/agent/connect/ca/roots".to_owned(),
            Kind::ConnectLeaf(service) => format!("/v1/agent/connect/ca/leaf/{}", escape_path(service)),
            Kind::Sites { service, failing } => {
                let failing = if *failing { "true" } else { "" };
                let parameters = [("service", service.as_str()), ("failing", failing)];
                parameters.iter().filter(|(_, value)| !value.is_empty()).for_each(|(name, value)| with(name, value));
                "/v1/sites".to_owned()
            }
        };
        if !self.filter.is_empty() {
            with("filter", &self.filter);
        }
        if !self.datacenter.is_empty() {
            with("dc", &self.datacenter);
        }
        if self.stale {
            with("stale", "");
        }
        Call { query, ..Call::get(path) }
    }

    /// The blocking query. `client` must already use the plan's token.
    pub fn query(&self, client: &Client) -> BlockingQuery<Value> {
        if let Kind::AgentService(_) = self.kind {
            let client = client.clone();
            let call = self.call();
            let fetch = move |hash, wait| Box::pin(fetch_local_service(client.clone(), call.clone(), hash, wait)) as _;
            return BlockingQuery::from_fn(fetch).backoff(backoff);
        }
        let plan = self.clone();
        client.request(self.call(), move |raw| plan.decode(&raw)).watch().backoff(backoff)
    }

    /// Decodes a response. The result stays untyped JSON, because handlers receive every field.
    fn decode(&self, raw: &RawResponse) -> Result<Value, Error> {
        match self.kind {
            Kind::Key(_) | Kind::KeyPrefix(_) => raw.optional().map(Option::unwrap_or_default),
            Kind::Sites { .. } => raw.json().map(remove_age_from_reports),
            _ => raw.json(),
        }
    }

    /// Converts a query result to the input that a handler receives. `seen` is the index of the previous result, or 0.
    pub fn handler_input(&self, seen: u64, answer: Value) -> Value {
        match (&self.kind, answer) {
            (Kind::Key(_), Value::Array(mut entries)) if entries.len() == 1 => {
                add_empty_session_field(entries.remove(0))
            }
            (Kind::KeyPrefix(_), Value::Array(entries)) => entries.into_iter().map(add_empty_session_field).collect(),
            (Kind::Event(_), Value::Array(events)) => events_after_index(seen, events),
            (_, value) => value,
        }
    }
}

/// Fetches a service of the local agent. That endpoint has a 64-bit content hash instead of an index, so the hash
/// serves as the index of the blocking query.
async fn fetch_local_service(
    client: Client,
    mut call: Call,
    hash: u64,
    wait: Duration,
) -> Result<Response<Value>, Error> {
    if hash != 0 {
        call = call.with("hash", format!("{hash:016x}")).with("wait", format!("{}ms", wait.as_millis()));
        call.wait = Some(wait);
    }
    let value: Value = client.send(call).await?.json()?;
    let hash = value["ContentHash"].as_str().and_then(|hash| u64::from_str_radix(hash, 16).ok());
    let index = hash.ok_or_else(|| Error::Decode("the agent's response has no valid ContentHash".to_owned()))?;
    Ok(Response { index, value })
}

fn take_required_field(fields: &mut Fields, name: &str, missing: &str) -> Result<String, String> {
    Some(fields.take_string(name)?).filter(|text| !text.is_empty()).ok_or_else(|| missing.to_owned())
}

/// Removes `AgeSeconds` from each site's report. The age differs in every response, so it would trigger the handler
/// without any real change.
fn remove_age_from_reports(mut sites: Value) -> Value {
    let reports = sites.as_array_mut().into_iter().flatten().filter_map(|site| site.get_mut("Report")?.as_object_mut());
    reports.for_each(|report| report.retain(|field, _| field != "AgeSeconds"));
    sites
}

/// Adds an empty `Session` field to a KV entry that has none. The API omits the field for an unlocked key, but handlers
/// must receive it.
fn add_empty_session_field(mut entry: Value) -> Value {
    if let Some(entry) = entry.as_object_mut() {
        entry.entry("Session").or_insert_with(|| Value::from(""));
    }
    entry
}

/// Returns the events that follow the event with index `seen`, so that each event is delivered once.
fn events_after_index(seen: u64, events: Vec<Value>) -> Value {
    let index = |event: &Value| {
        let id = event.get("ID").and_then(Value::as_str).and_then(|id| uuid::Uuid::parse_str(id).ok());
        id.map(|id| event_list_index(id.as_u128()))
    };
    let known = events.iter().rposition(|event| index(event) == Some(seen));
    events.into_iter().skip(known.map_or(0, |known| known + 1)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::Watch;
    use super::*;

    fn parse_plan(written: Value) -> Result<Plan, String> {
        let mut fields = Fields::of(&written)?;
        let plan = Plan::take(&mut fields)?;
        fields.reject_unknown().map(|()| plan)
    }

    fn decode_handler_input(plan: &Plan, seen: u64, status: u16, body: &[u8]) -> Result<Value, String> {
        let raw = RawResponse { status, body: body.to_vec().into(), ..RawResponse::default() };
        Ok(plan.handler_input(seen, plan.decode(&raw)?))
    }

    #[test]
    fn every_watch_type_builds_its_request() {
        let cases = [
            (json!({"type": "key", "key": "a/b"}), "/v1/kv/a/b?index=7"),
            (json!({"type": "keyprefix", "prefix": "a/"}), "/v1/kv/a/?index=7&recurse="),
            (json!({"type": "services", "stale": true}), "/v1/catalog/services?index=7&stale="),
            (json!({"type": "nodes", "datacenter": "dc2"}), "/v1/catalog/nodes?dc=dc2&index=7"),
            (
                json!({"type": "service", "service": "web", "tag": ["a", "b"], "passingonly": "true"}),
                "/v1/health/service/web?index=7&passing=1&tag=a&tag=b",
            ),
            (json!({"type": "service", "service": "web", "tag": "a"}), "/v1/health/service/web?index=7&tag=a"),
            (json!({"type": "nodes", "filter": "a"}), "/v1/catalog/nodes?filter=a&index=7"),
            (json!({"type": "connect_leaf", "service": "web"}), "/v1/agent/connect/ca/leaf/web?index=7"),
            (json!({"type": "checks"}), "/v1/health/state/any?index=7"),
            (json!({"type": "checks", "state": "critical"}), "/v1/health/state/critical?index=7"),
            (json!({"type": "checks", "service": "web"}), "/v1/health/checks/web?index=7"),
            (json!({"type": "event", "name": "deploy"}), "/v1/event/list?index=7&name=deploy"),
            (json!({"type": "sites", "service": "web", "failing": true}), "/v1/sites?failing=true&index=7&service=web"),
        ];
        for (written, expected) in cases {
            assert_eq!(parse_plan(written).expect(expected).call().with("index", "7").target(), expected);
        }
    }

    #[test]
    fn errors_match_consuls_messages() {
        let cases = [
            (json!({}), "Watch type must be specified"),
            (json!({"type": "foo"}), "Unsupported watch type: foo"),
            (json!({"type": "key"}), "Must specify a single key to watch"),
            (json!({"type": "keyprefix"}), "Must specify a single prefix to watch"),
            (json!({"type": "service"}), "Must specify a single service to watch"),
            (json!({"type": "checks", "service": "a", "state": "b"}), "Cannot specify service and state"),
            (json!({"type": "nodes", "key": "a"}), "Invalid parameters: [key]"),
            (json!({"type": "key", "key": "a", "filter": "a"}), "Invalid parameters: [filter]"),
            (json!({"type": "key", "key": 1}), "Expecting key to be a string"),
        ];
        for (written, expected) in cases {
            assert_eq!(parse_plan(written).expect_err(expected), expected);
        }
    }

    #[test]
    fn exactly_one_handler_is_required() {
        let cases = [
            (json!({"type": "nodes"}), "Must define a watch handler"),
            (json!({"type": "nodes", "handler": "a", "args": ["b"]}), "Only one watch handler allowed"),
            (json!({"type": "nodes", "handler_type": "x"}), "Handler type 'x' not recognized"),
            (
                json!({"type": "nodes", "handler_type": "http"}),
                "Handler type 'http' requires 'http_handler_config' to be set",
            ),
            (
                json!({"type": "nodes", "handler_type": "http", "http_handler_config": {}}),
                "Failed to parse 'http_handler_config': Requires 'path' to be set",
            ),
        ];
        for (written, expected) in cases {
            assert_eq!(Watch::parse(&written).expect_err(expected), expected);
        }
    }

    #[test]
    fn key_and_event_responses_are_converted_to_handler_input() {
        let key = parse_plan(json!({"type": "key", "key": "a"})).expect("a plan");
        assert_eq!(decode_handler_input(&key, 0, 404, b""), Ok(Value::Null));
        assert_eq!(decode_handler_input(&key, 0, 200, br#"[{"Key":"a"}]"#), Ok(json!({"Key": "a", "Session": ""})));
        assert_eq!(decode_handler_input(&key, 0, 500, b"no\n"), Err("Unexpected response code: 500 (no)".to_owned()));
        let event = parse_plan(json!({"type": "event"})).expect("a plan");
        let ids = ["20df50c3-4fcd-471d-5fe5-55ea84af4abb", "1150fba9-d503-86d3-2bf5-87ef60d5263a"];
        let body = json!([{"ID": ids[0]}, {"ID": ids[1]}]).to_string();
        assert_eq!(
            decode_handler_input(&event, 9_167_645_668_530_064_806, 200, body.as_bytes()),
            Ok(json!([{"ID": ids[1]}]))
        );
    }
}
