//! Implements `site approve`, `site remove` and `site read` for client agents that join a site through the hub.

use agent_api::site::SiteClientView;
use agent_compat::goflag::FlagSpec;

use crate::command::{Failure, Invocation};
use crate::fleet::site_rejected;
use crate::resource::{add_flag_to_query, build_call_with_name, only_positional_argument, request_json};
use crate::table::format_columns;

const SITE_CLIENTS_PATH: &str = "/v1/sites/clients";

pub(super) const NODE: FlagSpec =
    FlagSpec::value("node", "name", "Act on this client agent of the site instead of on the site itself.");

/// Sends a request that changes the client agent named by `-node`. Returns the site's name, the node's name and the
/// site's client agents.
fn send_client_agent_change(
    run: &Invocation,
    method: &'static str,
    action: &str,
) -> Result<(String, String, Vec<SiteClientView>), Failure> {
    let site = only_positional_argument(run, "site name")?;
    let call = add_flag_to_query(run, build_call_with_name(method, SITE_CLIENTS_PATH, &site), "node");
    let clients = request_json(run, action, add_flag_to_query(run, call, "fingerprint"))?;
    Ok((site, run.flags.last("node").unwrap_or_default().to_owned(), clients))
}

pub(super) fn approve(run: &mut Invocation) -> Result<(), Failure> {
    let is_server = is_rejected_server(run);
    let (site, node, clients) = send_client_agent_change(run, "PUT", "approving the client agent")?;
    let approved = clients.iter().find(|client| client.node.eq_ignore_ascii_case(&node) && client.status == "admitted");
    let fingerprint = approved.map(|client| client.fingerprint.as_str()).unwrap_or_default();
    let role = if is_server { "server" } else { "client agent" };
    run.print_line(&format!("Approved device {fingerprint} as {role} {node} of site {site}"));
    Ok(())
}

/// Whether `-fingerprint` names a device that has applied as a server.
fn is_rejected_server(run: &Invocation) -> bool {
    run.flags.last("fingerprint").is_some_and(|wanted| {
        let rejected = site_rejected::of_site(run, "").unwrap_or_default();
        rejected.iter().any(|device| device.fingerprint == wanted && device.role == "server")
    })
}

pub(super) fn remove(run: &mut Invocation) -> Result<(), Failure> {
    // The fingerprints are needed to undo a mistake. A token that may not read them can still remove the node.
    let before = list(run, &only_positional_argument(run, "site name")?).unwrap_or_default();
    let (site, node, after) = send_client_agent_change(run, "DELETE", "removing the client agent")?;
    let device = run.flags.last("fingerprint").map(|prefix| format!("device {prefix} of ")).unwrap_or_default();
    run.print_line(&format!("Removed {device}client agent {node} from site {site}"));
    let is_removed = |old: &&SiteClientView| after.iter().all(|known| known.fingerprint != old.fingerprint);
    for SiteClientView { fingerprint, .. } in before.iter().filter(is_removed) {
        run.eprint_line(&format!(
            "To admit it again: lictor site approve -node={node} -fingerprint={fingerprint} {site}"
        ));
    }
    Ok(())
}

/// Reads the client agents of a site. Returns an empty list if the hub does not know the site.
pub(super) fn list(run: &Invocation, site: &str) -> Result<Vec<SiteClientView>, Failure> {
    let response = run.client()?.send(build_call_with_name("GET", SITE_CLIENTS_PATH, site));
    let clients = response.and_then(|response| Ok(response.optional()?.unwrap_or_default()));
    clients.map_err(|error| Failure::new(format!("Error reading the site's client agents: {error}")))
}

/// Formats the table of a site's client agents. Returns `None` if there are none.
pub(super) fn format_table(clients: &[SiteClientView]) -> Option<String> {
    let header = ["Client agent", "Status", "Fingerprint", "Since"].map(String::from).to_vec();
    let rows = clients.iter().cloned().map(|client| vec![client.node, client.status, client.fingerprint, client.since]);
    (!clients.is_empty()).then(|| format_columns(&[header].into_iter().chain(rows).collect::<Vec<_>>()))
}
