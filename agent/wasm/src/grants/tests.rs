//! Tests for parsing and matching grants: addresses, host names, URLs and directories.

use super::*;

#[test]
fn a_network_grant_allows_only_matching_addresses_and_ports() {
    for (grant, inside, outside) in [
        ("10.0.0.0/8:6379", vec!["10.1.2.3:6379", "[::ffff:10.1.2.3]:6379"], vec!["10.1.2.3:6380", "11.0.0.0:6379"]),
        ("10.1.2.3:8000-8100", vec!["10.1.2.3:8000", "10.1.2.3:8100"], vec!["10.1.2.3:7999", "10.1.2.4:8000"]),
        ("[fd00::/8]:443", vec!["[fd12::1]:443"], vec!["[fe00::1]:443", "10.0.0.1:443"]),
        ("[::1]:*", vec!["[::1]:1", "[::1]:65535"], vec!["[::2]:1", "127.0.0.1:1"]),
        ("0.0.0.0/0:*", vec!["192.0.2.1:1"], vec!["[2001:db8::1]:1"]),
        ("[::/0]:*", vec!["[2001:db8::1]:1"], vec!["192.0.2.1:1"]),
        ("[::ffff:10.0.0.0/104]:5", vec!["10.9.9.9:5"], vec!["11.9.9.9:5"]),
    ] {
        let parsed = NetworkGrant::parse(grant).unwrap();
        inside.iter().for_each(|to| assert!(parsed.allows(to.parse().unwrap()), "{grant} {to}"));
        outside.iter().for_each(|to| assert!(!parsed.allows(to.parse().unwrap()), "{grant} {to}"));
        assert_eq!(NetworkGrant::parse(&parsed.to_string()).unwrap(), parsed);
    }
}

#[test]
fn the_error_for_an_invalid_network_grant_includes_the_cause_and_an_example() {
    for (grant, why) in [
        ("10.0.0.0/8", "the port is missing"),
        ("*.example.com:6379", "wildcards are not supported"),
        ("10.0.0:6379", "not a valid IP address, subnet or host name"),
        ("0x7f.0x1:6379", "not a valid IP address, subnet or host name"),
        ("db.example/8:6379", "not a valid IP address, subnet or host name"),
        ("10.0.0.1/8:1", "the subnet address has host bits set"),
        ("10.0.0.0/33:1", "0 to 32"),
        ("10.0.0.0/+8:1", "0 to 32"),
        ("[::/129]:1", "0 to 128"),
        ("::1:80", "enclosed in brackets"),
        ("10.0.0.1:0", "not a port"),
        ("10.0.0.1:65536", "not a port"),
        ("10.0.0.1:080", "not a port"),
        ("10.0.0.1:9-8", "greater than the last"),
        ("", "the port is missing"),
    ] {
        let error = NetworkGrant::parse(grant).unwrap_err().to_string();
        assert!(error.contains(why), "{grant}: {error}");
        assert!(error.contains("10.0.0.0/8:6379"), "{error}");
    }
}

#[test]
fn a_host_name_grant_covers_a_resolved_address_unless_it_is_loopback_or_link_local() {
    let grant = NetworkGrant::parse("DB.example.:5432").unwrap();
    assert_eq!(grant.to_string(), "db.example:5432");
    for (name, to, allowed) in [
        ("db.example", "192.0.2.1:5432", true),
        ("db.example", "192.0.2.1:5433", false),
        ("www.db.example", "192.0.2.1:5432", false),
        ("", "192.0.2.1:5432", false),
        ("db.example", "127.0.0.1:5432", false),
        ("db.example", "[::ffff:169.254.0.1]:5432", false),
    ] {
        assert_eq!(grant.allows_resolved_address(name, to.parse().unwrap()), allowed, "{name} {to}");
    }
}

#[test]
fn the_error_for_an_invalid_grant_starts_with_the_name_of_the_setting() {
    for wrong in ["10.0.0.1:80", "10.0.0.1/8", "*", ""] {
        assert!(GrantedHosts::parse_icmp(wrong).unwrap_err().to_string().starts_with("allow.icmp"), "{wrong}");
    }
    for wrong in ["10.0.0.1:5353", "224.0.0.251", "224.0.0.251:0"] {
        assert!(parse_multicast_grant(wrong).unwrap_err().to_string().starts_with("allow.multicast"), "{wrong}");
    }
    for wrong in ["ttyUSB0", "/dev/../etc/shadow", "/dev/ttyUSB*", ""] {
        assert!(
            parse_exact_path_grant("serial", wrong).unwrap_err().to_string().starts_with("allow.serial"),
            "{wrong}"
        );
    }
}

