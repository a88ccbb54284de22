//! `site repair`: examines the broken servers of a site, orders a repair, and waits for its result.

use std::time::Duration;

use agent_api::site::{RepairActionView, SiteRepairView};
use agent_compat::goflag::FlagSpec;
use serde_json::Value;

use super::confirmation::{YES, ask_to_continue};
use super::site::COMMAND_WITH_NAME_ARGUMENT;
use crate::client::Call;
use crate::command::{Command, FORMAT, Failure, Invocation};
use crate::resource::{build_call_with_name, only_positional_argument, print_in_selected_format, request_json};

const PATH: &str = "/v1/sites/repair";
const ACTIONS: [&str; 4] = ["salvage", "recover", "reset", "rejoin"];
const RESULT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "site repair",
    synopsis: "Repair a site's server that cannot start or has no leader",
    about: "Without -action, shows why the site's servers are broken, and what each repair would lose.\n\
            With -action, asks, orders the repair, and waits until the server works. The server keeps\n\
            the files that it replaces. It must set fleet.allow_repair.\n\n\
            salvage keeps the intact part of damaged data. recover makes one server the only one after\n\
            a loss of quorum. reset starts the site again from the desired state. rejoin makes a\n\
            server get the data from the site's leader.",
    examples: &[
        "site repair shop-17",
        "site repair -action=salvage shop-17",
        "site repair -action=rejoin -node=box-2 shop-17",
    ],
    flags: &[
        FlagSpec::value("action", "salvage|recover|reset|rejoin", "The repair to order."),
        FlagSpec::value("node", "name", "The server to repair, if the action applies to several."),
        YES,
        FORMAT,
    ],
    run: Some(repair),
    ..COMMAND_WITH_NAME_ARGUMENT
}];

fn repair(run: &mut Invocation) -> Result<(), Failure> {
    let site = only_positional_argument(run, "site name")?;
    let action = run.flags.last("action").map(str::to_owned);
    if let Some(unknown) = action.as_deref().filter(|name| !ACTIONS.contains(name)) {
        return Err(Failure::new(format!("Unknown -action {unknown:?}: use one of {}", ACTIONS.join(", "))));
    }
    let mut view = examine(run, &site)?;
    view.actions.retain(|it| run.flags.last("node").is_none_or(|node| node.eq_ignore_ascii_case(&it.node)));
    let Some(action) = action else { return print_in_selected_format(run, &view, |view| describe(&site, view)) };
    view.actions.retain(|it| it.action == action);
    run.print_line(&describe(&site, &view));
    let chosen = match Vec::from_iter(view.actions.iter().filter(|it| it.refusal.is_empty()))[..] {
        [] => {
            return Err(Failure::new(format!("Nothing was changed: -action={action} applies to no selected server.")));
        }
        [only] => only,
        _ => return Err(Failure::new("Nothing was changed: select one server with -node.")),
    };
    if !ask_to_continue(run)? {
        return Err(Failure::new("Nothing was changed. Run this again with -yes to order the repair."));
    }
    let order = build_call_with_name("PUT", PATH, &site).with("confirm", &chosen.confirmation);
    request_json::<bool>(run, "ordering the repair", order)?;
    run.print_line(&format!("Server {} has accepted the order. Waiting for it to work.", chosen.node));
    wait_until_repaired(run, &site, &chosen.node, view.causes.get(&chosen.node).cloned())
}

fn examine(run: &Invocation, site: &str) -> Result<SiteRepairView, Failure> {
    request_json(run, "examining the site", build_call_with_name("GET", PATH, site))
}

fn describe(site: &str, view: &SiteRepairView) -> String {
    let mut lines = vec![match (view.has_leader, view.causes.is_empty()) {
        (true, true) => format!("Site {site} has a leader, and no server reports that it is broken."),
        (true, false) => format!("Site {site} has a leader."),
        (false, true) => format!(
            "No server of site {site} is connected. If the site has only just failed, try again in a minute. \
             If a server has lost its key, see `lictor site rejected`."
        ),
        (false, false) => format!("Site {site} has no leader that responds."),
    }];
    for (node, cause) in &view.causes {
        lines.push(format!("\n==> {node} {cause}"));
        for RepairActionView { action, refusal, consequences, .. } in view.actions.iter().filter(|it| it.node == *node)
        {
            lines.push(if refusal.is_empty() {
                format!("-action={action}")
            } else {
                format!("-action={action} does not apply: {refusal}")
            });
            lines.extend(consequences.iter().map(|line| format!("  {line}")));
        }
    }
    lines.join("\n")
}

/// Waits until the site's leader lists the server as healthy, and prints each new cause that the server reports.
#[expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "this command has no async runtime")]
fn wait_until_repaired(run: &mut Invocation, site: &str, node: &str, mut shown: Option<String>) -> Result<(), Failure> {
    let deadline = std::time::Instant::now() + RESULT_TIMEOUT;
    while std::time::Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        let health = run.client()?.send(Call::get("/v1/operator/autopilot/health").with("dc", site));
        let health: Value =
            health.ok().and_then(|response| serde_json::from_slice(&response.body).ok()).unwrap_or_default();
        if health["Servers"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|server| server["Name"] == node && server["Healthy"] == true)
        {
            run.print_line(&format!("Server {node} is healthy, and site {site} is online."));
            return Ok(());
        }
        if let Some(cause) = examine(run, site).ok().and_then(|mut view| view.causes.remove(node))
            && shown.as_ref() != Some(&cause)
        {
            if cause.starts_with("cannot start: the repair (") {
                return Err(Failure::new(format!("Server {node} {cause}")));
            }
            run.print_line(&format!("Server {node} {}", shown.insert(cause)));
        }
    }
    Err(Failure::new(format!("Server {node} does not work yet.\n{}", describe(site, &examine(run, site)?))))
}
