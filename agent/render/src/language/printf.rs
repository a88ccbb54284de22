//! Go's `fmt.Sprintf`: text with verbs such as `%-8s` and `%.2f`.

use agent_compat::go::{self, Notation, format_float};
use data_encoding::{HEXLOWER, HEXUPPER};

use super::memory::text_bytes_max;
use super::print::{print_key, print_nested, print_space_separated};
use super::value::Value;

/// The maximum width and precision, as in Go.
const WIDTH_MAX: usize = 1_000_000;

/// Replaces each verb with the next value. Mismatches are reported in the output, as in Go.
#[must_use]
pub fn printf(format: &[u8], values: &[Value]) -> Vec<u8> {
    let mut printer = Printer { values, next: 0, reordered: false, out: Vec::new() };
    let mut rest = format;
    while let Some(place) = rest.iter().position(|byte| *byte == b'%') {
        printer.out.extend_from_slice(&rest[..place]);
        rest = printer.print_next_verb(&rest[place + 1..]);
    }
    printer.out.extend_from_slice(rest);
    if !printer.reordered && printer.next < values.len() {
        printer.print_extra_arguments(&values[printer.next..]);
    }
    printer.out
}

/// The flags, width and precision between `%` and the verb.
#[derive(Clone, Copy, Default)]
struct VerbOptions {
    minus: bool,
    plus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

struct Printer<'a> {
    values: &'a [Value],
    next: usize,
    /// Whether a verb selected its argument by index. If so, unused arguments are not reported.
    reordered: bool,
    out: Vec<u8>,
}

impl Printer<'_> {
    /// Prints one verb and returns the rest of the format.
    fn print_next_verb<'t>(&mut self, text: &'t [u8]) -> &'t [u8] {
        let mut layout = VerbOptions::default();
        let mut rest = text;
        while let Some((flag, after)) = rest.split_first() {
            match flag {
                b'-' => (layout.minus, layout.zero) = (true, false),
                b'+' => layout.plus = true,
                b'#' => layout.sharp = true,
                b' ' => layout.space = true,
                b'0' => layout.zero = !layout.minus,
                _ => break,
            }
            rest = after;
        }
        rest = self.parse_argument_index(rest);
        if rest.starts_with(b"*")
            && let Some(Value::Int(width @ ..0)) = self.values.get(self.next)
        {
            self.next += 1;
            rest = &rest[1..];
            let width = usize::try_from(width.unsigned_abs()).unwrap_or(WIDTH_MAX).min(WIDTH_MAX);
            layout = VerbOptions { minus: true, zero: false, width: Some(width), ..layout };
        } else {
            (layout.width, rest) = self.parse_width_or_precision(rest);
        }
        if let Some(after) = rest.strip_prefix(b".") {
            let after = self.parse_argument_index(after);
            (layout.precision, rest) = self.parse_width_or_precision(after);
            layout.precision = Some(layout.precision.unwrap_or(0));
        }
        rest = self.parse_argument_index(rest);
        let letters = String::from_utf8_lossy(&rest[..rest.len().min(4)]);
        let Some(verb) = letters.chars().next() else {
            self.out.extend_from_slice(b"%!(NOVERB)");
            return rest;
        };
        rest = &rest[verb.len_utf8().min(rest.len())..];
        if verb == '%' {
            self.out.push(b'%');
        } else if let Some(value) = self.values.get(self.next) {
            self.next += 1;
            print_verb(value, verb, layout, &mut self.out);
        } else {
            self.out.extend_from_slice(format!("%!{verb}(MISSING)").as_bytes());
        }
        rest
    }

    /// Parses an optional `[n]`, which selects the next argument.
    fn parse_argument_index<'t>(&mut self, text: &'t [u8]) -> &'t [u8] {
        let Some(inner) = text.strip_prefix(b"[") else { return text };
        let Some(end) = inner.iter().position(|byte| *byte == b']') else { return text };
        if let Some(place) = parse_width_digits(&inner[..end]).and_then(|place| place.checked_sub(1)) {
            (self.next, self.reordered) = (place, true);
        }
        &inner[end + 1..]
    }

    /// Parses a width or precision: a number, or `*` for the next argument.
    fn parse_width_or_precision<'t>(&mut self, text: &'t [u8]) -> (Option<usize>, &'t [u8]) {
        if let Some(rest) = text.strip_prefix(b"*") {
            let size = match self.values.get(self.next) {
                Some(Value::Int(size)) => usize::try_from(*size).ok(),
                _ => None,
            };
            self.next += 1;
            return (size.map(|size| size.min(WIDTH_MAX)), rest);
        }
        let length = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
        (parse_width_digits(&text[..length]), &text[length..])
    }

    fn print_extra_arguments(&mut self, values: &[Value]) {
        self.out.extend_from_slice(b"%!(EXTRA ");
        for (place, value) in values.iter().enumerate() {
            if place > 0 {
                self.out.extend_from_slice(b", ");
            }
            print_with_type(value, &mut self.out);
        }
        self.out.push(b')');
    }
}

