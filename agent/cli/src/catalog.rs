//! `catalog datacenters`, `catalog nodes`, `catalog services`.

use std::collections::{BTreeMap, BTreeSet};

use agent_api::Request;
use agent_api::catalog::Node;
use agent_compat::goflag::FlagSpec;
use serde_json::{Value, json};

use super::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use super::options::RequestScope;
use super::{table, terminal};

const NODE_META: FlagSpec =
    FlagSpec::pair("node-meta", "Include only nodes with this metadata. May be given several times.").repeated();

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "catalog",
        synopsis: "List datacenters, nodes and services",
        about: "Lists the datacenters, nodes and services of the catalog.",
        examples: &["catalog nodes -service=web", "catalog services -tags"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "catalog datacenters",
        synopsis: "List the datacenters",
        about: "Lists the known datacenters, one per line.",
        http: RequestScope::Servers,
        flags: &[FORMAT],
        run: Some(list_datacenters),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "catalog nodes",
        namespaced: true,
        synopsis: "List the nodes of a datacenter",
        about: "Lists the name, ID, address and datacenter of each node. Filter flags can be combined.",
        examples: &[
            "catalog nodes",
            "catalog nodes -detailed -node-meta rack=r1",
            "catalog nodes -filter 'Meta.rack == \"r1\"'",
        ],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::bool("detailed", "Also show full IDs, tagged addresses and metadata."),
            FlagSpec::value(
                "filter",
                "string",
                "Filter expression that nodes must match. Use @FILE to read it from a file, or - for standard input.",
            ),
            FlagSpec::value(
                "near",
                "string",
                "Sort by round-trip time from this node; _agent means the agent's own node.",
            ),
            NODE_META,
            FlagSpec::value("service", "id or name", "List only the nodes that run this service."),
            FORMAT,
        ],
        run: Some(list_nodes),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "catalog services",
        synopsis: "List the services of a datacenter",
        about: "Lists the names of the services of a datacenter, or of one node.",
        examples: &["catalog services -tags", "catalog services -node=db1"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("node", "id or name", "List only the services on this node."),
            NODE_META,
            FlagSpec::bool("tags", "Also show the tags of each service."),
            FORMAT,
        ],
        run: Some(list_services),
        ..COMMAND_DEFAULTS
    },
];

fn list_datacenters(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let client = run.client()?;
    let answer = client.block_on(client.api().catalog().datacenters());
    let answer = answer.map_err(|error| Failure::new(format!("Error listing datacenters: {error}")))?;
    if run.wants_json()? {
        return run.print_json(&answer);
    }
    for name in &answer {
        run.print_line(&terminal::escape_list_item(name));
    }
    Ok(())
}

fn list_nodes(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let client = run.client()?;
    let flag = |name| run.flags.last(name).unwrap_or_default();
    let request = match flag("service") {
        "" => client.api().catalog().nodes(),
        service => client.api().catalog().service_nodes(service),
    };
    let filter = crate::acl::load_argument_text(flag("filter"), "-filter")?;
    let request = with_node_meta(run, request).near(flag("near")).filter(filter.trim());
    let nodes = client.block_on(request).map_err(|error| Failure::new(format!("Error listing nodes: {error}")))?;
    if run.wants_json()? {
        return run.print_json(&Value::from_iter(nodes.iter().map(node_json)));
    }
    if nodes.is_empty() {
        run.eprint_line("No nodes match the given query - try expanding your search.");
        return Ok(());
    }
    let detailed = run.flags.bool("detailed");
    let titles: &[&str] = if detailed {
        &["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"]
    } else {
        &["Node", "ID", "Address", "DC"]
    };
    let mut rows = vec![titles.iter().map(|&title| title.to_owned()).collect()];
    rows.extend(nodes.iter().map(|node| node_row(node, detailed)));
    run.print_line(&table::format_columns(&rows));
    Ok(())
}

fn node_json(node: &Node) -> Value {
    json!({
        "ID": node.id, "Node": node.name, "Address": node.address, "Datacenter": node.datacenter,
        "TaggedAddresses": node.tagged_addresses, "Meta": node.meta,
    })
}

fn node_row(node: &Node, detailed: bool) -> Vec<String> {
    let id = if detailed { &node.id } else { node.id.split('-').next().unwrap_or_default() };
    let mut row = vec![node.name.clone(), id.to_owned(), node.address.clone(), node.datacenter.clone()];
    if detailed {
        row.extend([format_key_value_pairs(&node.tagged_addresses), format_key_value_pairs(&node.meta)]);
    }
    row
}

fn format_key_value_pairs(map: &BTreeMap<String, String>) -> String {
    map.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ")
}

fn with_node_meta<T>(run: &Invocation, request: Request<T>) -> Request<T> {
    run.flags.pairs("node-meta").fold(request, |request, (key, value)| request.node_meta(key, value))
}

fn list_services(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let services = tags_by_service(run)?;
    if run.wants_json()? {
        return run.print_json(&services);
    }
    if services.is_empty() {
        run.eprint_line("No services match the given query - try expanding your search.");
        return Ok(());
    }
    if run.flags.bool("tags") {
        let joined = |tags: &BTreeSet<String>| tags.iter().cloned().collect::<Vec<_>>().join(",");
        let rows: Vec<_> = services
            .iter()
            .map(|(name, tags)| (terminal::escape_list_item(name), terminal::escape_list_item(&joined(tags))))
            .collect();
        run.print_line(&table::format_pairs(&rows));
    } else {
        run.print_line(&services.keys().map(|name| terminal::escape_list_item(name)).collect::<Vec<_>>().join("\n"));
    }
    Ok(())
}

fn tags_by_service(run: &Invocation) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
    let client = run.client()?;
    let catalog = client.api().catalog();
    let Some(node) = run.flags.last("node").filter(|node| !node.is_empty()) else {
        let services = client.block_on(with_node_meta(run, catalog.services()));
        let services = services.map_err(|error| Failure::new(format!("Error listing services: {error}")))?;
        return Ok(services.into_iter().map(|(name, tags)| (name, BTreeSet::from_iter(tags))).collect());
    };
    let node = client.block_on(with_node_meta(run, catalog.node(node)));
    let node = node.map_err(|error| Failure::new(format!("Error listing services for node: {error}")))?;
    let mut services = BTreeMap::<_, BTreeSet<_>>::new();
    for service in node.into_iter().flat_map(|node| node.services.into_values()) {
        services.entry(service.name).or_default().extend(service.tags);
    }
    Ok(services)
}
