//! `fleet history`.

use agent_api::history::EventView;
use agent_compat::goflag::FlagSpec;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::resource::{add_flag_to_query, print_in_selected_format, request_json};
use crate::table::format_columns;

/// The maximum number of sites that the table lists for one event. The limit does not apply if `-site` is set.
const SITES_SHOWN_MAX: usize = 5;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "fleet history",
    synopsis: "List what happened to the fleet, and who caused it",
    about: "Lists the events of revisions, rollouts, sites, maintenance windows and restores, newest first.\n\
        The By column has the accessor ID of the token that made a change, or `hub`.",
    examples: &["fleet history", "fleet history -revision=42", "fleet history -site=shop-17 -format=json"],
    flags: &[
        FORMAT,
        FlagSpec::uint("limit", "The maximum number of events, or 0 for all. The default is 100."),
        FlagSpec::uint("revision", "List only the events about this revision."),
        FlagSpec::value("site", "name", "List only the events about this site."),
    ],
    run: Some(list_events),
    ..COMMAND_DEFAULTS
}];

fn list_events(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let add_flag = |call, flag| add_flag_to_query(run, call, flag);
    let call = ["limit", "revision", "site"].into_iter().fold(Call::get("/v1/fleet/history"), add_flag);
    let events: Vec<EventView> = request_json(run, "reading the fleet's history", call)?;
    let sites_max = if run.flags.is_set("site") { usize::MAX } else { SITES_SHOWN_MAX };
    print_in_selected_format(run, &events, |events| format_table(events, sites_max))
}

fn format_table(events: &[EventView], sites_max: usize) -> String {
    if events.is_empty() {
        return "No events.".to_owned();
    }
    let mut rows = vec![["Time", "By", "Revision", "Event", "Details"].map(String::from).to_vec()];
    rows.extend(events.iter().flat_map(|event| event_rows(event, sites_max)));
    format_columns(&rows).lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

fn event_rows(event: &EventView, sites_max: usize) -> Vec<Vec<String>> {
    let by = if event.accessor.is_empty() { &event.actor } else { &event.accessor };
    let revision = event.revision.map_or_else(|| "-".to_owned(), |id| id.to_string());
    let row = |time: &str, details: &str| [time, by, &revision, &event.title, details].map(String::from).to_vec();
    if event.sites.is_empty() {
        return vec![row(&event.time, &event.text)];
    }
    let (hidden, shown) = event.sites.split_at(event.sites.len().saturating_sub(sites_max));
    let shown = shown.iter().rev().map(|site| match site.text.as_str() {
        "" => row(&site.time, &site.name),
        text => row(&site.time, &format!("{}: {text}", site.name)),
    });
    let rest = (!hidden.is_empty()).then(|| row(&event.time, &format!("and {} more: see -format=json", hidden.len())));
    shown.chain(rest).collect()
}