fn parse_width_digits(digits: &[u8]) -> Option<usize> {
    std::str::from_utf8(digits).ok()?.parse().ok().map(|size: usize| size.min(WIDTH_MAX))
}

/// Prints a value with its type, for error output.
fn print_with_type(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Absent | Value::Nil => out.extend_from_slice(b"<nil>"),
        value => {
            out.extend_from_slice(format!("{}=", value.type_name()).as_bytes());
            print_nested(value, out);
        }
    }
}

fn print_verb(value: &Value, verb: char, layout: VerbOptions, out: &mut Vec<u8>) {
    if verb == 'T' {
        let name = if matches!(value, Value::Nil | Value::Absent) { "<nil>" } else { value.type_name() };
        return write_padded(name.as_bytes(), layout, out);
    }
    let written = match value {
        Value::Bool(on) if matches!(verb, 't' | 'v') => Some(on.to_string().into_bytes()),
        Value::Int(number) => format_integer_verb(i128::from(*number), verb, &layout),
        Value::Uint(number) => format_integer_verb(i128::from(*number), verb, &layout),
        Value::Float(number) => format_float_verb(*number, verb, &layout),
        Value::Text(text) => format_string_verb(text.bytes(), verb, &layout),
        Value::List(items) => {
            out.push(b'[');
            print_space_separated(items.iter(), out, |item, out| print_verb(item, verb, layout, out));
            out.push(b']');
            return;
        }
        Value::Map(map) => {
            out.extend_from_slice(b"map[");
            print_space_separated(map.entries.iter(), out, |(key, item), out| {
                print_key(key, out);
                out.push(b':');
                print_verb(item, verb, layout, out);
            });
            out.push(b']');
            return;
        }
        Value::Record(record) if verb == 'v' && layout.plus => {
            out.extend_from_slice(b"&{");
            print_space_separated(record.shape.fields.iter().zip(&record.values), out, |(name, item), out| {
                out.extend_from_slice(format!("{name}:").as_bytes());
                print_verb(item, verb, layout, out);
            });
            out.push(b'}');
            return;
        }
        other => {
            let mut written = Vec::new();
            print_nested(other, &mut written);
            (verb == 'v').then_some(written)
        }
    };
    match written {
        Some(written) => write_padded(&written, layout, out),
        None if matches!(value, Value::Absent | Value::Nil) => {
            out.extend_from_slice(format!("%!{verb}(<nil>)").as_bytes());
        }
        None => {
            out.extend_from_slice(format!("%!{verb}(").as_bytes());
            print_with_type(value, out);
            out.push(b')');
        }
    }
}

