//! `translate_wan_addrs`: substitutes WAN addresses in the responses of remote datacenters.

use agent_cluster::load_shedding::ResponseBudget;
use agent_core::state::catalog::WAN_TAGS;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response, json};
use hyper::StatusCode;
use serde::de::{Deserializer, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The endpoints whose responses contain addresses.
const ENDPOINTS_WITH_ADDRESSES: [&str; 7] = [
    "/v1/catalog/nodes",
    "/v1/catalog/node/",
    "/v1/catalog/node-services/",
    "/v1/catalog/service/",
    "/v1/catalog/connect/",
    "/v1/health/service/",
    "/v1/health/connect/",
];

/// The maximum size of a response in which WAN addresses are substituted, in bytes.
const TRANSLATED_RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Substitutes WAN addresses in a remote datacenter's response, if the endpoint returns addresses.
///
/// # Errors
/// The response body is too large or is not valid JSON.
pub(super) async fn translate_response(
    request: &Request,
    pretty: bool,
    response: Response,
    budget: &ResponseBudget,
) -> Result<Response, ApiError> {
    if response.status != StatusCode::OK
        || !ENDPOINTS_WITH_ADDRESSES.iter().any(|endpoint| request.path.starts_with(endpoint))
    {
        return Ok(response);
    }
    let whole = budget.collect(response.body, TRANSLATED_RESPONSE_BYTES_MAX).await?;
    let translator = Translator { pretty: pretty || request.has_parameter("pretty") };
    let body = match whole.starts_with(b"[") {
        true => serde_json::Deserializer::from_slice(&whole).deserialize_seq(translator),
        false => serde_json::from_slice(&whole).map(|mut value| {
            substitute_wan_addresses(&mut value);
            json::encode(&value, translator.pretty)
        }),
    };
    let body = body
        .map_err(|error| ApiError::internal(format!("the remote datacenter's response is not valid JSON: {error}")))?;
    Ok(Response { body: Content::Whole(body.into()), ..response })
}

/// Translates a list one record at a time, because a decoded record takes ten times the memory of its JSON.
struct Translator {
    pretty: bool,
}

impl<'de> Visitor<'de> for Translator {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut records: A) -> Result<Vec<u8>, A::Error> {
        let mut array = json::ArrayEncoder::new(self.pretty);
        while let Some(mut record) = records.next_element()? {
            substitute_wan_addresses(&mut record);
            array.push(&record);
        }
        Ok(array.finish())
    }
}

/// Translates the addresses of a node, an instance, or a list of records that contain them.
pub(super) fn substitute_wan_addresses(value: &mut Value) {
    match value {
        Value::Array(records) => records.iter_mut().for_each(substitute_wan_addresses),
        Value::Object(record) => {
            replace_with_wan_address(record, "Address", "Port", "TaggedAddresses");
            replace_with_wan_address(record, "ServiceAddress", "ServicePort", "ServiceTaggedAddresses");
            ["Node", "Service"]
                .into_iter()
                .for_each(|part| record.get_mut(part).into_iter().for_each(substitute_wan_addresses));
            match record.get_mut("Services") {
                Some(Value::Object(by_id)) => by_id.values_mut().for_each(substitute_wan_addresses),
                services => services.into_iter().for_each(substitute_wan_addresses),
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn replace_with_wan_address(record: &mut Map<String, Value>, address: &str, port: &str, tagged: &str) {
    let found = WAN_TAGS.iter().find_map(|tag| record.get(tagged)?.get(*tag)).cloned();
    match found {
        // A node's tagged address is a plain string, so replace only the address. A service's is an object that also
        // has a port.
        Some(text @ Value::String(_)) => _ = record.insert(address.to_owned(), text),
        Some(Value::Object(mut wan)) => {
            record.extend(wan.remove("Address").map(|text| (address.to_owned(), text)));
            record.extend(wan.remove("Port").filter(|port| *port != 0).map(|number| (port.to_owned(), number)));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::Method;
    use hyper::header::HeaderMap;
    use serde_json::json;

    use super::*;

    async fn translated_json(path: &str, answer: &Value) -> Value {
        let uri = path.parse().expect("a path");
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request");
        let translated =
            translate_response(&request, false, Response::json(&request, false, answer), &Default::default()).await;
        serde_json::from_slice(translated.expect("it is whole").body_bytes()).expect("JSON")
    }

    #[tokio::test]
    async fn node_and_service_addresses_are_replaced_by_their_wan_addresses() {
        let node = |address: &str| json!({"Node": "n1", "Address": address, "TaggedAddresses": {"lan": "10.0.0.1", "wan": "198.51.100.1"}});
        let service = |address: &str, port: u16| json!({"ID": "web", "Address": address, "Port": port, "TaggedAddresses": {"wan": {"Address": "198.51.100.2", "Port": 8080}}});
        let near = (node("10.0.0.1"), service("", 80));
        let far = (node("198.51.100.1"), service("198.51.100.2", 8080));
        assert_eq!(translated_json("/v1/catalog/nodes?dc=b", &json!([near.0])).await, json!([far.0]));
        let health = |(node, service): &(Value, Value)| json!([{"Node": node, "Service": service, "Checks": []}]);
        assert_eq!(translated_json("/v1/health/service/web?dc=b", &health(&near)).await, health(&far));
        let whole = |(node, service): &(Value, Value)| json!({"Node": node, "Services": {"web": service}});
        assert_eq!(translated_json("/v1/catalog/node/n1?dc=b", &whole(&near)).await, whole(&far));
        let record = |address: &str, port: u16| json!([{"Address": "10.0.0.1", "ServiceAddress": address, "ServicePort": port, "ServiceTaggedAddresses": {"wan": {"Address": "198.51.100.2", "Port": 0}}}]);
        assert_eq!(translated_json("/v1/catalog/service/web?dc=b", &record("", 80)).await, record("198.51.100.2", 80));
    }

    #[tokio::test]
    async fn wan_addresses_are_not_substituted_in_kv_values() {
        let value = json!([{"Address": "a", "TaggedAddresses": {"wan": "b"}}]);
        assert_eq!(translated_json("/v1/kv/x?raw&dc=b", &value).await, value);
    }
}
