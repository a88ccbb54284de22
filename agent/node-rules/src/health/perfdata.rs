//! Reads the Nagios performance data in a script's output, such as `OK | time=12ms;50;100 'free space'=80%`.
//!
//! In the first line, the data is the text after a `|`. If a later line also has a `|`, all output after that `|` is
//! data too. Anything that is not `label=number` is skipped, because most scripts are not Nagios plugins.

use crate::plugin::history::SERIES_MAX;

/// The maximum number of bytes that are searched, counted from the start of a script's output.
pub const OUTPUT_BYTES_MAX: usize = 16 << 10;

/// The maximum length of a label, in bytes.
const LABEL_BYTES_MAX: usize = 128;
/// The maximum length of a label that is used as a metric name, in bytes. With its unit suffix, the name then has at
/// most 64 bytes.
const NAME_BYTES_MAX: usize = 56;
/// The maximum length of a unit, in bytes.
const UNIT_BYTES_MAX: usize = 16;

/// A value of the performance data, converted to its base unit.
#[derive(Clone, Debug, PartialEq)]
pub struct PerfDataValue {
    /// A valid metric name, which ends with the unit if the unit is known.
    pub name: String,
    /// The metric labels, of which there are at most two:
    ///
    /// - `label`: the value's name as the script printed it, such as `Free space` or `/var`. Present only if that text
    ///   had to be changed or replaced to form `name`.
    /// - `unit`: the unit as the script printed it. Present only if the unit is unknown.
    pub labels: Vec<(String, String)>,
    /// The value, which is always finite.
    pub value: f64,
}

/// Returns the first [`SERIES_MAX`] values in `output`. If `is_truncated` is true, the last word of the output is
/// ignored, because that word may end in the middle of a number.
pub fn parse(output: &str, is_truncated: bool) -> Vec<PerfDataValue> {
    let output = if is_truncated { output.trim_end_matches(|c: char| !c.is_whitespace()) } else { output };
    let (first_line, later_lines) = output.split_once('\n').unwrap_or((output, ""));
    let sections = [first_line, later_lines].into_iter().filter_map(|part| Some(part.split_once('|')?.1));
    sections.flat_map(str::lines).flat_map(words).filter_map(parse_perf_value).take(SERIES_MAX).collect()
}

/// Splits a line at whitespace and at `|` characters, except inside single quotes.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    line.split(move |c: char| {
        is_quoted ^= c == '\'';
        (c.is_whitespace() || c == '|') && !is_quoted
    })
}

/// Parses `label=NUMBER[UNIT][;thresholds]`.
fn parse_perf_value(word: &str) -> Option<PerfDataValue> {
    let (label, fields) = word.rsplit_once('=')?;
    let quoted = label.strip_prefix('\'').and_then(|label| label.strip_suffix('\''));
    let label = quoted.map_or_else(|| label.to_owned(), |label| label.replace("''", "'"));
    let (number, unit) = split_number(fields.split(';').next()?.trim_end_matches(','))?;
    if label.is_empty() || label.len() > LABEL_BYTES_MAX || label.contains(char::is_control) {
        return None;
    }
    let mut name = metric_name_for_label(&label);
    let mut labels = if name == label { Vec::new() } else { vec![("label".to_owned(), label)] };
    let (suffix, value) = to_base_unit(number, unit).unwrap_or_else(|| {
        labels.push(("unit".to_owned(), unit.to_owned()));
        ("", number)
    });
    if !name.ends_with(suffix) {
        name.push_str(suffix);
    }
    value.is_finite().then_some(PerfDataValue { name, labels, value })
}

/// Splits text such as `1.5ms` into the number and the unit. Scripts in some locales print a decimal comma.
fn split_number(text: &str) -> Option<(f64, &str)> {
    let (number, unit) = text.split_at(text.rfind(|c: char| c.is_ascii_digit())? + 1);
    let is_unit = unit.len() <= UNIT_BYTES_MAX && unit.chars().all(|c| c.is_alphabetic() || "%°/".contains(c));
    Some((number.replace(',', ".").parse().ok().filter(|_| is_unit)?, unit))
}

