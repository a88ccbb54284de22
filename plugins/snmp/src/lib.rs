//! A check that reads OIDs and table columns over SNMP, and compares their values or rates with thresholds.
//!
//! A run first walks tables to find the selected rows, and then reads all values together with the device's uptime.

mod ber;
mod client;
mod keys;
mod object;
mod oid;
mod query;
mod rate;
mod usm;
mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use findings::Findings;
use lictor_plugin::{Context, Outcome, Result, Status, ensure, state};
use rasn::types::ObjectIdentifier;
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::object::{Object, ObjectInstance};
use crate::rate::{COUNTERS_MAX, CounterSample};
use crate::value::Value;

/// The maximum number of values that one check reads.
const VALUES_MAX: usize = 512;

#[derive(Deserialize)]
struct Config {
    #[serde(flatten)]
    device: client::Device,
    oids: Vec<Object>,
}

/// The state that is saved between runs.
#[derive(Default, Deserialize, Serialize)]
struct SavedState {
    keys: Option<keys::Keys>,
    sample: Option<CounterSample>,
}

lictor_plugin::check! {
    summary: "Reads OIDs over SNMP v1, v2c or v3 and checks their values or rates.",
    schema: include_str!("../config.schema.json"),
    wants: {
        network: ["the device's address and port, usually 161"],
        environment: ["the variables that hold the community or the passwords"],
    },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let has_rates = config.oids.iter().any(|object| object.rate);
    if !has_rates && !config.device.uses_snmpv3_authentication() {
        return check(&config, false, &mut SavedState::default());
    }
    let mut saved = state::load().context("rates and SNMPv3 keys are stored between runs")?.unwrap_or_default();
    let outcome = check(&config, has_rates, &mut saved);
    state::save(&saved)?;
    outcome
}

fn check(config: &Config, has_rates: bool, saved: &mut SavedState) -> Result<Outcome> {
    let mut names = BTreeSet::new();
    for object in &config.oids {
        ensure!(names.insert(object.name()), "oids lists {} twice: give each entry its own name", object.name());
        object.validate()?;
    }
    let started = Instant::now();
    let mut client = Client::connect(&config.device, &mut saved.keys)?;
    let instances = find_instances(&mut client, &config.oids)?;
    let mut oids: Vec<_> = instances.iter().map(|instance| instance.oid.clone()).collect();
    oids.extend(has_rates.then(|| ObjectIdentifier::new_unchecked(rate::UPTIME_OID.into())));
    let mut values = query::get(&mut client, &oids)?;
    let mut sample = has_rates.then(|| CounterSample::from_uptime(values.pop())).transpose()?;

    let mut findings = Findings::default();
    findings.add_gauge("seconds", started.elapsed().as_secs_f64(), &[]);
    // Skip missing values, because a table row need not have a value in every column.
    let found: Vec<_> = instances.iter().zip(values).filter(|(_, value)| *value != Value::Missing).collect();
    for object in &config.oids {
        if !found.iter().any(|(instance, _)| instance.object.name() == object.name()) {
            findings.add(Status::Critical, object.describe_absence());
        }
    }
    for (instance, value) in &found {
        let checked = match sample.as_mut().filter(|_| instance.object.rate) {
            Some(sample) => {
                let identity = (instance.name(), &instance.oid);
                instance.check_counter_rate(
                    &mut findings,
                    sample.record_and_compute_rate(identity, value, saved.sample.as_ref()),
                )
            }
            None => instance.check_value(&mut findings, value),
        };
        if let Err(problem) = checked {
            findings.add(Status::Critical, format!("{} {problem}", instance.name()));
        }
    }
    saved.sample = sample;
    Ok(findings.outcome())
}

/// Returns the instances (the values to read) that `objects` selects. Walks the tables in every run, because devices
/// renumber their rows.
fn find_instances<'a>(client: &mut Client<'_>, objects: &'a [Object]) -> Result<Vec<ObjectInstance<'a>>> {
    let mut columns = BTreeMap::new();
    for column in objects.iter().filter_map(Object::column_to_walk).collect::<BTreeSet<_>>() {
        let rows = query::walk(client, &oid::parse(column)?).with_context(|| format!("could not walk {column}"))?;
        columns.insert(column, rows);
    }
    let mut instances = Vec::new();
    for object in objects {
        instances.extend(object.instances(object.column_to_walk().map(|column| &columns[column]))?);
        let rates = instances.iter().filter(|instance| instance.object.rate).count();
        ensure!(
            instances.len() <= VALUES_MAX && rates <= COUNTERS_MAX,
            "oids selects more than {VALUES_MAX} values or {COUNTERS_MAX} rates: narrow rows, or use several checks"
        );
    }
    Ok(instances)
}
