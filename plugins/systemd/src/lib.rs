//! A check of systemd units. It calls only read-only methods of `org.freedesktop.systemd1.Manager`.

mod bus;

use std::time::Duration;

use findings::{Findings, matches, to_printable_line};
use lictor_plugin::{Channel, Context, Outcome, Result, Status, Thresholds, ensure, unix};
use serde::Deserialize;
use zbus::ObjectPath;
use zbus::message::{Flags, Message};

use crate::bus::Bus;

/// The suffixes of unit names.
const UNIT_TYPES: [&str; 11] =
    ["service", "socket", "target", "device", "mount", "automount", "swap", "timer", "path", "slice", "scope"];

/// The maximum number of failed units that the output names.
const LISTED_FAILED_UNITS_MAX: usize = 20;

#[derive(Deserialize)]
#[serde(default)]
struct Config {
    socket: String,
    units: Vec<String>,
    states: Vec<String>,
    failed_units: Option<Thresholds>,
    ignore: Vec<String>,
    timeout_seconds: f64,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            socket: "/run/dbus/system_bus_socket".into(),
            units: Vec::new(),
            states: ["active", "reloading", "refreshing"].map(String::from).into(),
            failed_units: None,
            ignore: Vec::new(),
            timeout_seconds: 5.0,
        }
    }
}

struct Unit {
    name: String,
    load_state: String,
    active_state: String,
    sub_state: String,
}

lictor_plugin::check! {
    summary: "Checks the states of systemd units over D-Bus.",
    schema: include_str!("../config.schema.json"),
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let any_failure = Thresholds { critical_above: Some(0.0), ..Default::default() };
    let failed_units = config.failed_units.or(config.units.is_empty().then_some(any_failure));
    ensure!(failed_units.is_some() || config.ignore.is_empty(), "ignore has no effect on units: also set failed_units");
    let socket = unix::connect(&config.socket, Duration::try_from_secs_f64(config.timeout_seconds)?)?;
    let mut bus = Bus::open(socket).with_context(|| format!("could not connect to D-Bus at {}", config.socket))?;
    let mut findings = Findings::default();
    if let Some(thresholds) = failed_units {
        let mut failed = list_units(&mut bus, "ListUnitsFiltered", "failed")?;
        failed.retain(|unit| {
            !config.ignore.iter().any(|pattern| matches(&with_default_unit_suffix(pattern), &unit.name))
        });
        check_failed_units(&mut findings, &failed, &thresholds);
    }
    for name in config.units.iter().map(|name| with_default_unit_suffix(name)) {
        // Make one call per unit, because the reply omits invalid names and replaces an alias with the unit's main
        // name.
        let unit = list_units(&mut bus, "ListUnitsByNames", &name)?.pop();
        let (status, state) = match &unit {
            Some(unit) => evaluate_unit(unit, &config.states),
            None => (Status::Critical, "not a valid unit name".into()),
        };
        findings.add(status, format!("{name} is {state}"));
        let is_active = unit.is_some_and(|unit| unit.active_state == "active");
        findings.add_gauge("unit_active", f64::from(is_active), &[("unit", &name)]);
    }
    Ok(findings.outcome())
}

/// Adds `.service` to a name without a unit type, as systemctl does.
fn with_default_unit_suffix(name: &str) -> String {
    let has_type = name.rsplit_once('.').is_some_and(|(_, suffix)| UNIT_TYPES.contains(&suffix));
    if has_type || name.ends_with('*') { name.to_owned() } else { format!("{name}.service") }
}

/// Calls a method that takes a list of strings and returns units.
fn list_units(bus: &mut Bus<Channel>, method: &str, argument: &str) -> Result<Vec<Unit>> {
    type Row<'a> = (&'a str, &'a str, &'a str, &'a str, &'a str, &'a str, ObjectPath<'a>, u32, &'a str, ObjectPath<'a>);
    let call = Message::method_call("/org/freedesktop/systemd1", method)
        .destination("org.freedesktop.systemd1")
        .interface("org.freedesktop.systemd1.Manager")
        .with_flags(Flags::NO_AUTO_START)
        .build(&(vec![argument],))?;
    let body = bus.call(&call).context("could not query systemd")?.body();
    let rows: Vec<Row<'_>> = body.deserialize().context("systemd returned an invalid list of units")?;
    let unit = |(name, _, load_state, active_state, sub_state, ..): Row<'_>| Unit {
        name: to_printable_line(name),
        load_state: to_printable_line(load_state),
        active_state: to_printable_line(active_state),
        sub_state: to_printable_line(sub_state),
    };
    Ok(rows.into_iter().map(unit).collect())
}

fn evaluate_unit(unit: &Unit, passing_states: &[String]) -> (Status, String) {
    let Unit { load_state, active_state, sub_state, .. } = unit;
    // systemd reports a misspelled unit as inactive, but such a unit must not pass even if `states` includes
    // "inactive".
    if active_state == "inactive" && !matches!(load_state.as_str(), "loaded" | "masked") {
        return (Status::Critical, format!("not loaded ({load_state})"));
    }
    let status = match active_state.as_str() {
        _ if passing_states.contains(active_state) => Status::Passing,
        // Treat this state as critical, because a service that keeps crashing spends most of its time waiting for the
        // next restart.
        "activating" if sub_state.starts_with("auto-restart") => Status::Critical,
        "activating" | "deactivating" | "reloading" | "refreshing" => Status::Warning,
        _ => Status::Critical,
    };
    (status, format!("{active_state} ({sub_state})"))
}

fn check_failed_units(findings: &mut Findings, failed: &[Unit], thresholds: &Thresholds) {
    let mut names: Vec<&str> = failed.iter().map(|unit| unit.name.as_str()).collect();
    names.sort_unstable();
    if names.len() > LISTED_FAILED_UNITS_MAX {
        names.truncate(LISTED_FAILED_UNITS_MAX);
        names.push("...");
    }
    let line = match failed.len() {
        0 => "no failed units".to_owned(),
        1 => format!("1 failed unit ({})", names[0]),
        count => format!("{count} failed units ({})", names.join(", ")),
    };
    findings.add_threshold_result(line, failed.len() as f64, thresholds, "");
    findings.add_gauge("failed_units", failed.len() as f64, &[]);
}
