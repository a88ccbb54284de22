//! `members`: lists the members of the gossip pool.

use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_compat::sort::CompactSort;
use serde_json::Value;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text};
use super::table;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "members",
    synopsis: "List the members of the cluster",
    about: "Lists the members of the gossip pool with their address and status.\n\
        Exits with 2 if no member matches.",
    examples: &["members", "members -status='^failed$'"],
    namespaced: true,
    flags: &[
        FlagSpec::bool("detailed", "Show each member's gossip tags."),
        FlagSpec::value("filter", "filter", "List only the members that match this filter expression."),
        FlagSpec::value("segment", "string", "List only the members of this network segment."),
        FlagSpec::value("status", "string", "List only the members whose status matches this regular expression."),
        FlagSpec::bool("versions", "Show the lictor version of each member."),
        FlagSpec::bool("wan", "List the servers of all datacenters."),
        FORMAT,
    ],
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

/// The member status names, indexed by Consul's status code.
const STATUSES: [&str; 5] = ["none", "alive", "leaving", "left", "failed"];

/// Prints the members, sorted by name; exits 2 when none match.
fn run(run: &mut Invocation) -> Result<(), Failure> {
    let pattern = go::regex(run.flags.last("status").unwrap_or(".*"))
        .map_err(|error| Failure::new(format!("Failed to compile status regexp: error parsing regexp: {error}")))?;
    let segment = run.flags.last("segment").filter(|segment| !segment.is_empty()).unwrap_or("_all").to_owned();
    let mut call = Call::new("GET", "/v1/agent/members").with("segment", segment);
    if run.flags.bool("wan") {
        call = call.with("wan", "1");
    }
    if let Some(filter) = run.flags.last("filter") {
        call = call.with("filter", filter);
    }
    let answer =
        run.client()?.fetch_json(call).map_err(|error| Failure::new(format!("Error retrieving members: {error}")))?;
    let mut members: Vec<&Value> =
        json_array_items(&answer).iter().filter(|member| pattern.is_match(member_status_name(member))).collect();
    members.compact_sort_by_cached_key(|member| json_field_text(member, "Name"));
    let result = if members.is_empty() { Err(Failure { message: String::new(), code: 2 }) } else { Ok(()) };
    if run.wants_json()? {
        return run.print_json(&members).and(result);
    }
    result?;
    let (titles, cells): (&[&str], fn(&Value) -> Vec<String>) = if run.flags.bool("detailed") {
        (&["Node", "Address", "Status", "Tags"], detailed_row)
    } else if run.flags.bool("versions") {
        (&["Node", "Address", "Status", "Version"], version_row)
    } else {
        (&["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"], member_row)
    };
    let mut rows = vec![titles.iter().map(|&title| title.to_owned()).collect()];
    rows.extend(members.into_iter().map(cells));
    run.print_line(&table::format_columns(&rows));
    Ok(())
}

fn member_status_name(member: &Value) -> &'static str {
    let number = member.get("Status").and_then(Value::as_u64).and_then(|number| usize::try_from(number).ok());
    number.and_then(|number| STATUSES.get(number)).copied().unwrap_or("unknown")
}

fn member_address(member: &Value) -> String {
    let host = json_field_text(member, "Addr");
    let port = json_field_text(member, "Port");
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn member_tag(member: &Value, name: &str) -> String {
    member.get("Tags").map(|tags| json_field_text(tags, name)).unwrap_or_default()
}

fn member_segment(member: &Value) -> String {
    match (member_tag(member, "role").as_str(), member_tag(member, "segment")) {
        ("consul", _) => "<all>".to_owned(),
        (_, empty) if empty.is_empty() => "<default>".to_owned(),
        (_, segment) => segment,
    }
}

fn member_row(member: &Value) -> Vec<String> {
    let build = match member_tag(member, "build") {
        // Consul's text for a member without this tag.
        empty if empty.is_empty() => "< 0.3".to_owned(),
        build => build.split(':').next().unwrap_or_default().to_owned(),
    };
    let kind = match member_tag(member, "role").as_str() {
        "consul" => "server",
        "node" => "client",
        _ => "unknown",
    };
    let name = json_field_text(member, "Name");
    let status = member_status_name(member).to_owned();
    vec![
        name,
        member_address(member),
        status,
        kind.to_owned(),
        build,
        member_tag(member, "vsn"),
        member_tag(member, "dc"),
        member_segment(member),
    ]
}

/// Returns a table row that includes the member's lictor version. The default table omits the lictor version, so that
/// its columns match Consul's. The default table's `Build` column shows the API version instead.
fn version_row(member: &Value) -> Vec<String> {
    let version = Some(member_tag(member, "lictor")).filter(|version| !version.is_empty());
    vec![
        json_field_text(member, "Name"),
        member_address(member),
        member_status_name(member).to_owned(),
        version.unwrap_or_else(|| "unknown".to_owned()),
    ]
}

fn detailed_row(member: &Value) -> Vec<String> {
    let mut tags = member.get("Tags").and_then(Value::as_object).cloned().unwrap_or_default();
    tags.insert("segment".to_owned(), Value::String(member_segment(member)));
    let tags = Value::Object(tags);
    // Sort the tags, because the fields of a JSON object have no guaranteed order.
    let mut pairs: Vec<String> = tags
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| format!("{name}={}", json_field_text(&tags, name)))
        .collect();
    pairs.sort();
    vec![
        json_field_text(member, "Name"),
        member_address(member),
        member_status_name(member).to_owned(),
        pairs.join(","),
    ]
}
