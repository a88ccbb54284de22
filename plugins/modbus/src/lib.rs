//! A check that reads values from a Modbus TCP or RTU device and compares them with thresholds. A run opens the
//! connection or serial port once, and sends all its requests through it.

mod request;
mod rtu;
mod tcp;
mod value;

use std::collections::BTreeSet;
use std::time::Duration;

use findings::Findings;
use lictor_plugin::{Context, Outcome, Result, Status, bail, ensure};
use serde::Deserialize;
use serde_json::Map;

use crate::request::{DeviceLink, PausingLink, Rejection};
use crate::value::Value;

#[derive(Deserialize)]
struct Config {
    address: Option<String>,
    timeout_seconds: Option<f64>,
    wait_seconds: Option<f64>,
    take_turns: Option<bool>,
    pause_seconds: Option<f64>,
    serial: Option<rtu::SerialLine>,
    unit: Option<u8>,
    values: Option<Vec<Value>>,
    /// The fields of one [`Value`], written at the top level of the config. A check that reads only one value can use
    /// this form instead of `values`.
    #[serde(flatten)]
    only_value: Map<String, serde_json::Value>,
}

lictor_plugin::check! {
    summary: "Reads registers and coils over Modbus TCP or RTU and checks their values against thresholds.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the device's address and port, usually 502, for Modbus TCP"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    match &config.values {
        Some(values) => check_multiple_values(&config, values),
        None => check_single_value(&config),
    }
}

fn check_single_value(config: &Config) -> Result<Outcome> {
    let value: Value = serde_json::from_value(config.only_value.clone().into()).context("invalid plugin config")?;
    let number = read_numbers(config, std::slice::from_ref(&value))?.remove(0)?;
    let mut findings = Findings::default();
    value.add_to_findings(&mut findings, number, &[]);
    Ok(findings.outcome())
}

fn check_multiple_values(config: &Config, values: &[Value]) -> Result<Outcome> {
    if let Some(key) = config.only_value.keys().next() {
        bail!("{key} has no effect beside values: move it into the entries of values");
    }
    let mut names = BTreeSet::new();
    for name in values.iter().map(Value::name) {
        ensure!(names.insert(name.clone()), "values lists {name} twice: give each entry its own name");
    }
    let mut findings = Findings::default();
    for (value, number) in values.iter().zip(read_numbers(config, values)?) {
        match number {
            Ok(number) => value.add_to_findings(&mut findings, number, &[("name", &value.name())]),
            Err(rejection) => findings.add(Status::Critical, format!("{}: {rejection}", value.name())),
        }
    }
    Ok(findings.outcome())
}

/// Reads `values` from the device. Returns, for each value, its decoded number or the device's rejection.
fn read_numbers(config: &Config, values: &[Value]) -> Result<Vec<Result<f64, Rejection>>> {
    let spans = values.iter().map(Value::register_span).collect::<Result<Vec<_>>>()?;
    let mut link = open_link(config)?;
    if let Some(seconds) = config.pause_seconds {
        link = Box::new(PausingLink { link, pause: Duration::try_from_secs_f64(seconds)? });
    }
    let words = request::read_all(&mut *link, &spans)?;
    Ok(values.iter().zip(words).map(|(value, words)| Ok(value.decode(&words?))).collect())
}

fn open_link(config: &Config) -> Result<Box<dyn DeviceLink>> {
    let Config { timeout_seconds, wait_seconds, take_turns, .. } = *config;
    let unit = config.unit.unwrap_or(1);
    match (&config.address, &config.serial) {
        (Some(address), None) => {
            let timeout = Duration::try_from_secs_f64(timeout_seconds.unwrap_or(3.0))?;
            let wait = Duration::try_from_secs_f64(wait_seconds.unwrap_or(6.0))?;
            Ok(Box::new(tcp::Connection::open(address, unit, take_turns.unwrap_or(true).then_some(wait), timeout)?))
        }
        (None, Some(line)) => {
            let has_tcp_keys = timeout_seconds.or(wait_seconds).is_some() || take_turns.is_some();
            ensure!(
                !has_tcp_keys,
                "for Modbus RTU, set timeout_seconds and wait_seconds in serial, and omit take_turns"
            );
            Ok(Box::new(rtu::Bus::open(line, unit)?))
        }
        _ => bail!("set either address for Modbus TCP or serial for Modbus RTU, but not both"),
    }
}
