//! Tests of the rules for forwarded connections.

use std::sync::Arc;

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_gossip::{MemberProfile, Tags};

use super::*;

fn member(name: &str, address: &str, status: Status) -> Member {
    let profile = MemberProfile {
        name: name.into(),
        id: "00000000-0000-0000-0000-000000000001".parse().expect("a node ID"),
        address: format!("{address}:7301").parse().expect("an address"),
        tags: Tags::new(
            [("port".into(), "7300".into()), (NON_DEFAULT_AGENT_PORTS_TAG.into(), "7500,7600".into())].into(),
        )
        .expect("small tags"),
        revision: 0,
    };
    Member { profile: Arc::new(profile), status, incarnation: 0 }
}

/// Resolves `target` on a server that is named `box` and serves its API on port 80. `listed` is the server's
/// `fleet.forward` setting.
fn resolve(listed: &[&str], target: &str) -> Result<String, Refusal> {
    let members = [
        member("box", "10.0.0.1", Status::Alive),
        member("Till-1", "10.0.0.2", Status::Alive),
        member("till-2", "10.0.0.3", Status::Failed),
        member("till-3", "10.0.0.2", Status::Left),
    ];
    let listed = listed.iter().map(|entry| entry.parse().expect("a pattern")).collect();
    let policy = ForwardPolicy { listed, agent_ports: vec![80] };
    let found = policy.resolve_target(
        &target.parse().expect("a target"),
        ("box", Ipv4Addr::LOCALHOST.into()),
        &members,
        |address| address.is_loopback(),
    )?;
    Ok(found.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

fn request(accessor: &str) -> ForwardRequest {
    let target = "[::1]:22".parse().expect("a target");
    ForwardRequest { accessor: accessor.to_owned(), target, requested_time_limit: Duration::MAX }
}

#[test]
fn only_targets_listed_in_the_forward_setting_are_resolved() {
    for (target, expected) in [
        ("box:22", Ok("10.0.0.1:22 127.0.0.1:22 [::1]:22")),
        ("TILL-1:5900", Ok("10.0.0.2:5900")),
        ("till-2:22", Ok("10.0.0.3:22")),
        ("10.0.0.50:80", Ok("10.0.0.50:80")),
        ("till-3:22", Err(Refusal::AddressReused)),
        ("localhost:22", Err(Refusal::UnknownNode)),
        ("box:5900", Err(Refusal::NotListed)),
        ("unknown:23", Err(Refusal::NotListed)),
        ("10.0.0.2:22", Err(Refusal::NotListed)),
        ("10.0.0.51:80", Err(Refusal::NotListed)),
    ] {
        assert_eq!(resolve(&["*:22", "till-*:5900", "10.0.0.50:80"], target), expected.map(str::to_owned), "{target}");
        assert_eq!(resolve(&[], target), Err(Refusal::NotListed), "{target}");
    }
}

#[test]
fn agent_ports_are_refused_even_if_the_forward_setting_lists_them() {
    let own = ["box:80", "10.0.0.1:80", "127.0.0.9:80", "[::ffff:127.0.0.1]:80"];
    let others = ["till-1:80", "10.0.0.2:80", "till-1:7300", "till-1:7301", "till-1:8600", "10.0.0.50:8500"];
    let advertised = ["till-1:7500", "till-2:7600", "10.0.0.2:7600"];
    for target in own.into_iter().chain(others).chain(advertised) {
        assert_eq!(resolve(&[target], target), Err(Refusal::AgentPort), "{target}");
    }
    for target in ["till-1:750", "10.0.0.50:7500"] {
        assert!(resolve(&[target], target).is_ok(), "{target}");
    }
    assert_eq!(non_default_agent_ports([8500, 0, 7500, 7500]), BTreeSet::from([7500]));
}

#[test]
fn malformed_targets_and_time_limits_are_rejected() {
    for text in ["", "box", ":22", "box:0", "box:*", "box:65536", "a b:22", "a\n:22", "10.0.0.*:22", "10.0.0.0/8:22"] {
        assert!(text.parse::<TargetPattern>().is_err(), "{text}");
    }
    assert!("*:22".parse::<Target>().is_err());
    assert_eq!(parse_time_limit("12h"), Ok(CONNECTION_TIME_LIMIT_MAX));
    assert_eq!(["0s", "-1s", "12h1s", "soon"].map(parse_time_limit), [Err(InvalidTimeLimit); 4]);
}

#[test]
fn a_site_caps_the_requested_time_limit_of_a_forwarded_connection() {
    let received: ForwardRequest = postcard::from_bytes(&postcard::to_vec(&request("id")).unwrap()).unwrap();
    assert_eq!((received.time_limit(), received), (CONNECTION_TIME_LIMIT_MAX, request("id")));
}

#[test]
fn forwarding_requires_an_acl_token_or_a_grant_in_the_hub_policy() {
    for (accessor, hub_policy, expected) in [
        ("id", None, Ok(())),
        ("", None, Err(Refusal::Unauthenticated)),
        ("", Some(r#"forward = "write""#), Ok(())),
        ("id", Some(r#"operator = "write""#), Err(Refusal::HubPolicy)),
    ] {
        let rules = hub_policy.map(|text| parse(text, RuleSyntax::Current).unwrap());
        assert_eq!(request(accessor).authorize(rules.as_deref()), expected, "{accessor:?} {hub_policy:?}");
    }
}

#[test]
fn port_forwarding_is_not_granted_by_other_acl_rules_or_the_default_policy() {
    let text = r#"acl = "write" operator = "write" fleet = "write" rollout = "write" forward = "read""#;
    for rules in [Vec::new(), parse(text, RuleSyntax::Current).unwrap()] {
        assert!(!Permissions::new(rules, DefaultPolicy::Allow).allows(Access::Write, Resource::Forward));
    }
}
