//! The entries of the `oids` setting. Each entry selects one or more values on the device, and sets the thresholds or
//! text to check them against.

use std::collections::BTreeSet;

use findings::{Findings, matches, to_printable_line};
use lictor_plugin::{Result, Status, Thresholds, bail, ensure};
use rasn::types::ObjectIdentifier;
use serde::Deserialize;

use crate::oid::{self, format_arcs};
use crate::query::Column;
use crate::rate::RateOutcome;
use crate::value::Value;

/// The agent's limit on the size of a metric's label, in bytes.
const LABEL_BYTES_MAX: usize = 128;

/// An OID or a table column, and its expected value.
#[derive(Default, Deserialize)]
pub struct Object {
    oid: String,
    name: Option<String>,
    rows: Option<String>,
    row_names: Option<String>,
    #[serde(default)]
    pub rate: bool,
    scale: Option<f64>,
    equals: Option<String>,
    contains: Option<String>,
    #[serde(flatten)]
    thresholds: Thresholds,
}

/// A single value to check: the OID of an `Object`, or one row if the `Object` is a table column.
pub struct ObjectInstance<'a> {
    pub object: &'a Object,
    pub oid: ObjectIdentifier,
    /// The name of the row, if the object is a column.
    row: Option<String>,
}

impl Object {
    /// The name in the output and in metrics.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.oid)
    }

    /// Rejects settings that contradict each other.
    pub fn validate(&self) -> Result<()> {
        let compares_text = self.equals.is_some() || self.contains.is_some();
        ensure!(!self.rate || !compares_text, "{}: a rate cannot use equals or contains", self.name());
        Ok(())
    }

    /// The column to walk for the object's rows, or `None` if the object is a single value.
    pub fn column_to_walk(&self) -> Option<&str> {
        self.row_names.as_deref().or(self.rows.as_ref().map(|_| self.oid.as_str()))
    }

    /// The pattern that selects rows by their name.
    fn row_pattern(&self) -> &str {
        self.rows.as_deref().unwrap_or("*")
    }

    /// Returns the output line for an object that has no value on the device.
    pub fn describe_absence(&self) -> String {
        match self.column_to_walk() {
            Some(_) => format!("{} has no readable row that matches {:?}", self.name(), self.row_pattern()),
            None => format!("{} does not exist on the device, or is not readable", self.name()),
        }
    }

    /// Returns the values to read. `column` is the result of walking [`Object::column_to_walk`].
    pub fn instances(&self, column: Option<&Column>) -> Result<Vec<ObjectInstance<'_>>> {
        let oid = oid::parse(&self.oid)?;
        let Some(column) = column else { return Ok(vec![ObjectInstance { object: self, oid, row: None }]) };
        let mut instances = Vec::new();
        let mut used_names = BTreeSet::new();
        for (index, value) in column {
            let name = if self.row_names.is_some() { value.to_string() } else { format_arcs(index) };
            if matches(self.row_pattern(), &name) {
                let mut row = to_printable_line(&name);
                row.truncate(row.floor_char_boundary(LABEL_BYTES_MAX / 2));
                // Append the index to an empty or duplicate row name, because each row needs its own metric.
                if row.is_empty() || !used_names.insert(row.clone()) {
                    row = format!("{row}#{}", format_arcs(index));
                    row.truncate(row.floor_char_boundary(LABEL_BYTES_MAX));
                }
                let oid = ObjectIdentifier::new_unchecked([&oid[..], index].concat().into());
                instances.push(ObjectInstance { object: self, oid, row: Some(row) });
            }
        }
        Ok(instances)
    }
}

