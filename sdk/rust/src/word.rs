//! Sanitizes catalog data for use in configuration files. Service registrations are untrusted: a special character
//! could end a token, line or block and inject configuration.

use std::net::Ipv6Addr;

/// Replaces every character except ASCII letters, digits, `-`, `_` and `.` with `_`.
pub fn word(name: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    name.chars().map(|letter| if plain(letter) { letter } else { '_' }).collect()
}

/// Formats a sanitized address and a port as `host:port`, with IPv6 addresses in brackets.
pub fn host_and_port(address: &str, port: u16) -> String {
    match address.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{port}"),
        Err(_) => format!("{}:{port}", word(address)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitizing_replaces_special_characters_with_underscores() {
        assert_eq!(word("a; } evil\nb"), "a____evil_b");
        assert_eq!(host_and_port("10.0.0.1;", 80), "10.0.0.1_:80");
        assert_eq!(host_and_port("2001:db8::1", 80), "[2001:db8::1]:80");
    }
}
