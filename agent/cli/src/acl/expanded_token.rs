//! `acl token read -expanded`: a token with the rules of its policies and roles.

use agent_http::message::json;
use serde_json::Value;

use super::show::{LabeledTextBuilder, Verbosity};
use super::token::TOKEN_KIND;
use crate::client::{Call, Client};
use crate::command::{Failure, Invocation, json_array_items, json_field_text};
use crate::ordered_json::OrderedJson;

pub(super) fn print(run: &mut Invocation, client: &Client, id: &str) -> Result<(), Failure> {
    let token = client.fetch_json(Call::get(format!("{}/{id}", TOKEN_KIND.one)).with("expanded", "true"));
    let token = token.map_err(|error| Failure::new(format!("Error reading token {id:?}: {error}")))?;
    match run.wants_json()? {
        true => run.print_escaped(&json::encode(&OrderedJson(&token, TOKEN_KIND.order), true)),
        false => {
            let verbosity = Verbosity { listed: false, meta: run.flags.bool("meta") };
            run.print_escaped((TOKEN_KIND.lines)(&token, verbosity).as_bytes());
            run.print_escaped(format_expanded_token(&token).as_bytes());
        }
    }
    Ok(())
}

fn format_expanded_token(token: &Value) -> String {
    let mut output = String::new();
    for role in json_array_items(&token["ExpandedRoles"]) {
        let mut lines = LabeledTextBuilder::new("   ", 14);
        lines.append_row("ID", &json_field_text(role, "ID"));
        lines.append_row("Description", &json_field_text(role, "Description"));
        lines.append_policies_roles_and_identities(role);
        output += &format!("\nRole Name: {}\n{}", json_field_text(role, "Name"), lines.text);
    }
    for policy in json_array_items(&token["ExpandedPolicies"]) {
        let mut lines = LabeledTextBuilder::new("   ", 14);
        lines.append_row("ID", &json_field_text(policy, "ID"));
        lines.append_row("Description", &json_field_text(policy, "Description"));
        let rules: String =
            json_field_text(policy, "Rules").trim().lines().map(|line| format!("      {line}\n")).collect();
        output += &format!("\nPolicy Name: {}\n{}   Rules:\n{rules}", json_field_text(policy, "Name"), lines.text);
    }
    let [agent, default, down] =
        ["ResolvedByAgent", "AgentACLDefaultPolicy", "AgentACLDownPolicy"].map(|field| json_field_text(token, field));
    output + &format!("\nResolved By Agent: {agent:?}\nDefault Policy: {default}\nDown Policy: {down}\n")
}
