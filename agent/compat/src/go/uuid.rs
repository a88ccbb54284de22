//! Validates UUID strings like HashiCorp's `go-uuid`: 36 characters, any version.

/// Returns the error if `text` is not a valid UUID.
#[must_use]
pub fn uuid_error(text: &str) -> Option<String> {
    if text.len() != 36 {
        return Some("uuid string is wrong length".to_owned());
    }
    let is_dash = |place: usize| matches!(place, 8 | 13 | 18 | 23);
    if text.bytes().enumerate().any(|(place, byte)| is_dash(place) && byte != b'-') {
        return Some("uuid is improperly formatted".to_owned());
    }
    let odd = text.bytes().enumerate().find(|(place, byte)| !is_dash(*place) && !byte.is_ascii_hexdigit());
    odd.map(|(_, byte)| format!("encoding/hex: invalid byte: U+{byte:04X} {:?}", char::from(byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_are_the_same_as_in_go() {
        for (text, fault) in [
            ("40e4a748-2192-161a-0510-9bf59fe950b9", None),
            ("40E4A748-2192-161A-0510-9BF59FE950B9", None),
            ("", Some("uuid string is wrong length")),
            ("40e4a74802192-161a-0510-9bf59fe950b9", Some("uuid is improperly formatted")),
            ("x0e4a748-2192-161a-0510-9bf59fe950b9", Some("encoding/hex: invalid byte: U+0078 'x'")),
            ("ée4a748-2192-161a-0510-9bf59fe950b9", Some("encoding/hex: invalid byte: U+00C3 'Ã'")),
        ] {
            assert_eq!(uuid_error(text).as_deref(), fault, "{text}");
        }
    }
}
