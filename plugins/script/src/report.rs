//! The functions with which a script reports its status and metrics.

use std::cell::RefCell;
use std::rc::Rc;

use findings::Findings;
use lictor_plugin::{Outcome, Result, Status, Thresholds, ensure};
use rquickjs::Object;

use crate::call::{Argument, Call, define_function};

/// The maximum length of the name of a metric or label.
const NAME_BYTES_MAX: usize = 64;

pub type SharedReport = Rc<RefCell<Report>>;

/// What a script has reported so far.
#[derive(Default)]
pub struct Report {
    findings: Findings,
    counters: Vec<Metric>,
    has_status: bool,
}

impl Report {
    pub fn add_line(&mut self, status: Status, line: String) {
        self.findings.add(status, line);
        self.has_status = true;
    }

    /// Adds a line that does not count as the script's own verdict.
    pub fn add_note(&mut self, status: Status, line: String) {
        self.findings.add(status, line);
    }

    fn add_gauge(&mut self, gauge: &Metric) {
        self.findings.add_gauge(&gauge.name, gauge.value, &gauge.labels());
    }

    /// Returns the check's result. Fails if the script reported no status, because such a script may have checked
    /// nothing.
    pub fn into_outcome(self) -> Result<Outcome> {
        ensure!(self.has_status, "the script reported no status: call measure(), passing(), warning() or critical()");
        let add_counter =
            |outcome: Outcome, counter: &Metric| outcome.counter_with(&counter.name, counter.value, &counter.labels());
        Ok(self.counters.iter().fold(self.findings.outcome(), add_counter))
    }
}

/// Defines `passing`, `warning`, `critical`, `measure`, `gauge` and `counter`.
///
/// Each function converts its arguments before it calls `borrow_mut` on `report`. A conversion can run script code that
/// calls these functions again, and a second borrow would panic.
pub fn define_functions(globals: &Object<'_>, report: &SharedReport) -> Result<()> {
    for (name, status) in [("passing", Status::Passing), ("warning", Status::Warning), ("critical", Status::Critical)] {
        let report = report.clone();
        define_function(globals, name, move |call| {
            call.format_arguments().map(|line| report.borrow_mut().add_line(status, line))
        })?;
    }
    type MetricFunction = fn(&Call<'_>, &SharedReport) -> Result<()>;
    for (name, function) in [
        ("measure", report_gauge_with_thresholds as MetricFunction),
        ("gauge", report_gauge),
        ("counter", report_counter),
    ] {
        let report = report.clone();
        define_function(globals, name, move |call| function(call, &report))?;
    }
    Ok(())
}

fn report_gauge_with_thresholds(call: &Call<'_>, report: &SharedReport) -> Result<()> {
    let gauge = Metric::from_arguments(call, 3)?;
    let thresholds = read_thresholds(&call.argument(2, "thresholds"))?;
    let Outcome { status, output, .. } = thresholds.outcome(&gauge.title(), gauge.value);
    let mut report = report.borrow_mut();
    report.add_line(status, output);
    report.add_gauge(&gauge);
    Ok(())
}

fn report_gauge(call: &Call<'_>, report: &SharedReport) -> Result<()> {
    let gauge = Metric::from_arguments(call, 2)?;
    report.borrow_mut().add_gauge(&gauge);
    Ok(())
}

fn report_counter(call: &Call<'_>, report: &SharedReport) -> Result<()> {
    let counter = Metric::from_arguments(call, 2)?;
    ensure!(counter.value >= 0.0, call.argument(1, &counter.name).mismatch_error("zero or more"));
    report.borrow_mut().counters.push(counter);
    Ok(())
}

struct Metric {
    name: String,
    value: f64,
    labels: Vec<(String, String)>,
}

impl Metric {
    fn from_arguments(call: &Call<'_>, labels_position: usize) -> Result<Metric> {
        let (name, value) = read_name_and_value(call)?;
        let labels = call.argument(labels_position, "labels").fields()?.into_iter();
        let labels = labels
            .map(|(label, value)| Ok((validate_metric_or_label_name(label)?, value.text()?)))
            .collect::<Result<_>>()?;
        Ok(Metric { name, value, labels })
    }

    fn labels(&self) -> Vec<(&str, &str)> {
        self.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())).collect()
    }

    /// The name and the labels, as in `volts phase=1`.
    fn title(&self) -> String {
        let labels: String = self.labels.iter().map(|(label, value)| format!(" {label}={value}")).collect();
        findings::to_printable_line(&format!("{}{labels}", self.name))
    }
}

fn read_name_and_value(call: &Call<'_>) -> Result<(String, f64)> {
    let name = validate_metric_or_label_name(call.argument(0, "the name").text()?)?;
    let value = call.argument(1, &name).number()?;
    Ok((name, value))
}

/// Validates the name of a metric or label. The agent validates names too, but its error cannot include the script's
/// line number.
fn validate_metric_or_label_name(name: String) -> Result<String> {
    let has_valid_characters = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    ensure!(
        has_valid_characters && (1..=NAME_BYTES_MAX).contains(&name.len()),
        "{name:?} cannot name a metric or label: use 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and _"
    );
    Ok(name)
}

fn read_thresholds(argument: &Argument<'_>) -> Result<Thresholds> {
    let mut thresholds = Thresholds::default();
    for (key, value) in argument.fields()? {
        match key.as_str() {
            "warning_above" => thresholds.warning_above = Some(value.number()?),
            "warning_below" => thresholds.warning_below = Some(value.number()?),
            "critical_above" => thresholds.critical_above = Some(value.number()?),
            "critical_below" => thresholds.critical_below = Some(value.number()?),
            _ => value.fail_with_unknown_field("warning_above, warning_below, critical_above or critical_below")?,
        }
    }
    Ok(thresholds)
}
