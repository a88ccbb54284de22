//! Finds the status in the output of a check that has failed without an exit code.
//!
//! A *label* is a status word that states the result, as in `DISK WARNING - 91%`, `CheckLoad WARNING: high` or
//! `disk is WARNING`. The same word in a count, such as `0 CRITICAL`, or in a sentence is no label.

use agent_core::state::tables::Status;

/// How many words at the start of a line may be a label without any punctuation, as in `RPI TEMP WARN 71`.
const LEADING_WORDS_MAX: usize = 4;

#[derive(Clone, Copy, PartialEq)]
enum Label {
    Ok,
    Warning,
    Critical,
    /// Checks of logs quote such lines below their own label.
    Error,
}

/// Returns a warning if that is the worst label in the output. Any other failure is critical.
pub fn status_of_failure(output: &str) -> Status {
    let mut labels = output.lines().filter_map(first_label).filter(|label| *label != Label::Ok);
    match labels.next() == Some(Label::Warning) && labels.all(|label| label != Label::Critical) {
        true => Status::Warning,
        false => Status::Critical,
    }
}

fn first_label(line: &str) -> Option<Label> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    // Performance data follows the bar.
    let mut rest = line.split('|').next().unwrap_or_default();
    let mut position = 0;
    let mut is_leading = true;
    let mut follows_number = false;
    loop {
        rest = rest.trim_start_matches(is_separator);
        let word;
        (word, rest) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
        let label = match word {
            "" => return None,
            "OK" => Some(Label::Ok),
            "WARN" | "WARNING" => Some(Label::Warning),
            "CRIT" | "CRITICAL" | "UNKNOWN" => Some(Label::Critical),
            "ERROR" => Some(Label::Error),
            "Warning" if is_leading => Some(Label::Warning),
            "Critical" | "Unknown" if is_leading && rest.starts_with(':') => Some(Label::Critical),
            _ => None,
        };
        let is_set_off = rest.starts_with([':', ']']) || rest.starts_with(" - ");
        let is_count = follows_number && !is_set_off && !has_value(rest) || is_followed_by_count(rest);
        if label.is_some() && !is_count && (is_leading || is_set_off || rest.trim().is_empty()) {
            return label;
        }
        position += 1;
        is_leading &= position < LEADING_WORDS_MAX && !word.contains(char::is_lowercase);
        follows_number = word.bytes().all(|byte| byte.is_ascii_digit()) && rest.starts_with(' ');
    }
}

/// Whether a number follows, as in `CPU 0 WARN 71`.
fn has_value(rest: &str) -> bool {
    rest.strip_prefix(' ').is_some_and(|value| value.starts_with(|first: char| first.is_ascii_digit()))
}

/// Recognizes `CRITICAL=2` and `CRITICAL: 0, WARNING: 1`, but not `CRITICAL: 0 processes`.
fn is_followed_by_count(rest: &str) -> bool {
    let after_zero = rest.strip_prefix(':').and_then(|rest| rest.trim_start().strip_prefix('0'));
    rest.starts_with('=') || after_zero.is_some_and(|rest| rest.trim().is_empty() || rest.starts_with([',', ';', ')']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_a_warning_if_that_is_its_worst_label() {
        for output in [
            "WARNING: warm",
            "Warning: warm",
            "DISK WARNING - 91%",
            "RPI TEMP: WARN 71",
            "CPU 0 WARN 71",
            "File Age WARNING: 10 seconds old",
            "CheckDisk WARNING: / 91% bytes usage",
            "disk is WARNING|used=91;90;95",
            "sensor 2 WARNING: warm",
            "[WARN] warm",
            "OK: fan\nWARNING: warm",
            "WARNING: 1 warning, 0 critical",
            "WARNING: warm\n0 CRITICAL, 1 WARNING\nsensors: 0 CRITICAL",
            "WARNING: warm\nCRITICAL: 0, WARNING: 1\nCRITICAL=0",
            "LOG WARNING: 1 line matches\nERROR: no paper",
        ] {
            assert_eq!(status_of_failure(output), Status::Warning, "{output}");
        }
    }

    #[test]
    fn any_other_failure_is_critical() {
        for output in [
            "",
            "OK",
            "CRITICAL WARNING light is on",
            "invalid WARNING threshold",
            "WARNINGS CRITICAL - 9",
            "WARNING: warm\nCRITICAL: no fan",
            "WARNING: warm\nPROCS CRITICAL: 0 processes",
            "WARNING: warm\nfan is UNKNOWN",
            "ERROR: no sensor\nWARNING: warm",
            "found 0 WARNING",
        ] {
            assert_eq!(status_of_failure(output), Status::Critical, "{output}");
        }
    }
}
