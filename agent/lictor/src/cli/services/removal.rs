//! Deregisters a service, and explains why nothing was removed.
//!
//! The API reports success for an unknown ID. That is right if the service is gone, but not if the user gave its name
//! instead of its ID. An instance on another node gets only a warning: the user may have asked the wrong agent, or may
//! be deploying one more replica.

use agent_cli::client::{Call, Client};
use agent_cli::command::json_field_text;
use agent_compat::go::{escape_path, quote};
use serde_json::Value;

/// The maximum number of instances that an error lists.
const LISTED_INSTANCES_MAX: usize = 5;

/// The result of a deregistration that the agent has accepted.
pub(super) enum Removal {
    /// The service has been removed, now or earlier.
    Gone,
    /// The agent has no such ID, but may have the service. The message says how to remove it.
    Missed(String),
    /// The agent has no such service. The message says which other nodes have it.
    Elsewhere(String),
    /// The agent has no such ID, and the catalog could not be searched for this reason.
    Unverified(String),
}

/// Deregisters the service with this ID.
pub(super) fn deregister(client: &Client, id: &str) -> Result<Removal, String> {
    let before = client.fetch_json(Call::get("/v1/agent/services"));
    let call = Call::new("PUT", format!("/v1/agent/service/deregister/{}", escape_path(id)));
    let response = client.send_expecting_200(call)?;
    if response.headers.contains_key("x-lictor-was-registered") || before.as_ref().is_ok_and(|all| all[id].is_object())
    {
        client.observations().take_filtered();
        return Ok(Removal::Gone);
    }
    Ok(before.and_then(|local| locate(client, id, &local)).unwrap_or_else(Removal::Unverified))
}

/// Looks for services with this name or ID, first among the agent's `local` ones.
fn locate(client: &Client, wanted: &str, local: &Value) -> Result<Removal, String> {
    let named = fields(local).filter(|(_, service)| service["Service"] == wanted);
    let flags: Vec<_> = named.map(|(id, _)| format!("-id={}", quote(id))).collect();
    if !flags.is_empty() {
        return Ok(Removal::Missed(format!("that is its name, not its ID. Use {}.", format_list(flags, " or "))));
    }
    // The catalog may still list a service that this agent has just removed.
    let own_node = client.block_on(client.api().agent().info()).map(|own| own.node_name).unwrap_or_default();
    // A filter's string ends even at an escaped quote.
    let literal = wanted.replace('\\', r"\x5c").replace('"', r"\x22");
    let filter = format!(r#"ServiceID == "{literal}" or ServiceName == "{literal}""#);
    let search = |path: String| client.fetch_json(Call::get(path).with("filter", filter.as_str()).with("stale", ""));
    let mut places = Vec::new();
    for (name, _) in fields(&search("/v1/catalog/services".to_owned())?) {
        for instance in search(format!("/v1/catalog/service/{}", escape_path(name)))?.as_array().into_iter().flatten() {
            let [id, node, address] = ["ServiceID", "Node", "Address"].map(|field| json_field_text(instance, field));
            if node != own_node {
                places.push(format!("as {} on node {node} ({address})", quote(&id)));
            }
        }
    }
    if places.is_empty() {
        let hidden = "this agent has no such ID, and ACLs hide other services";
        let is_blind = !client.observations().has_token() && fields(local).next().is_none();
        return Ok(match client.observations().take_filtered() {
            false => Removal::Gone,
            true if is_blind => Removal::Missed(format!("{hidden}. Set CONSUL_HTTP_TOKEN.")),
            true => Removal::Unverified(format!("nothing was removed: {hidden}")),
        });
    }
    Ok(Removal::Elsewhere(format!(
        "it is not registered with this agent, but {}. To remove such an instance, run the command there. For a node \
         without an agent, use /v1/catalog/deregister.",
        format_list(places, " and ")
    )))
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn format_list(mut items: Vec<String>, separator: &str) -> String {
    if items.len() > LISTED_INSTANCES_MAX {
        let omitted = items.split_off(LISTED_INSTANCES_MAX).len();
        items.push(format!("{omitted} more"));
    }
    items.join(separator)
}
