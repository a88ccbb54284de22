//! Tests that expressions give the same results as in Consul 1.8.7, on a host with the addresses in
//! `sample_interfaces`.

use agent_compat::cidr::Cidr;
use proptest::collection::vec;
use proptest::prelude::*;

use super::address_predicate::{BROADCAST, LOOPBACK, MULTICAST, NETWORKS_BY_RFC, NON_FORWARDABLE_NETWORKS};
use super::*;

const UP_BROADCAST_MULTICAST_FLAGS: u32 = UP | BROADCAST | MULTICAST;

fn sample_interfaces() -> Vec<Interface> {
    let addresses = [
        ("lo", "127.0.0.1", 8, UP | LOOPBACK),
        ("lo", "::1", 128, UP | LOOPBACK),
        ("eth1", "10.1.2.3", 16, UP_BROADCAST_MULTICAST_FLAGS),
        ("eth1", "fd00::2", 64, UP_BROADCAST_MULTICAST_FLAGS),
        ("eth1", "fe80::1", 64, UP_BROADCAST_MULTICAST_FLAGS),
        ("eth0", "8.8.4.4", 24, UP_BROADCAST_MULTICAST_FLAGS),
        ("eth0", "10.9.9.9", 8, UP_BROADCAST_MULTICAST_FLAGS),
        ("eth0", "fe80::9", 64, UP_BROADCAST_MULTICAST_FLAGS),
    ];
    let interface = |(name, address, prefix, flags): (&str, &str, u8, u32)| Interface {
        name: name.to_owned(),
        address: address.parse().unwrap(),
        prefix,
        flags,
        default_route: name == "eth0",
        only_guests: false,
    };
    addresses.into_iter().map(interface).collect()
}

#[test]
fn address_lookup_functions_match_go_sockaddr() {
    for (expression, expected) in [
        (
            "GetAllInterfaces | join \"address\" \" \"",
            "127.0.0.1 ::1 10.1.2.3 fd00::2 fe80::1 8.8.4.4 10.9.9.9 fe80::9",
        ),
        ("GetPrivateInterfaces | join \"address\" \" \"", "10.9.9.9 10.1.2.3 fd00::2"),
        ("GetPublicInterfaces | join \"address\" \" \"", "8.8.4.4"),
        ("GetDefaultInterfaces | join \"address\" \" \"", "8.8.4.4 10.9.9.9 fe80::9"),
        ("GetPrivateIP", "10.9.9.9"),
        ("GetPrivateIPs", "10.9.9.9 10.1.2.3 fd00::2"),
        ("GetPublicIP", "8.8.4.4"),
        ("GetPublicIPs", "8.8.4.4"),
        ("GetInterfaceIP \"eth0\"", "10.9.9.9"),
        ("GetInterfaceIP \"eth.$\"", "10.9.9.9"),
        ("GetInterfaceIP \"lo\"", ""),
        ("GetInterfaceIPs \"lo\"", "127.0.0.1 ::1"),
        ("GetInterfaceIPs \"eth\"", "10.9.9.9 10.1.2.3 8.8.4.4 fd00::2 fe80::1 fe80::9"),
    ] {
        assert_expands_to(expression, expected);
    }
}

#[test]
fn filter_and_sort_stages_match_go_sockaddr() {
    for (stages, expected) in [
        ("include \"name\" \"^l\" | attr \"address\"", "127.0.0.1"),
        ("include \"name\" `^eth\\d$` | limit 1 | attr \"ADDRESS\"", "10.1.2.3"),
        ("include \"name\" \"nope\" | attr \"address\"", ""),
        ("include \"network\" \"10.0.0.0/8\" | join \"address\" \" \"", "10.1.2.3 10.9.9.9"),
        ("include \"network\" \"10.1.2.0/24\" | join \"address\" \" \"", ""),
        ("include \"rfc\" \"4193|1918\" | join \"address\" \" \"", "fd00::2 10.1.2.3 10.9.9.9"),
        ("include \"address\" \"/16\" | join \"address\" \" \"", "10.1.2.3"),
        ("include \"size\" \"24\" | join \"network\" \" \"", "8.8.4.0"),
        ("include \"flags\" \"global unicast\" | join \"address\" \" \"", "10.1.2.3 fd00::2 8.8.4.4 10.9.9.9"),
        ("include \"flags\" \"broadcast|up\" | limit 1 | join \"address\" \" \"", "10.1.2.3"),
        (
            "include \"flags\" \"loopback|up|forwardable\" | sort \"type,address\" | join \"address\" \" \"",
            "8.8.4.4 10.1.2.3 10.9.9.9 127.0.0.1 ::1 fd00::2",
        ),
        (
            "exclude \"name\" \"^lo$\" | exclude \"type\" \"IPv6\" | sort \"address\" | offset 1 | join \"address\" \" \"",
            "10.1.2.3 10.9.9.9",
        ),
        ("offset -1 | attr \"address\"", "fe80::9"),
        ("sort \"-name\" | unique \"name\" | join \"address\" \" \"", "127.0.0.1 10.1.2.3 8.8.4.4"),
        ("sort \"size\" | join \"address\" \" \"", "127.0.0.1 fe80::9 10.1.2.3 fd00::2 fe80::1 10.9.9.9 8.8.4.4 ::1"),
        (
            "sort \"-size,-address\" | join \"address\" \" \"",
            "127.0.0.1 ::1 10.1.2.3 fe80::1 fd00::2 8.8.4.4 10.9.9.9 fe80::9",
        ),
    ] {
        assert_expands_to(&format!("GetAllInterfaces | {stages}"), expected);
    }
    assert_expands_to("GetPrivateInterfaces | sort \"default,-size\" | limit 1 | attr \"address\"", "10.9.9.9");
}

