//! Settings that several plugin configs share: thresholds for numbers, and conditions for strings.

use serde::Deserialize;

use crate::{Outcome, Result, Status, bail};

/// The four optional thresholds for a number. A value equal to a threshold does not cross it.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Thresholds {
    /// The threshold above which a value is a warning.
    pub warning_above: Option<f64>,
    /// The threshold above which a value is critical.
    pub critical_above: Option<f64>,
    /// The threshold below which a value is a warning.
    pub warning_below: Option<f64>,
    /// The threshold below which a value is critical.
    pub critical_below: Option<f64>,
}

impl Thresholds {
    /// Returns the status for `value`, and a description of the crossed threshold, if any. NaN is critical.
    pub fn judge(&self, value: f64) -> (Status, Option<String>) {
        if value.is_nan() {
            return (Status::Critical, Some("not a number".into()));
        }
        let crossed = [
            (Status::Critical, self.critical_above, "above", value > self.critical_above.unwrap_or(f64::INFINITY)),
            (Status::Critical, self.critical_below, "below", value < self.critical_below.unwrap_or(f64::NEG_INFINITY)),
            (Status::Warning, self.warning_above, "above", value > self.warning_above.unwrap_or(f64::INFINITY)),
            (Status::Warning, self.warning_below, "below", value < self.warning_below.unwrap_or(f64::NEG_INFINITY)),
        ];
        let worst = crossed.into_iter().find(|(.., crossed)| *crossed);
        worst.map_or((Status::Passing, None), |(status, limit, side, _)| {
            (status, Some(format!("{side} {}", limit.unwrap_or_default())))
        })
    }

    /// Returns the outcome for a named value, with output such as `lag is 12, above 10`.
    pub fn outcome(&self, what: &str, value: f64) -> Outcome {
        match self.judge(value) {
            (status, Some(limit)) => Outcome::new(status, format!("{what} is {value}, {limit}")),
            (status, None) => Outcome::new(status, format!("{what} is {value}")),
        }
    }
}

/// The conditions that a value must meet. The value arrives as a string. It can be compared with an expected string, or
/// parsed as a number and compared with thresholds.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Demands {
    /// The required value.
    pub equals: Option<String>,
    /// The thresholds for a numeric value.
    #[serde(flatten)]
    pub thresholds: Thresholds,
}

impl Demands {
    /// Checks `value`, and returns an outcome with output such as `lag is 12, above 10`. `what` names the value in that
    /// output. If the value is a number, it is also reported as a gauge named `value`.
    ///
    /// # Errors
    /// The value differs from the `equals` setting, or that setting is unset and the value is not a number.
    pub fn outcome(&self, what: &str, value: &str) -> Result<Outcome> {
        if let Some(wanted) = self.equals.as_ref().filter(|wanted| *wanted != value) {
            bail!("{what} is {value}, not {wanted}");
        }
        match value.parse::<f64>() {
            Ok(number) => Ok(self.thresholds.outcome(what, number).gauge("value", number)),
            Err(_) if self.equals.is_some() => Ok(Outcome::passing(format!("{what} is {value}"))),
            Err(_) => bail!("{what} is {value:?}, which is not a number: use `equals` to compare strings"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_checked_against_the_expected_string_and_the_thresholds() {
        let limits = Thresholds { warning_above: Some(5.0), ..Default::default() };
        let cases = [
            (None, "7", Ok((Status::Warning, "lag is 7, above 5"))),
            (Some("7"), "7", Ok((Status::Warning, "lag is 7, above 5"))),
            (Some("up"), "up", Ok((Status::Passing, "lag is up"))),
            (Some("up"), "down", Err("lag is down, not up")),
            (None, "up", Err("lag is \"up\", which is not a number: use `equals` to compare strings")),
        ];
        for (equals, value, expected) in cases {
            let demands = Demands { equals: equals.map(str::to_owned), thresholds: limits };
            let found = demands.outcome("lag", value).map(|found| (found.status, found.output));
            let expected = expected.map(|(status, output)| (status, output.to_owned()));
            assert_eq!(found.map_err(|error| error.to_string()), expected.map_err(str::to_owned), "{value}");
        }
    }

    #[test]
    fn the_most_severe_threshold_that_is_crossed_decides_the_status() {
        let limits = Thresholds {
            warning_above: Some(5.0),
            critical_above: Some(10.0),
            critical_below: Some(0.0),
            ..Default::default()
        };
        let cases = [
            (5.0, Status::Passing, None),
            (5.5, Status::Warning, Some("above 5")),
            (10.5, Status::Critical, Some("above 10")),
            (-1.0, Status::Critical, Some("below 0")),
            (f64::NAN, Status::Critical, Some("not a number")),
        ];
        for (value, status, limit) in cases {
            assert_eq!(limits.judge(value), (status, limit.map(str::to_owned)), "{value}");
        }
    }
}
