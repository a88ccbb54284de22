//! One value of a device: its location, its encoding and its expected range or value.

use findings::Findings;
use lictor_plugin::{Result, Status, Thresholds, ensure};
use serde::Deserialize;

use crate::request::{RegisterSpan, Table};

/// The configuration of one value to read: its location, its encoding and its expected range or value.
#[derive(Deserialize)]
pub struct Value {
    #[serde(default)]
    table: Table,
    register: u16,
    #[serde(default)]
    r#type: ValueType,
    #[serde(default)]
    words: Endianness,
    #[serde(default)]
    bytes: Endianness,
    bit: Option<u16>,
    scale: Option<f64>,
    name: Option<String>,
    equals: Option<f64>,
    #[serde(flatten)]
    thresholds: Thresholds,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum ValueType {
    #[default]
    U16,
    I16,
    U32,
    I32,
    U64,
    I64,
    F32,
    F64,
}

/// The order of the registers of a value, or of the bytes of a register.
#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Endianness {
    #[default]
    Big,
    Little,
}

impl Value {
    /// The name in the output and in metrics.
    pub fn name(&self) -> String {
        self.name.clone().unwrap_or_else(|| match (self.table, self.bit) {
            (Table::Coil, _) => format!("coil {}", self.register),
            (Table::Discrete, _) => format!("discrete input {}", self.register),
            (Table::Holding | Table::Input, None) => format!("register {}", self.register),
            (Table::Holding | Table::Input, Some(bit)) => format!("register {} bit {bit}", self.register),
        })
    }

    /// Returns the registers that hold the value. Fails if the settings contradict each other.
    pub fn register_span(&self) -> Result<RegisterSpan> {
        let count = match self.r#type {
            ValueType::U16 | ValueType::I16 => 1,
            ValueType::U32 | ValueType::I32 | ValueType::F32 => 2,
            ValueType::U64 | ValueType::I64 | ValueType::F64 => 4,
        };
        let name = self.name();
        let span = RegisterSpan { table: self.table, first: self.register, count };
        let is_plain = self.r#type == ValueType::U16 && self.bytes == Endianness::Big && self.bit.is_none();
        ensure!(is_plain || !self.table.holds_bits(), "{name} is a single bit: remove type, bytes and bit");
        if let Some(bit) = self.bit {
            ensure!(!matches!(self.r#type, ValueType::F32 | ValueType::F64), "{name}: bit needs an integer type");
            ensure!(bit < 16 * count, "{name}: bit must be 0 to {} for this type", 16 * count - 1);
        }
        ensure!(span.end() <= 1 << 16, "{name} extends beyond the last register, 65535");
        Ok(span)
    }

    /// Decodes and scales the value. `words` holds the contents of the registers that [`Value::register_span`] selects.
    pub fn decode(&self, words: &[u16]) -> f64 {
        let append = |bits: u64, word: &u16| {
            bits << 16 | u64::from(if self.bytes == Endianness::Little { word.swap_bytes() } else { *word })
        };
        let bits = match self.words {
            Endianness::Big => words.iter().fold(0, append),
            Endianness::Little => words.iter().rev().fold(0, append),
        };
        let number = match (self.bit, self.r#type) {
            (Some(bit), _) => (bits >> bit & 1) as f64,
            (None, ValueType::U16 | ValueType::U32 | ValueType::U64) => bits as f64,
            (None, ValueType::I16) => f64::from(bits as i16),
            (None, ValueType::I32) => f64::from(bits as i32),
            (None, ValueType::I64) => bits as i64 as f64,
            // A plain conversion would turn 3.03 into 3.0299999713897705.
            (None, ValueType::F32) => f32::from_bits(bits as u32).to_string().parse().unwrap_or(f64::NAN),
            (None, ValueType::F64) => f64::from_bits(bits),
        };
        findings::scaled(number, self.scale)
    }

    /// Adds an output line and a gauge for the reading `number`. The gauge has the given `labels`.
    pub fn add_to_findings(&self, findings: &mut Findings, number: f64, labels: &[(&str, &str)]) {
        let line = format!("{} is {number}", self.name());
        match self.equals.filter(|expected| number != *expected) {
            Some(expected) => findings.add(Status::Critical, format!("{line}, not {expected}")),
            None => findings.add_threshold_result(line, number, &self.thresholds, ""),
        }
        if number.is_finite() {
            findings.add_gauge("value", number, labels);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn value(mut settings: serde_json::Value) -> Value {
        settings.as_object_mut().unwrap().entry("register").or_insert(0.into());
        serde_json::from_value(settings).unwrap()
    }

    #[test]
    fn each_type_is_decoded_in_each_word_and_byte_order() {
        let cases: [(_, &[u16], f64); 12] = [
            (json!({}), &[0x0102], 258.0),
            (json!({"bytes": "little"}), &[0x0201], 258.0),
            (json!({"type": "i16"}), &[0xfffe], -2.0),
            (json!({"type": "u32"}), &[1, 0], 65536.0),
            (json!({"type": "u32", "words": "little"}), &[1, 0], 1.0),
            (json!({"type": "i64"}), &[0xffff, 0xffff, 0xffff, 0xfffe], -2.0),
            (json!({"type": "f32", "words": "little"}), &[0, 0x4148], 12.5),
            (json!({"type": "f32", "bytes": "little"}), &[0x4841, 0], 12.5),
            (json!({"type": "f32", "words": "little", "bytes": "little"}), &[0, 0x4841], 12.5),
            (json!({"type": "f64"}), &[0x4029, 0, 0, 0], 12.5),
            (json!({"bit": 0}), &[0xfffe], 0.0),
            (json!({"type": "u32", "bit": 17}), &[2, 0], 1.0),
        ];
        for (settings, words, expected) in cases {
            assert_eq!(value(settings.clone()).decode(words), expected, "{settings}");
        }
    }

    #[test]
    fn contradictory_settings_are_rejected() {
        for (settings, expected) in [
            (json!({"bit": 16}), "register 0 bit 16: bit must be 0 to 15 for this type"),
            (json!({"bit": 1, "type": "f32"}), "register 0 bit 1: bit needs an integer type"),
            (json!({"table": "coil", "type": "u32"}), "coil 0 is a single bit: remove type, bytes and bit"),
            (json!({"register": 65535, "type": "u32"}), "register 65535 extends beyond the last register, 65535"),
        ] {
            assert_eq!(value(settings).register_span().unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_scaled_value_equals_the_expected_value_despite_rounding_errors() {
        let value = value(json!({"scale": 0.1, "equals": 0.3}));
        for (word, expected) in [(3, Status::Passing), (4, Status::Critical)] {
            let mut findings = Findings::default();
            value.add_to_findings(&mut findings, value.decode(&[word]), &[]);
            assert_eq!(findings.outcome().status, expected);
        }
    }
}