#[test]
fn text_around_expressions_is_preserved() {
    assert_eq!(expand("{{ GetPublicIP }} 127.0.0.1", &sample_interfaces()), Ok("8.8.4.4 127.0.0.1".to_owned()));
    assert_eq!(expand("127.0.0.1", &sample_interfaces()), Ok("127.0.0.1".to_owned()));
}

#[test]
fn errors_identify_the_unsupported_or_invalid_part_of_an_expression() {
    for (expression, part) in [
        ("GetMoon", "\"GetMoon\" is not supported"),
        ("GetAllInterfaces | math \"network\" \"+1\" | attr \"address\"", "\"math network +1\" is not supported"),
        ("GetAllInterfaces | include \"moon\" \"x\" | attr \"address\"", "unknown selector \"moon\""),
        ("GetAllInterfaces | include \"rfc\" \"1\" | attr \"address\"", "RFC 1 is not supported"),
        (
            "GetAllInterfaces | include \"flags\" \"wet\" | attr \"address\"",
            "unknown interface or address flag \"wet\"",
        ),
        ("GetAllInterfaces | sort \"moon\" | attr \"address\"", "unknown sort key \"moon\""),
        ("GetAllInterfaces | attr \"moon\"", "unknown attribute \"moon\""),
        ("GetAllInterfaces | offset 9 | attr \"address\"", "offset 9 exceeds the number of addresses (8)"),
        ("GetAllInterfaces | include \"name\" \"(\" | attr \"address\"", "is not a regular expression"),
        ("GetAllInterfaces | include \"name\" \"eth", "has no closing quote"),
        ("GetAllInterfaces", "the expression must end with attr or join"),
        ("GetPrivateIP | attr \"address\"", "\"attr address\" must come before `attr` or `join`"),
        ("", "the expression is empty"),
    ] {
        let error = expand(&format!("{{{{ {expression} }}}}"), &sample_interfaces()).unwrap_err();
        assert!(error.starts_with("address expression") && error.contains(part), "{expression}: {error}");
    }
    assert!(expand("{{ GetPrivateIP", &sample_interfaces()).is_err());
}

#[test]
fn every_address_block_is_valid_cidr() {
    let blocks = NETWORKS_BY_RFC.iter().flat_map(|(_, blocks)| *blocks).chain(NON_FORWARDABLE_NETWORKS);
    assert!(blocks.map(|block| Cidr::parse(block)).all(|network| network.is_some()));
}

#[track_caller]
fn assert_expands_to(expression: &str, expected: &str) {
    assert_eq!(
        expand(&format!("{{{{ {expression} }}}}"), &sample_interfaces()),
        Ok(expected.to_owned()),
        "{expression}"
    );
}

proptest! {
    #[test]
    fn arbitrary_expressions_do_not_panic(
        source in r#"GetAllInterfaces|GetPrivateIPs|GetInterfaceIP "e"|[\PC]{0,12}"#,
        stages in vec(r#"\| ?(include|exclude|sort|limit|offset|unique|attr|join)( ?["`]?[\PC]{0,8}["`]?){0,3}"#, 0..4),
        words in vec(r#"include "(name|type|network|size|flags|rfc|address|port)" "[\PC]{0,8}""#, 0..3),
    ) {
        let expression = format!("{{{{ {source} {} | {} }}}}", stages.join(" "), words.join(" | "));
        if let Err(reason) = expand(&expression, &sample_interfaces()) {
            prop_assert!(!reason.is_empty());
        }
    }
}
