//! The values in an SNMP response, and their formatting as text.

use std::fmt;
use std::net::Ipv4Addr;

use rasn_smi::v2::{ApplicationSyntax, ObjectSyntax, SimpleSyntax};
use rasn_snmp::v2::VarBindValue;

/// The value of an OID.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The OID does not exist, or is outside the client's view.
    Missing,
    Counter32(u32),
    Counter64(u64),
    /// A duration in hundredths of a second.
    TimeTicks(u32),
    /// A value of any other type, as text. Numbers are in decimal.
    Text(String),
}

impl From<VarBindValue> for Value {
    fn from(value: VarBindValue) -> Value {
        let VarBindValue::Value(value) = value else { return Value::Missing };
        Value::Text(match value {
            ObjectSyntax::Simple(SimpleSyntax::Integer(number)) => match i128::try_from(&number) {
                Ok(number) => number.to_string(),
                Err(_) => "an integer that is out of range".into(),
            },
            ObjectSyntax::Simple(SimpleSyntax::String(bytes)) => format_snmp_string(&bytes),
            ObjectSyntax::Simple(SimpleSyntax::ObjectId(oid)) => oid.to_string(),
            ObjectSyntax::ApplicationWide(value) => match value {
                ApplicationSyntax::Counter(counter) => return Value::Counter32(counter.0),
                ApplicationSyntax::BigCounter(counter) => return Value::Counter64(counter.0),
                ApplicationSyntax::Ticks(ticks) => return Value::TimeTicks(ticks.0),
                ApplicationSyntax::Unsigned(gauge) => gauge.0.to_string(),
                ApplicationSyntax::Address(address) => Ipv4Addr::from(*address.0).to_string(),
                ApplicationSyntax::Arbitrary(opaque) => match *opaque.as_ref() {
                    // Net-SNMP's encoding of a float.
                    [0x9f, 0x78, 4, a, b, c, d] => f32::from_be_bytes([a, b, c, d]).to_string(),
                    _ => format_hex(opaque.as_ref()),
                },
            },
        })
    }
}

impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Missing => formatter.write_str("missing"),
            Value::Counter32(number) | Value::TimeTicks(number) => number.fmt(formatter),
            Value::Counter64(number) => number.fmt(formatter),
            Value::Text(text) => text.fmt(formatter),
        }
    }
}

/// Formats an SNMP string as text, without the trailing NUL byte that some devices add. Binary strings, such as MAC
/// addresses, are shown in hexadecimal.
fn format_snmp_string(bytes: &[u8]) -> String {
    let content = bytes.strip_suffix(&[0]).filter(|content| !content.is_empty()).unwrap_or(bytes);
    match str::from_utf8(content) {
        Ok(text) if text.chars().all(|character| !character.is_control() || character.is_ascii_whitespace()) => {
            text.into()
        }
        _ => format_hex(bytes),
    }
}

fn format_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_strings_are_formatted_as_hexadecimal() {
        assert_eq!(format_snmp_string(b"eth0\0"), "eth0");
        assert_eq!(format_snmp_string("Küche\r\n".as_bytes()), "Küche\r\n");
        assert_eq!(format_snmp_string(b"\x00\x1b\x21\xaa\xbb\x00"), "00:1b:21:aa:bb:00");
        assert_eq!(format_snmp_string(b"\x1b[2J"), "1b:5b:32:4a");
    }
}
