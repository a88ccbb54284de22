//! Combines several measurements into one check result. This crate is a library for the bundled plugins.

use lictor_plugin::{Outcome, Status, Thresholds};

/// The maximum length of device-supplied text in a check's output, in characters.
const TEXT_CHARS_MAX: usize = 200;

/// The output lines and gauges of one run. The line with the worst status decides the check's status.
pub struct Findings {
    lines: Vec<(Status, String)>,
    outcome: Outcome,
}

impl Default for Findings {
    fn default() -> Findings {
        Findings { lines: Vec::new(), outcome: Outcome::passing("") }
    }
}

impl Findings {
    /// Adds a line, which the agent also shows if the run does not finish.
    pub fn add(&mut self, status: Status, line: String) {
        lictor_plugin::progress::found(status, &line);
        self.lines.push((status, line));
    }

    /// Adds a line that describes `value`. If the value crosses a threshold, the line also shows that threshold,
    /// followed by `unit`.
    pub fn add_threshold_result(&mut self, line: String, value: f64, thresholds: &Thresholds, unit: &str) {
        match thresholds.judge(value) {
            (status, Some(limit)) => self.add(status, format!("{line}, {limit}{unit}")),
            (status, None) => self.add(status, line),
        }
    }

    /// Adds a gauge. The agent keeps the first 256 gauges of a run.
    pub fn add_gauge(&mut self, name: &str, value: f64, labels: &[(&str, &str)]) {
        self.outcome = std::mem::replace(&mut self.outcome, Outcome::passing("")).gauge_with(name, value, labels);
    }

    /// Returns the check result. The lines with the worst status come first, so that they survive truncation of the
    /// check's output.
    pub fn outcome(mut self) -> Outcome {
        self.lines.sort_by_key(|(status, _)| std::cmp::Reverse(*status));
        let mut outcome = self.outcome;
        for (status, line) in self.lines {
            outcome.status = outcome.status.max(status);
            if !outcome.output.is_empty() {
                outcome.output.push('\n');
            }
            outcome.output.push_str(&line);
        }
        outcome
    }
}

/// Multiplies a device's number with the configured scale, without the error of binary fractions: 303 times 0.01 is
/// 3.03, and so is not above a threshold of 3.03.
pub fn scaled(number: f64, scale: Option<f64>) -> f64 {
    // A float holds 15 significant digits exactly.
    scale.map_or(number, |scale| format!("{:.14e}", number * scale).parse().unwrap_or(f64::NAN))
}

/// Shortens text from a device and replaces its control characters, so that it stays on one line of the output.
pub fn to_printable_line(text: &str) -> String {
    let mut characters = text.chars().map(|character| if character.is_control() { ' ' } else { character });
    let mut shown: String = characters.by_ref().take(TEXT_CHARS_MAX).collect();
    if characters.next().is_some() {
        shown.push_str("...");
    }
    shown
}

/// Whether `text` matches `pattern`, in which `*` matches any characters.
pub fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_severe_output_line_comes_first_and_decides_the_check_status() {
        let thresholds = Thresholds { warning_above: Some(80.0), critical_above: Some(90.0), ..Default::default() };
        let mut findings = Findings::default();
        for value in [10.0, 95.0, 85.0] {
            findings.add_threshold_result(format!("{value}% used"), value, &thresholds, "%");
        }
        let outcome = findings.outcome();
        assert_eq!(outcome.status, Status::Critical);
        assert_eq!(outcome.output, "95% used, above 90%\n85% used, above 80%\n10% used");
    }

    #[test]
    fn text_from_a_device_is_truncated_and_stripped_of_control_characters() {
        assert_eq!(to_printable_line("a\n\x1b[2Jb"), "a  [2Jb");
        assert_eq!(to_printable_line(&"é".repeat(201)), "é".repeat(200) + "...");
    }

    #[test]
    fn a_star_in_a_pattern_matches_any_characters() {
        for (pattern, text) in [("a", "a"), ("*", ""), ("a*", "ab"), ("*b", "ab"), ("a*c*e", "abcde"), ("a**", "a")] {
            assert!(matches(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("a", "ab"), ("b*", "ab"), ("*a", "ab"), ("a*a", "a"), ("a*c*c", "abc")] {
            assert!(!matches(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn a_scaled_number_equals_its_decimal_form() {
        assert_eq!(scaled(303.0, Some(0.01)), 3.03);
        assert_eq!(scaled(3.0, Some(0.1)), 0.3);
        assert_eq!(scaled(9_007_199_254_740_991.0, None), 9_007_199_254_740_991.0);
    }
}