/// These methods return error messages such as "is not a number". The caller puts the instance's name in front.
impl ObjectInstance<'_> {
    /// The name in the output.
    pub fn name(&self) -> String {
        match &self.row {
            Some(row) => format!("{} of {row}", self.object.name()),
            None => self.object.name().to_owned(),
        }
    }

    fn add_gauge(&self, findings: &mut Findings, name: &str, number: f64) {
        let mut labels = vec![("name", self.object.name())];
        labels.extend(self.row.as_deref().map(|row| ("row", row)));
        findings.add_gauge(name, number, &labels);
    }

    /// Checks `value` against the configured `equals`, `contains` and thresholds.
    pub fn check_value(&self, findings: &mut Findings, value: &Value) -> Result<()> {
        let Object { scale, equals, contains, thresholds, .. } = self.object;
        let text = value.to_string();
        let number = text.trim().parse().ok().filter(|number: &f64| number.is_finite());
        let number = number.map(|number| findings::scaled(number, *scale));
        if let Some(number) = number {
            self.add_gauge(findings, "value", number);
        }
        let shown = to_printable_line(&text);
        if let Some(expected) = equals.as_ref().filter(|expected| **expected != text) {
            bail!("is {shown:?}, not {expected:?}");
        }
        if let Some(expected) = contains.as_ref().filter(|expected| !text.contains(*expected)) {
            bail!("is {shown:?}, which does not contain {expected:?}");
        }
        let needs_number = has_any_limit(thresholds) || scale.is_some();
        match number {
            Some(number) => {
                let shown = if scale.is_some() { number.to_string() } else { shown };
                findings.add_threshold_result(format!("{} is {shown}", self.name()), number, thresholds, "");
            }
            None if needs_number => bail!("is {shown:?}, which is not a number"),
            None => findings.add(Status::Passing, format!("{} is {shown:?}", self.name())),
        }
        Ok(())
    }

    /// Compares a rate with the object's thresholds.
    pub fn check_counter_rate(&self, findings: &mut Findings, rate: RateOutcome) -> Result<()> {
        let name = self.name();
        match rate {
            RateOutcome::PerSecond(rate) => {
                // The thresholds apply to the number that the output shows.
                let rate = (rate * self.object.scale.unwrap_or(1.0) * 1e6).round() / 1e6;
                let line = format!("{name} is {rate} per second");
                findings.add_threshold_result(line, rate, &self.object.thresholds, "");
                self.add_gauge(findings, "rate", rate);
            }
            RateOutcome::FirstSample => {
                let status = if has_any_limit(&self.object.thresholds) { Status::Warning } else { Status::Passing };
                findings.add(status, format!("{name} has no rate until the next run"));
            }
            RateOutcome::ClockStopped => {
                findings.add(Status::Warning, format!("{name} has no rate: sysUpTime did not advance"))
            }
            RateOutcome::NotCounter => bail!("is not a Counter32 or Counter64: remove rate"),
        }
        Ok(())
    }
}

fn has_any_limit(Thresholds { warning_above, critical_above, warning_below, critical_below }: &Thresholds) -> bool {
    [warning_above, critical_above, warning_below, critical_below].iter().any(|limit| limit.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_apply_to_a_string_only_if_it_is_numeric() {
        let thresholds = Thresholds { warning_above: Some(30.0), ..Default::default() };
        let object = Object { oid: "1.3".into(), scale: Some(0.1), thresholds, ..Default::default() };
        let instance = object.instances(None).unwrap().remove(0);
        let mut findings = Findings::default();
        instance.check_value(&mut findings, &Value::Text("303".into())).unwrap();
        assert_eq!(findings.outcome().output, "1.3 is 30.3, above 30");
        for text in ["hot", "NaN", "-inf", ""] {
            let error = instance.check_value(&mut Findings::default(), &Value::Text(text.into())).unwrap_err();
            assert_eq!(error.to_string(), format!("is {text:?}, which is not a number"));
        }
    }

    #[test]
    fn an_empty_or_duplicate_row_name_gets_the_row_index_as_a_suffix() {
        let object = Object { oid: "1.3".into(), row_names: Some("1.4".into()), ..Default::default() };
        let column = [(1, "fan"), (2, "fan"), (3, "")].map(|(index, name)| (vec![index], Value::Text(name.into())));
        let names: Vec<_> = object.instances(Some(&column.into())).unwrap().iter().map(ObjectInstance::name).collect();
        assert_eq!(names, ["1.3 of fan", "1.3 of fan#2", "1.3 of #3"]);
    }
}