/// Derives a metric name from the `label` that the script printed. A suitable label is short, starts with a letter, and
/// has only letters, digits, spaces, `_`, `-` and `.`. Any other label, such as a path, gets the fallback name
/// `"value"`.
fn metric_name_for_label(label: &str) -> String {
    let is_words = label.starts_with(|c: char| c.is_ascii_alphabetic())
        && label.chars().all(|c| c.is_ascii_alphanumeric() || " _-.".contains(c));
    match is_words && label.len() <= NAME_BYTES_MAX {
        true => label.to_ascii_lowercase().replace([' ', '-', '.'], "_"),
        false => "value".to_owned(),
    }
}

/// Converts `number` to the base unit of `unit`. Returns the suffix for the metric name and the converted number, or
/// `None` if the unit is unknown.
fn to_base_unit(number: f64, unit: &str) -> Option<(&'static str, f64)> {
    let bytes = |power: i32| ("_bytes", number * 1024_f64.powi(power));
    Some(match unit {
        "" => ("", number),
        "%" => ("_percent", number),
        "c" => ("_total", number),
        "C" | "°C" => ("_celsius", number),
        "s" => ("_seconds", number),
        "ms" => ("_seconds", number / 1e3),
        "us" => ("_seconds", number / 1e6),
        "B" => bytes(0),
        "kB" | "KB" | "KiB" => bytes(1),
        "MB" | "MiB" => bytes(2),
        "GB" | "GiB" => bytes(3),
        "TB" | "TiB" => bytes(4),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(values: Vec<PerfDataValue>) -> Vec<String> {
        let line = |PerfDataValue { name, labels, value }| {
            labels.iter().fold(format!("{name} {value}"), |line, (label, text)| format!("{line} {label}={text}"))
        };
        values.into_iter().map(line).collect()
    }

    fn parse_and_describe(output: &str) -> Vec<String> {
        describe(parse(output, false))
    }

    #[test]
    fn values_are_converted_to_base_units() {
        assert_eq!(
            parse_and_describe("OK|rta=12.5ms;50;100;0 pl=0%;20;60 used=2KB sent=7c air=-18C load1=0.5 up_seconds=3s"),
            [
                "rta_seconds 0.0125",
                "pl_percent 0",
                "used_bytes 2048",
                "sent_total 7",
                "air_celsius -18",
                "load1 0.5",
                "up_seconds 3"
            ]
        );
    }

    #[test]
    fn unusual_value_names_and_unknown_units_are_kept_as_metric_labels() {
        assert_eq!(
            parse_and_describe("OK | /=1B /var=2B 'Free space'=3% 'it''s a=b'=4 input=230V"),
            [
                "value_bytes 1 label=/",
                "value_bytes 2 label=/var",
                "free_space_percent 3 label=Free space",
                "value 4 label=it's a=b",
                "input 230 unit=V"
            ]
        );
    }

    #[test]
    fn performance_data_is_also_read_after_a_pipe_character_on_a_later_output_line() {
        assert_eq!(parse_and_describe("OK x=9 | a=1\r\ny=9\nz=9 | b=2\nc=3\n"), ["a 1", "b 2", "c 3"]);
        assert_eq!(parse_and_describe("a warning on stderr\nOK | a=1\n"), ["a 1"]);
    }

    #[test]
    fn decimal_commas_and_exponents_are_accepted_and_so_are_commas_between_values() {
        assert_eq!(
            parse_and_describe("OK | a=0,5s;1,0 b=1e-3 c=2, d=.5"),
            ["a_seconds 0.5", "b 0.001", "c 2", "d 0.5"]
        );
    }

    #[test]
    fn repeated_spaces_and_pipe_characters_do_not_become_part_of_a_label() {
        assert_eq!(parse_and_describe("OK |  'a'=1   b=2|c=3"), ["a 1", "b 2", "c 3"]);
    }

    #[test]
    fn an_entry_of_performance_data_is_skipped_unless_its_value_is_a_finite_number() {
        let output = "OK | a=U b= =1 c=1.2.3 d=NaN e=1e999 f=1e308TB g=12:30 h=5) word good=1";
        assert_eq!(parse_and_describe(output), ["good 1"]);
        assert!(parse_and_describe("a=1 b=2\n").is_empty());
    }

    #[test]
    fn the_last_entry_of_performance_data_is_ignored_if_the_output_was_truncated() {
        assert_eq!(describe(parse("OK | a=1 b=12", true)), ["a 1"]);
    }

    #[test]
    fn the_number_of_values_read_from_performance_data_is_bounded() {
        assert_eq!(parse(&format!("OK |{}", " a=1".repeat(SERIES_MAX + 1)), false).len(), SERIES_MAX);
    }
}