#[test]
fn a_url_grant_matches_whole_path_segments_on_a_single_host() {
    let grant = UrlGrant::parse("https://API.example.com/v1/").unwrap();
    assert_eq!(grant.to_string(), "https://api.example.com:443/v1");
    for (scheme, host, port, path, allowed) in [
        ("https", "api.example.com", 443, "/v1", true),
        ("https", "api.example.com.", 443, "/v1/a", true),
        ("https", "api.example.com", 443, "/%76%31/a", true),
        ("https", "api.example.com", 443, "/v1a", false),
        ("https", "api.example.com", 443, "/v1/../admin", false),
        ("https", "api.example.com", 443, "/v1/%2E%2e/admin", false),
        ("https", "api.example.com", 443, "/v1/..;/admin", false),
        ("https", "api.example.com", 443, "/v1/a%2fb", false),
        ("https", "api.example.com", 443, "/v1/%zz", false),
        ("https", "api.example.com", 443, "/v1\\..\\admin", false),
        ("http", "api.example.com", 443, "/v1", false),
        ("https", "api.example.com", 8443, "/v1", false),
        ("https", "evil.api.example.com", 443, "/v1", false),
    ] {
        assert_eq!(grant.allows(scheme, host, port, path), allowed, "{scheme} {host} {port} {path}");
    }
    let all = UrlGrant::parse("http://[::1]:8080").unwrap();
    assert!(all.allows("http", "[0::1]", 8080, "/") && all.allows("http", "::1", 8080, "/any/path"));
}

#[test]
fn a_url_grant_accepts_a_host_name_or_an_ip_address() {
    for (grant, shown) in [
        ("http://localhost", "http://localhost:80"),
        ("http://my_host.local.:81", "http://my_host.local:81"),
        ("https://XN--bcher-kva.example", "https://xn--bcher-kva.example:443"),
        ("http://192.0.2.7", "http://192.0.2.7:80"),
        ("http://[FD00:0::1]/a", "http://[fd00::1]:80/a"),
    ] {
        assert_eq!(UrlGrant::parse(grant).unwrap().to_string(), shown);
    }
}

#[test]
fn the_error_for_an_invalid_url_grant_includes_the_cause() {
    for (grant, why) in [
        ("api.example.com/v1", "not a valid URL"),
        ("/v1", "the scheme is missing"),
        ("ftp://example.com", "must be http or https"),
        ("http://user@example.com", "user or password"),
        ("http://*.example.com/", "wildcards"),
        ("http://./", "one name or address"),
        ("http://example.com../", "one name or address"),
        ("http://a!b/", "one name or address"),
        ("http://example.com/?q", "a query or fragment"),
        ("http://example.com/a/../b", ". or .."),
        ("http://example.com:0/", "the port must be"),
        ("http://example.com:99999/", "UR"),
        ("http://9:99999/", "the port must be"),
        ("http://a:a/", "the port must be"),
    ] {
        let error = UrlGrant::parse(grant).unwrap_err().to_string();
        assert!(error.contains(why) && error.contains("http://127.0.0.1:8080"), "{grant}: {error}");
    }
}

#[test]
fn malformed_directory_and_environment_grants_are_rejected() {
    let same = DirectoryGrant::parse("/etc/ssl").unwrap();
    assert_eq!((same.host.to_str(), same.guest.as_str()), (Some("/etc/ssl"), "/etc/ssl"));
    let shown = DirectoryGrant::parse("/srv/data=/data").unwrap();
    assert_eq!((shown.host.to_str(), shown.guest.as_str()), (Some("/srv/data"), "/data"));
    for wrong in ["etc", "/a/../b", "/a=b", "/a=/b/..", ""] {
        assert!(DirectoryGrant::parse(wrong).unwrap_err().to_string().contains("/srv/data=/data"), "{wrong}");
    }
    assert_eq!(parse_environment_grant("HOME"), Ok("HOME".to_owned()));
    for wrong in ["", "A*", "A=B", "A B"] {
        assert!(parse_environment_grant(wrong).unwrap_err().to_string().contains("REDIS_PASSWORD"), "{wrong}");
    }
}