fn format_integer_verb(number: i128, verb: char, layout: &VerbOptions) -> Option<Vec<u8>> {
    let magnitude = number.unsigned_abs();
    let letter = || u32::try_from(number).ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER);
    let (prefix, digits) = match verb {
        'd' | 'v' => ("", magnitude.to_string()),
        'b' => ("0b", format!("{magnitude:b}")),
        'o' => ("0", format!("{magnitude:o}")),
        'O' => ("0o", format!("{magnitude:o}")),
        'x' => ("0x", format!("{magnitude:x}")),
        'X' => ("0X", format!("{magnitude:X}")),
        'c' => return Some(letter().to_string().into_bytes()),
        'q' => return Some(format!("'{}'", letter()).into_bytes()),
        'U' => return Some(format!("U+{magnitude:04X}").into_bytes()),
        _ => return None,
    };
    let prefix = if layout.sharp || verb == 'O' { prefix } else { "" };
    let digits = zero_pad(&digits, layout.precision.unwrap_or(0));
    Some(with_sign_and_padding(number < 0, &format!("{prefix}{digits}"), layout))
}

fn format_float_verb(number: f64, verb: char, layout: &VerbOptions) -> Option<Vec<u8>> {
    let (notation, precision) = match verb {
        'f' | 'F' => (Notation::Plain, layout.precision.or(Some(6))),
        'e' | 'E' => (Notation::Exponent, layout.precision.or(Some(6))),
        'g' | 'G' | 'v' => (Notation::Shorter, layout.precision),
        _ => return None,
    };
    let mut written = format_float(number.abs(), notation, precision);
    if matches!(verb, 'E' | 'G') {
        written = written.to_uppercase();
    }
    Some(with_sign_and_padding(number.is_sign_negative(), &written, layout))
}

/// Writes the sign, followed by any zero padding and the digits.
fn with_sign_and_padding(negative: bool, digits: &str, layout: &VerbOptions) -> Vec<u8> {
    let sign = match (negative, layout.plus, layout.space) {
        (true, ..) => "-",
        (false, true, _) => "+",
        (false, false, true) => " ",
        (false, false, false) => "",
    };
    let width = if layout.zero { layout.width.unwrap_or(0).saturating_sub(sign.len()) } else { 0 };
    format!("{sign}{}", zero_pad(digits, width)).into_bytes()
}

/// Pads digits with zeros to `width`. The standard library's formatting is limited to a width of 65,535.
fn zero_pad(digits: &str, width: usize) -> String {
    format!("{}{digits}", "0".repeat(width.saturating_sub(digits.len())))
}

fn format_string_verb(bytes: &[u8], verb: char, layout: &VerbOptions) -> Option<Vec<u8>> {
    let short = |bytes: &[u8]| match layout.precision {
        None => bytes.to_vec(),
        Some(length) => String::from_utf8_lossy(bytes).chars().take(length).collect::<String>().into_bytes(),
    };
    let hexadecimal = |upper: bool| Some(if upper { HEXUPPER } else { HEXLOWER }.encode(&short(bytes)).into_bytes());
    match verb {
        'v' if layout.sharp => Some(go::quote(&String::from_utf8_lossy(bytes)).into_bytes()),
        's' | 'v' => Some(short(bytes)),
        'q' => Some(go::quote(&String::from_utf8_lossy(&short(bytes))).into_bytes()),
        'x' => hexadecimal(false),
        'X' => hexadecimal(true),
        _ => None,
    }
}

/// Pads a field to its width, counted in characters.
fn write_padded(written: &[u8], layout: VerbOptions, out: &mut Vec<u8>) {
    // Stop writing once the output exceeds the size limit, so that a long list of wide fields cannot exhaust memory.
    // The output size is otherwise checked only after formatting has finished.
    if out.len() > text_bytes_max() {
        return;
    }
    let length = String::from_utf8_lossy(written).chars().count();
    let missing = layout.width.unwrap_or(0).saturating_sub(length);
    let filling = std::iter::repeat_n(if layout.zero { b'0' } else { b' ' }, missing);
    match layout.minus {
        true => {
            out.extend_from_slice(written);
            out.extend(filling);
        }
        false => {
            out.extend(filling);
            out.extend_from_slice(written);
        }
    }
}
