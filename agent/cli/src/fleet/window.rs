//! `site window`: manages the maintenance windows of a hub, and describes the sites that are waiting for a window.

use std::collections::BTreeMap;

use agent_api::rollout::WindowWaitView;
use agent_api::site::{SiteDetails, SiteWindowView, Window};
use agent_compat::goflag::FlagSpec;
use serde_json::json;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::fleet::site::COMMAND_WITH_NAME_ARGUMENT;
use crate::resource::{
    build_call_with_name, format_labels, only_positional_argument, parse_label_flag, print_in_selected_format,
    request_json,
};
use crate::table::format_columns;

const WINDOW_PATH: &str = "/v1/sites/window";

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "site window",
        synopsis: "Manage when sites may be changed",
        about: "A maintenance window limits the times at which the hub changes the desired state of a site.\n\
            A site that no window selects may be changed at any time.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "site window write",
        synopsis: "Create or replace a maintenance window",
        about: "Creates or replaces a maintenance window. A site that several windows select may be changed in\n\
            any of them. An undo and an emergency rollout do not wait for a window.",
        examples: &[
            "site window write -start=22:00 -end=05:00 -time-zone-label=tz nights",
            "site window write -sites=country=ch -days=sun -start=00:00 -end=24:00 -time-zone=Europe/Zurich sundays",
        ],
        flags: &[
            FlagSpec::value(
                "days",
                "list",
                "The days on which the window opens, such as mon-thu,sun. The default is every day.",
            ),
            FlagSpec::value(
                "end",
                "time",
                "The local time at which the window closes, as HH:MM. A time before -start is on the next day.",
            ),
            FlagSpec::pair("sites", "Select only sites with this label, or with name=PATTERN. May be repeated.")
                .repeated(),
            FlagSpec::value("start", "time", "The local time at which the window opens, as HH:MM."),
            FlagSpec::value("time-zone", "name", "The time zone of all selected sites, such as Europe/Zurich."),
            FlagSpec::value("time-zone-label", "key", "The label that holds each site's time zone."),
        ],
        run: Some(write),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site window list",
        synopsis: "List the maintenance windows",
        about: "Lists the maintenance windows. `lictor site read` shows when the window of one site opens.",
        examples: &["site window list"],
        flags: &[FORMAT],
        run: Some(list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site window delete",
        synopsis: "Delete a maintenance window",
        about: "Deletes a maintenance window. Sites that have no other window get their waiting changes at once.",
        examples: &["site window delete nights"],
        run: Some(delete),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
];

fn write(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "window name")?;
    let text = |flag: &str| run.flags.last(flag).unwrap_or_default().to_owned();
    let window = Window {
        sites: parse_label_flag(run, "sites")?,
        days: run.flags.all("days").iter().flat_map(|list| list.split(',')).map(str::to_owned).collect(),
        start: text("start"),
        end: text("end"),
        time_zone: text("time-zone"),
        time_zone_label: text("time-zone-label"),
    };
    let call = build_call_with_name("PUT", WINDOW_PATH, &name).json(&json!(window));
    request_json::<bool>(run, "writing the maintenance window", call)?;
    run.print_line(&format!("Wrote maintenance window {name}"));
    let label = |call: Call, (key, value)| call.with("label", format!("{key}={value}"));
    let selected = request_json(run, "listing sites", window.sites.iter().fold(Call::get("/v1/sites"), label));
    if let Some(warning) = selected.ok().and_then(|sites: Vec<SiteDetails>| unusable_window_warning(&sites)) {
        run.eprint_line(&format!("Warning: {warning}"));
    }
    Ok(())
}

fn unusable_window_warning(sites: &[SiteDetails]) -> Option<String> {
    if sites.is_empty() {
        return Some("the window selects no site".to_owned());
    }
    let mut invalid = sites.iter().filter_map(|site| Some((&site.name, site.window.as_ref()?.error.as_ref()?)));
    let (name, error) = invalid.next()?;
    Some(format!("the window cannot open at {} of {} sites; {name}: {error}", invalid.count() + 1, sites.len()))
}

fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let windows: BTreeMap<String, Window> =
        request_json(run, "listing maintenance windows", Call::get("/v1/sites/windows"))?;
    print_in_selected_format(run, &windows, |windows| {
        let header = ["Window", "Sites", "Days", "Hours", "Time zone"].map(String::from).to_vec();
        match windows.is_empty() {
            true => "No maintenance windows".to_owned(),
            false => format_columns(&[header].into_iter().chain(windows.iter().map(table_row)).collect::<Vec<_>>()),
        }
    })
}

fn table_row((name, window): (&String, &Window)) -> Vec<String> {
    let or = |text: String, fallback: String| if text.is_empty() { fallback } else { text };
    vec![
        name.clone(),
        or(format_labels(&window.sites), "all".to_owned()),
        or(window.days.join(","), "all".to_owned()),
        format!("{}-{}", window.start, window.end),
        or(window.time_zone.clone(), format!("label {}", window.time_zone_label)),
    ]
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "window name")?;
    request_json::<bool>(run, "deleting the maintenance window", build_call_with_name("DELETE", WINDOW_PATH, &name))?;
    run.print_line(&format!("Deleted maintenance window {name}"));
    Ok(())
}

/// Describes the state of a site's window, such as `nights opens at 2026-01-05T21:00:00Z`.
pub(crate) fn describe_site_window(SiteWindowView { name, opens, error, .. }: &SiteWindowView) -> String {
    match (opens, error) {
        (_, Some(error)) => format!("{name} cannot open: {error}"),
        (Some(opens), None) => format!("{name} opens at {opens}"),
        (None, None) => format!("{name} is open"),
    }
}

/// Returns the note that `site list` shows if a window delays a change or cannot open.
pub(crate) fn site_window_note(window: &SiteWindowView) -> Option<String> {
    let waiting = if window.waiting { "waiting: " } else { "" };
    (window.waiting || window.error.is_some()).then(|| format!("{waiting}window {}", describe_site_window(window)))
}

/// Describes the sites that a rollout cannot change yet, because their maintenance windows are closed.
pub(crate) fn describe_waiting_sites(WindowWaitView { sites, invalid, next_opening }: &WindowWaitView) -> String {
    let subject = match sites {
        1 => "1 site waits for its maintenance window".to_owned(),
        _ => format!("{sites} sites wait for their maintenance windows"),
    };
    let opening = next_opening.iter().map(|at| format!("the next window opens at {at}"));
    let invalid =
        (*invalid > 0).then(|| format!("the window cannot open at {invalid} of them: see `lictor site list`"));
    [subject].into_iter().chain(opening).chain(invalid).collect::<Vec<_>>().join("; ")
}
