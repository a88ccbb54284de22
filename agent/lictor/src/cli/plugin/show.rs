//! `plugin list`, `plugin show` and `plugin remove`: manage the plugins stored on the servers.

use std::collections::BTreeSet;

use agent_cli::client::{Call, Client};
use agent_cli::command::{Failure, Invocation};
use agent_cli::table;
use agent_core::digest::Digest;
use agent_core::state::plugin::check_name;
use agent_endpoints::plugin::fetch::{self, PublishedPlugin};
use agent_endpoints::plugin::view::{NodeView, PluginStatusByNode, PluginView, VersionView};
use agent_node_rules::plugin::release::{MANIFEST_BYTES_MAX, Manifest, storage_name_for_releases};
use agent_node_rules::plugin::report::NodePluginState;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::single_argument;

/// The number of digest digits shown in tables.
const SHORT_DIGEST_DIGITS: usize = 12;

/// Runs `plugin list`.
pub fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let failed = |error| Failure::new(format!("Error listing plugins: {error}"));
    let mut plugins: Vec<PluginView> = get_json(&run.client()?, "/v1/plugins").map_err(failed)?;
    // Hide the release files, which the servers list as if they were plugins. Keep an orphaned release file in the
    // list, so that the operator can remove it.
    let releases: BTreeSet<String> = plugins.iter().map(|plugin| storage_name_for_releases(&plugin.name)).collect();
    plugins.retain(|plugin| !releases.contains(&plugin.name));
    if run.wants_json()? {
        return run.print_json(&plugins);
    }
    let mut rows = vec![["Name", "Version", "Digest", "Size", "Signed", "Summary"].map(str::to_owned).to_vec()];
    rows.extend(plugins.iter().map(|plugin| {
        let signed = if plugin.key.is_empty() { "no" } else { "yes" };
        let cells = [
            &plugin.name,
            &dash_if_empty(&plugin.version),
            short_digest(&plugin.digest),
            &plugin.size.to_string(),
            signed,
        ];
        cells.into_iter().chain([plugin.summary.as_str()]).map(str::to_owned).collect()
    }));
    if !plugins.is_empty() {
        run.print_line(&table::format_columns(&rows));
    }
    Ok(())
}

/// Runs `plugin show`.
pub fn show(run: &mut Invocation) -> Result<(), Failure> {
    let name = plugin_name_argument(run)?;
    let client = run.client()?;
    let plugin: Option<PluginView> = get_json_if_exists(&client, &format!("/v1/plugin/name/{name}"))
        .map_err(|error| plugin_read_error(&name, error))?;
    let nodes: Result<PluginStatusByNode, String> =
        client.send(Call::get(format!("/v1/plugin/nodes/{name}"))).and_then(|response| Ok(response.json()?));
    let has_report = |nodes: &PluginStatusByNode| nodes.nodes.iter().any(|node| node.status != Default::default());
    if plugin.is_none() && !nodes.as_ref().is_ok_and(has_report) {
        return Err(Failure::new(format!("There is no plugin {name}")));
    }
    let is_json = run.wants_json()?;
    match &plugin {
        _ if is_json => run.print_json(&json!({"Plugin": plugin, "Status": nodes.as_ref().ok()}))?,
        Some(plugin) => show_versions(run, &client, plugin, nodes.as_ref().ok()),
        None => run.print_line(&format!("Plugin {name} is not published.")),
    }
    match nodes {
        Ok(_) if is_json => {}
        Ok(nodes) => show_nodes(run, &nodes),
        Err(error) => run.eprint_line(&format!("Could not read the status of each node: {error}")),
    }
    Ok(())
}

fn show_versions(run: &mut Invocation, client: &Client, plugin: &PluginView, nodes: Option<&PluginStatusByNode>) {
    let name = &plugin.name;
    let pairs = [
        ("Name", plugin.name.clone()),
        ("Version", dash_if_empty(&plugin.version)),
        ("Summary", dash_if_empty(&plugin.summary)),
        ("Digest", plugin.digest.clone()),
        ("Size", plugin.size.to_string()),
        ("Signed by", dash_if_empty(&plugin.key)),
        ("CreateIndex", plugin.create_index.to_string()),
        ("ModifyIndex", plugin.modify_index.to_string()),
    ];
    run.print_line(&table::format_pairs(&pairs.map(|(key, value)| (key.to_owned(), value))));
    run.print_line("");
    let mut rows = vec![["Version", "Size", "Published", "Runs", "Digest", "Variants"].map(str::to_owned).to_vec()];
    let releases = client.block_on(fetch::plugin_record_request(client.api(), &storage_name_for_releases(name)));
    for version in &plugin.versions {
        let variants = releases
            .as_ref()
            .ok()
            .and_then(|releases| describe_precompiled_variants(client, releases.as_ref(), version));
        rows.push(version_row(
            version,
            describe_use(&version.digest, &plugin.digest, nodes),
            variants.unwrap_or_else(|| "unknown".to_owned()),
        ));
    }
    run.print_line(&table::format_columns(&rows));
    if plugin.versions.iter().all(|version| version.digest != plugin.digest) {
        run.eprint_line(&format!(
            "The digest in the key lictor/plugins/{name} matches no stored version of the plugin. Agents keep \
             running their current version."
        ));
    }
}

