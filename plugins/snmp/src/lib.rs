//! A check that reads OIDs with one SNMP GET request, and compares their values or rates with thresholds.

mod client;
mod keys;
mod rate;
mod usm;
mod value;

use std::collections::BTreeSet;
use std::time::Instant;

use findings::{Findings, to_printable_line};
use lictor_plugin::{Context, Outcome, Result, Status, Thresholds, anyhow, bail, ensure, state};
use rasn::types::ObjectIdentifier;
use serde::{Deserialize, Serialize};

use crate::rate::{Rate, Sample};
use crate::value::Value;

#[derive(Deserialize)]
struct Config {
    #[serde(flatten)]
    device: client::Device,
    oids: Vec<Object>,
}

/// An OID and its expected value.
#[derive(Default, Deserialize)]
struct Object {
    oid: String,
    name: Option<String>,
    #[serde(default)]
    rate: bool,
    scale: Option<f64>,
    equals: Option<String>,
    contains: Option<String>,
    #[serde(flatten)]
    thresholds: Thresholds,
}

/// The state that is saved between runs.
#[derive(Default, Deserialize, Serialize)]
struct SavedState {
    keys: Option<keys::Keys>,
    sample: Option<Sample>,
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
    let mut oids = parse_oids(&config.oids)?;
    if has_rates {
        oids.push(ObjectIdentifier::new_unchecked(rate::UPTIME_OID.into()));
    }
    let started = Instant::now();
    let values = client::get(&config.device, &oids, &mut saved.keys)?;
    let mut findings = Findings::default();
    findings.gauge("seconds", started.elapsed().as_secs_f64(), &[]);
    let mut rates = Vec::new();
    if has_rates {
        let sample = Sample::of(&values)?;
        rates = sample.rates_since(saved.sample.as_ref());
        saved.sample = Some(sample);
    }
    for (index, (object, value)) in config.oids.iter().zip(&values).enumerate() {
        let checked = match (value, rates.get(index)) {
            (Value::Missing, _) => Err(anyhow!("does not exist on the device, or is not readable")),
            (_, Some(rate)) if object.rate => object.check_rate(&mut findings, *rate),
            _ => object.check_value(&mut findings, value),
        };
        if let Err(problem) = checked {
            findings.add(Status::Critical, format!("{} {problem}", object.name()));
        }
    }
    Ok(findings.outcome())
}

fn parse_oids(objects: &[Object]) -> Result<Vec<ObjectIdentifier>> {
    let mut names = BTreeSet::new();
    let mut oids = Vec::new();
    for object @ Object { oid, rate, equals, contains, .. } in objects {
        let name = object.name();
        ensure!(names.insert(name), "oids lists {name} twice: give each entry its own name");
        ensure!(!rate || (equals.is_none() && contains.is_none()), "{name}: a rate cannot use equals or contains");
        let arcs: Option<Vec<u32>> = oid.trim_start_matches('.').split('.').map(|arc| arc.parse().ok()).collect();
        let parsed = arcs.and_then(ObjectIdentifier::new);
        oids.push(parsed.with_context(|| format!("{oid} is not a numeric OID such as 1.3.6.1.2.1.1.3.0"))?);
    }
    Ok(oids)
}

/// The errors of these methods continue a sentence that starts with the object's name.
impl Object {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.oid)
    }

    fn check_value(&self, findings: &mut Findings, value: &Value) -> Result<()> {
        let text = value.to_string();
        let number = text.trim().parse().ok().filter(|number: &f64| number.is_finite());
        let number = number.map(|number| number * self.scale.unwrap_or(1.0));
        if let Some(number) = number {
            findings.gauge("value", number, &[("name", self.name())]);
        }
        let shown = to_printable_line(&text);
        if let Some(expected) = self.equals.as_ref().filter(|expected| **expected != text) {
            bail!("is {shown:?}, not {expected:?}");
        }
        if let Some(expected) = self.contains.as_ref().filter(|expected| !text.contains(*expected)) {
            bail!("is {shown:?}, which does not contain {expected:?}");
        }
        let Thresholds { warning_above, critical_above, warning_below, critical_below } = self.thresholds;
        let needs_number =
            warning_above.or(critical_above).or(warning_below).or(critical_below).or(self.scale).is_some();
        match number {
            Some(number) => {
                let shown = if self.scale.is_some() { format_rounded(number) } else { shown };
                findings.add_threshold_result(format!("{} is {shown}", self.name()), number, &self.thresholds, "");
            }
            None if needs_number => bail!("is {shown:?}, which is not a number"),
            None => findings.add(Status::Passing, format!("{} is {shown:?}", self.name())),
        }
        Ok(())
    }

    fn check_rate(&self, findings: &mut Findings, rate: Rate) -> Result<()> {
        let name = self.name();
        match rate {
            Rate::PerSecond(rate) => {
                let rate = rate * self.scale.unwrap_or(1.0);
                findings.add_threshold_result(
                    format!("{name} is {} per second", format_rounded(rate)),
                    rate,
                    &self.thresholds,
                    "",
                );
                findings.gauge("rate", rate, &[("name", name)]);
            }
            Rate::FirstSample => findings.add(Status::Passing, format!("{name} has no rate until the next run")),
            Rate::ClockStopped => {
                findings.add(Status::Warning, format!("{name} has no rate: sysUpTime did not advance"))
            }
            Rate::NotCounter => bail!("is not a Counter32 or Counter64: remove rate"),
        }
        Ok(())
    }
}

/// Formats a number with at most 6 decimal places, which hides the rounding errors of scaled values.
fn format_rounded(number: f64) -> String {
    format!("{number:.6}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_apply_to_a_string_only_if_it_is_numeric() {
        let thresholds = Thresholds { warning_above: Some(30.0), ..Default::default() };
        let object = Object { oid: "t".into(), scale: Some(0.1), thresholds, ..Default::default() };
        let mut findings = Findings::default();
        object.check_value(&mut findings, &Value::Text("303".into())).unwrap();
        assert_eq!(findings.outcome().output, "t is 30.3, above 30");
        for text in ["hot", "NaN", "-inf", ""] {
            let error = object.check_value(&mut Findings::default(), &Value::Text(text.into())).unwrap_err();
            assert_eq!(error.to_string(), format!("is {text:?}, which is not a number"));
        }
    }
}
