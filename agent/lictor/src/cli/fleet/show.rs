//! `fleet revisions` and `fleet show`.

use std::collections::BTreeMap;

use agent_api::rollout::DeliveryStatus;
use agent_api::site::{Labels, timestamp};
use agent_cli::command::{Failure, Invocation};
use agent_cli::table::format_columns;
use agent_compat::go::escape_path;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::check::find_conflicts;
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::{Bundle, ExpansionErrorKind, Revision, RevisionHeader};
use serde::Deserialize;
use serde_json::{Value, json};

use super::hub::HubClient;
use super::{printable, single_positional_argument, warn};

/// Prints `value` or the table, as `-format` selects.
fn print_table_or_json(run: &mut Invocation, value: &Value, title: &str, rows: &[Vec<String>]) -> Result<(), Failure> {
    let cells = |row: &Vec<String>| row.iter().map(|cell| printable(cell)).collect();
    let text = match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => format!("{title}{}", format_columns(&rows.iter().map(cells).collect::<Vec<_>>())),
        "json" => format!("{value:#}"),
        other => return Err(Failure::new(format!("Unknown -format {other:?}: use pretty or json"))),
    };
    text.lines().for_each(|line| run.print_line(line.trim_end()));
    Ok(())
}

/// `fleet revisions`.
pub fn list_revisions(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let hub = HubClient::new(run)?;
    let headers: Vec<RevisionHeader> = hub.get("listing the revisions", "/v1/fleet/revisions")?;
    let DeliveryStatus { stable, rollout, .. } = hub.get("reading the stable revision", "/v1/fleet/rollout")?;
    let mut rows = vec![["Revision", "Status", "Created", "Author", "Message"].map(String::from).to_vec()];
    let mut listed = Vec::new();
    for header in &headers {
        let RevisionHeader { id, created_ms, author, message, .. } = header.clone();
        let phase = rollout.as_ref().filter(|rollout| rollout.to == id).map(|rollout| rollout.phase.name());
        let status = if id == stable { "stable" } else { phase.unwrap_or("stored") };
        rows.push(vec![id.to_string(), status.to_owned(), timestamp(created_ms), author, message]);
        let mut fields = json!(header);
        fields["Status"] = status.into();
        listed.push(fields);
    }
    print_table_or_json(run, &listed.into(), "", &rows)
}

/// The fields of a site that determine its bundle.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SiteBundleInputs {
    name: String,
    labels: Labels,
    desired_revision: Option<RevisionId>,
}

/// Returns a site's bundle with its placeholders expanded. If the token may not read the stored content, prints a
/// warning and leaves the placeholders unexpanded.
fn expanded_bundle(run: &mut Invocation, revision: &Revision, site: PlaceholderValues<'_>) -> Result<Bundle, Failure> {
    match revision.expanded_bundle(site) {
        Ok((bundle, _)) => Ok(bundle),
        Err(error) if error.cause == ExpansionErrorKind::Unreadable => {
            warn(run, "the token may not read stored content, so items are listed with their placeholders unexpanded");
            Ok(revision.bundle(site.name, site.labels))
        }
        Err(error) => {
            let id = revision.id;
            let name = site.name;
            Err(Failure::new(printable(&format!("The hub withholds revision {id} from site {name}: {error}"))))
        }
    }
}

/// `fleet show`.
pub fn show_site(run: &mut Invocation) -> Result<(), Failure> {
    let name = single_positional_argument(run, "SITE")?;
    let hub = HubClient::new(run)?;
    let site: SiteBundleInputs = hub.get("reading the site", &format!("/v1/site/{}", escape_path(&name)))?;
    let id = if run.flags.is_set("revision") { run.flags.uint("revision") } else { site.desired_revision.unwrap_or(0) };
    let mut revision = hub.revision(id)?;
    hub.load_placeholder_patterns(&mut revision, |_| None)?;
    let bundle = expanded_bundle(run, &revision, PlaceholderValues { name: &site.name, labels: &site.labels })?;
    let selection = revision.matching_assignment_positions(&site.name, &site.labels);
    let mut sources = BTreeMap::new();
    for conflict in find_conflicts(&revision, &selection, "this site") {
        warn(run, conflict);
    }
    for assignment in selection.iter().map(|position| &revision.assignments[*position]) {
        sources.extend(assignment.items.iter().map(|item| ((item.kind, item.name.clone()), assignment.title())));
    }
    for scoped in revision.scoped_plugins(&selection) {
        sources.insert((scoped.item.kind, scoped.name), revision.assignments[scoped.position].title());
    }
    let mut rows = vec![["Type", "Name", "Bytes", "From"].map(String::from).to_vec()];
    let mut items = Vec::new();
    for (item, content) in bundle.items {
        let source = sources.remove(&item).unwrap_or_default();
        let (kind, name) = item;
        items.push(json!({"Kind": kind, "Name": name, "Content": content, "From": source}));
        rows.push(vec![kind.name().to_owned(), name, content.size.to_string(), source]);
    }
    let value = json!({"Site": site.name, "Revision": id, "Items": items});
    print_table_or_json(run, &value, &format!("Revision {id} for site {}:\n\n", site.name), &rows)
}