/// Returns a comma-separated list of the precompiled builds of a plugin version. Returns `None` if the version's
/// release file cannot be read.
fn describe_precompiled_variants(
    client: &Client,
    releases: Option<&PublishedPlugin>,
    version: &VersionView,
) -> Option<String> {
    let component = Digest::parse(&version.digest).ok()?;
    let Some(release) = releases.and_then(|releases| releases.find_release(&component)) else {
        return Some(dash_if_empty(""));
    };
    let start = client.block_on(fetch::download(client.api(), release.digest, 0..release.size.min(MANIFEST_BYTES_MAX)));
    let (manifest, _) = Manifest::decode(&start.ok()?).ok()?;
    Some(manifest.variants.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
}

pub(super) fn show_nodes(run: &mut Invocation, view: &PluginStatusByNode) {
    if !view.nodes.is_empty() {
        let header = ["Node", "State", "Version", "Digest", "Source", "Code", "Detail"].map(str::to_owned).to_vec();
        let rows: Vec<_> = std::iter::once(header).chain(view.nodes.iter().map(node_row)).collect();
        run.print_line("");
        run.print_line(&table::format_columns(&rows));
    }
    let counts: Vec<_> = view.counts.iter().map(|(state, count)| format!("{count} {}", state.as_str())).collect();
    run.print_line("");
    match counts.is_empty() {
        true => run.print_line("Nodes: none visible. Listing a node requires node:read."),
        false => run.print_line(&format!("Nodes: {}", counts.join(", "))),
    }
    let reported =
        view.counts.iter().filter(|(state, _)| **state != NodePluginState::NotReported).map(|(_, count)| count);
    if reported.sum::<usize>() > view.nodes.len() {
        run.print_line(&format!("Only the first {} nodes are listed.", view.nodes.len()));
    }
}

fn node_row(NodeView { node, state, status }: &NodeView) -> Vec<String> {
    let details = [
        (*state == NodePluginState::Unreachable && !status.digest.is_empty()).then(|| "last known status".to_owned()),
        (!status.candidate.is_empty()).then(|| format!("loading or testing {}", short_digest(&status.candidate))),
        (!status.rejected.is_empty())
            .then(|| format!("rejected {}: {}", short_digest(&status.rejected), status.reason)),
        (!status.error.is_empty()).then(|| status.error.clone()),
        (!status.warning.is_empty()).then(|| status.warning.clone()),
    ];
    let detail = details.into_iter().flatten().collect::<Vec<_>>().join("; ");
    let cells =
        [node, state.as_str(), &status.version, short_digest(&status.digest), &status.source, &status.code, &detail];
    cells.map(dash_if_empty).to_vec()
}

/// Runs `plugin remove`.
pub fn remove(run: &mut Invocation) -> Result<(), Failure> {
    let name = plugin_name_argument(run)?;
    let client = run.client()?;
    let path = format!("/v1/plugin/name/{name}");
    let failed = |error| Failure::new(format!("Error removing plugin {name}: {error}"));
    let answer = client.send(Call::new("GET", path.clone())).map_err(failed)?;
    if answer.status == 404 {
        return Err(Failure::new(format!("There is no plugin {name}")));
    }
    client.send_expecting_200(Call::new("DELETE", path)).map_err(failed)?;
    // The plugin's release files are stored under a second name, which has its own ACL permissions. Delete them too,
    // but only if the token can read them. A token that covers only the plugin's own name can neither read nor delete
    // them.
    let releases = format!("/v1/plugin/name/{}", storage_name_for_releases(&name));
    if client.send(Call::get(&releases)).map_err(failed)?.status == 200 {
        client.send_expecting_200(Call::new("DELETE", releases)).map_err(failed)?;
    }
    run.print_line(&format!("Removed plugin {name}"));
    Ok(())
}

/// Says whether any node runs a version. `selected` is the version that the nodes should run.
fn describe_use(digest: &str, selected: &str, nodes: Option<&PluginStatusByNode>) -> &'static str {
    let statuses = || nodes.into_iter().flat_map(|view| &view.nodes).map(|node| &node.status);
    if statuses().any(|status| status.digest == digest) {
        "yes"
    } else if statuses().any(|status| status.rejected == digest) {
        "rejected"
    } else if digest == selected {
        "selected"
    } else {
        "no"
    }
}

fn version_row(version: &VersionView, runs: &str, variants: String) -> Vec<String> {
    vec![
        dash_if_empty(&version.version),
        version.size.to_string(),
        version.publish_index.to_string(),
        runs.to_owned(),
        version.digest.clone(),
        variants,
    ]
}

pub(super) fn plugin_name_argument(run: &Invocation) -> Result<String, Failure> {
    let name = single_argument(run, "NAME")?;
    check_name(&name).map_err(Failure::new)?;
    Ok(name)
}

pub(super) fn get_json<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    Ok(client.send(Call::get(path))?.json()?)
}

pub(super) fn get_json_if_exists<T: DeserializeOwned>(client: &Client, path: &str) -> Result<Option<T>, String> {
    Ok(client.send(Call::get(path))?.optional()?)
}

pub(super) fn plugin_read_error(name: &str, error: String) -> Failure {
    Failure::new(format!("Error reading plugin {name}: {error}"))
}

fn short_digest(digest: &str) -> &str {
    let digits = digest.strip_prefix("sha256:").unwrap_or(digest);
    digits.get(..SHORT_DIGEST_DIGITS).unwrap_or(digits)
}

fn dash_if_empty(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}
