//! Validates the metrics of a check against the rules of `wit/check.wit`, and explains each violation.

use crate::bindings::exports::lictor::plugin::check;
use crate::{Metric, MetricKind};

/// The maximum number of metrics per check.
const METRICS_MAX: usize = agent_node_rules::plugin::history::SERIES_MAX;
/// The maximum size of a metric name, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// The maximum number of labels per metric.
const LABELS_MAX: usize = 8;
/// The maximum size of a label name or value, in bytes.
const LABEL_BYTES_MAX: usize = 128;
/// The labels that the agent adds to every metric.
const RESERVED_LABELS: [&str; 2] = ["plugin", "check"];
/// The maximum number of invalid metrics per run that get an error message.
const ERROR_MESSAGES_MAX: usize = 4;

/// Returns the valid metrics, and sentences that explain why the others were not recorded.
pub(crate) fn validate(metrics: Vec<check::Metric>) -> (Vec<Metric>, Vec<String>) {
    let count = metrics.len();
    let mut valid = Vec::new();
    let mut errors = Vec::new();
    for metric in metrics.into_iter().take(METRICS_MAX) {
        match first_violated_rule(&metric) {
            None => valid.push(metric_from_guest(metric)),
            Some(rule) => {
                let name = &metric.name[..metric.name.floor_char_boundary(2 * NAME_BYTES_MAX)];
                errors.push(format!("The metric {name:?} was not recorded: {rule}."));
            }
        }
    }
    errors.truncate(ERROR_MESSAGES_MAX);
    if count > METRICS_MAX {
        errors.push(format!("Only the first {METRICS_MAX} of {count} metrics were recorded."));
    }
    (valid, errors)
}

/// Returns the first rule that a metric violates.
fn first_violated_rule(check::Metric { name, kind, value, labels }: &check::Metric) -> Option<String> {
    let is_repeated = |label: &String| labels.iter().filter(|(other, _)| other == label).count() > 1;
    Some(if !is_identifier(name, NAME_BYTES_MAX) {
        format!("a name must have 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and _")
    } else if !value.is_finite() {
        format!("its value is {value}")
    } else if matches!(kind, check::Kind::Counter) && *value < 0.0 {
        "a counter cannot decrease".to_owned()
    } else if labels.len() > LABELS_MAX {
        format!("it has more than {LABELS_MAX} labels")
    } else if !labels.iter().all(|(label, _)| is_identifier(label, LABEL_BYTES_MAX)) {
        format!("a label's name must have 1 to {LABEL_BYTES_MAX} characters of a-z, 0-9 and _")
    } else if labels.iter().any(|(label, _)| RESERVED_LABELS.contains(&label.as_str()) || is_repeated(label)) {
        "a label cannot appear twice, and the agent adds the labels plugin and check".to_owned()
    } else {
        let (label, _) = labels.iter().find(|(_, value)| value.len() > LABEL_BYTES_MAX)?;
        format!("the value of its label {label} is longer than {LABEL_BYTES_MAX} bytes")
    })
}

fn is_identifier(text: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len()) && text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

fn metric_from_guest(check::Metric { name, kind, value, labels }: check::Metric) -> Metric {
    let kind = match kind {
        check::Kind::Gauge => MetricKind::Gauge,
        check::Kind::Counter => MetricKind::Counter,
    };
    Metric { name, kind, value, labels }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gauge(name: &str, labels: &[(&str, &str)]) -> check::Metric {
        let labels = labels.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect();
        check::Metric { name: name.to_owned(), kind: check::Kind::Gauge, value: -1.0, labels }
    }

    #[test]
    fn an_invalid_metric_is_rejected_with_the_reason_and_valid_metrics_are_kept() {
        for (metric, explanation) in [
            (gauge("airTemp", &[]), "\"airTemp\" was not recorded: a name must have"),
            (check::Metric { value: f64::NAN, ..gauge("a", &[]) }, "its value is NaN"),
            (check::Metric { kind: check::Kind::Counter, ..gauge("a", &[]) }, "cannot decrease"),
            (gauge("a", &[("b", ""); 9]), "more than 8 labels"),
            (gauge("a", &[("B", "")]), "a label's name must have"),
            (gauge("a", &[("b", ""), ("b", "")]), "cannot appear twice"),
            (gauge("a", &[("check", "other")]), "the agent adds the labels"),
            (gauge("a", &[("b", &"x".repeat(129))]), "label b is longer"),
        ] {
            let (valid, errors) = validate(vec![metric, gauge("good", &[("b", "c")])]);
            assert!(valid.len() == 1 && errors.len() == 1 && errors[0].contains(explanation), "{errors:?}");
        }
    }

    #[test]
    fn excess_metrics_are_dropped_and_the_error_says_how_many_were_submitted() {
        let (valid, errors) = validate(vec![gauge("a", &[]); 300]);
        assert_eq!((valid.len(), errors), (256, vec!["Only the first 256 of 300 metrics were recorded.".to_owned()]));
    }
}
