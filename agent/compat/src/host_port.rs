//! Splits an address into its host and its port, and joins them. The caller validates both.

/// Splits an address that must have a port. The host loses its brackets, and may be empty.
pub fn split_host_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.rsplit_once(':').filter(|_| !address.ends_with(']'))?;
    Some((without_brackets(host), port))
}

/// Splits an address whose port is optional. An IPv6 address without brackets then has no port.
pub fn split_optional_port(address: &str) -> (&str, Option<&str>) {
    match split_host_port(address) {
        Some((host, port)) if !host.contains(':') || address.contains("]:") => (host, Some(port)),
        _ => (without_brackets(address), None),
    }
}

/// Writes `HOST:PORT`, with an IPv6 address in brackets.
pub fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ipv6_address_without_brackets_depends_on_whether_the_port_is_optional() {
        for (address, host, port) in [
            ("db:80", "db", Some("80")),
            ("db:", "db", Some("")),
            (":http", "", Some("http")),
            ("[fe80::1%eth0]:80", "fe80::1%eth0", Some("80")),
            ("db", "db", None),
            ("[::1]", "::1", None),
        ] {
            assert_eq!(split_optional_port(address), (host, port));
            assert_eq!(split_host_port(address), port.map(|port| (host, port)));
        }
        assert_eq!(split_optional_port("fd00::1:80"), ("fd00::1:80", None));
        assert_eq!(split_host_port("fd00::1:80"), Some(("fd00::1", "80")));
    }
}