mod property_tests {
    use super::super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// Parsing never panics, and parsed grants round-trip through `Display`.
        #[test]
        fn parsing_arbitrary_text_as_a_grant_never_panics(text in "[\\PC]{0,40}|[0-9a-f:./\\[\\]*%-]{0,40}|https?://[\\PC]{0,30}") {
            if let Ok(grant) = NetworkGrant::parse(&text) {
                prop_assert_eq!(NetworkGrant::parse(&grant.to_string()).unwrap(), grant);
            }
            if let Ok(grant) = UrlGrant::parse(&text) {
                prop_assert_eq!(UrlGrant::parse(&grant.to_string()).unwrap(), grant);
            }
            let _ = DirectoryGrant::parse(&text);
            let _ = parse_environment_grant(&text);
            let _ = GrantedHosts::parse_icmp(&text);
            let _ = parse_multicast_grant(&text);
        }
    }
}

/// Checks that a host name grant does not cover link-local or multicast addresses. The test uses no sockets, so that a
/// regression cannot send a packet to the network.
#[test]
fn a_host_name_grant_does_not_cover_link_local_or_multicast_addresses() {
    let allowed = |address: &str| network::may_resolve_to("api.example", address.parse().unwrap());
    assert_eq!(["169.254.1.1", "224.0.0.1", "fe80::1", "192.0.2.1"].map(allowed), [false, false, false, true]);
}

#[test]
fn an_encoded_slash_needs_a_grant_that_has_it_or_that_covers_the_whole_server() {
    for (grant, path, allowed) in [
        ("/api/queues/%2f", "/api/queues/%2F/orders", true),
        ("/api/queues/%2F", "/api/queues/%2F/a%2Fb", false),
        ("/api/queues/%2F", "/api/queues/other", false),
        ("/api", "/api/queues/%2F", false),
        ("", "/api/queues/%2F", true),
        ("", "/api/..%2Fadmin", false),
    ] {
        let grant = UrlGrant::parse(&format!("http://mq{grant}")).unwrap();
        assert_eq!(grant.allows("http", "mq", 80, path), allowed, "{grant} {path}");
    }
}

#[test]
fn a_limit_can_permit_http_to_a_subnet() {
    let urls = |url| Grants { urls: vec![UrlGrant::parse(url).unwrap()], ..Grants::default() };
    let network = Grants { network: vec![NetworkGrant::parse("10.1.0.0/16:80").unwrap()], ..Grants::default() };
    for (url, expected) in [
        ("http://10.1.2.3/status/ups", [true, true]),
        ("http://[10.1.2.0/24]/status", [true, true]),
        ("http://10.1.2.3/admin", [false, true]),
        ("http://10.1.2.3:81/status", [false, false]),
        ("http://10.2.2.3/status", [false, false]),
        ("http://[10.0.0.0/8]/status", [false, false]),
        ("http://subnet/status", [false, false]),
    ] {
        let limits = [&urls("http://[10.1.0.0/16]/status"), &network];
        assert_eq!(limits.map(|limit| urls(url).first_setting_beyond_limit(limit).is_none()), expected, "{url}");
    }
    for text in ["http://[10.1.0.0/16]:80/a", "https://[fd00::/8]:443", "http://10.1.0.0:80/16"] {
        assert_eq!(UrlGrant::parse(text).unwrap().to_string(), text);
    }
    for text in ["http://[10.1.0.1/16]", "http://[10.1.0.0/16].example", "http://[a/16]"] {
        assert!(UrlGrant::parse(text).unwrap_err().to_string().contains("not a subnet"), "{text}");
    }
}

#[test]
fn a_subnet_without_brackets_gets_a_warning_with_the_right_spelling() {
    let warning = |text| UrlGrant::parse(text).unwrap().subnet_warning();
    assert!(warning("http://10.0.0.0/24").unwrap().ends_with(r#"write "http://[10.0.0.0/24]""#));
    assert!(warning("http://10.0.0.0/24:81/a").unwrap().ends_with(r#"write "http://[10.0.0.0/24]:81/a""#));
    for text in ["http://10.0.0.1/status", "http://10.0.0.1/1", "http://ups/24", "http://[10.0.0.0/24]/24"] {
        assert_eq!(warning(text), None, "{text}");
    }
}
