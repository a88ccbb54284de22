//! Test helpers for the authorization of writes. The tests of an agent's own registrations use them too.

use std::fmt::Debug;

use super::{Decision, MissingPermission, WriteAuthorizer};
use crate::acl::rules::{Grant, ResourceKind, Rule};
use crate::acl::{DefaultPolicy as ByDefault, Permissions};
use crate::state::tables::{Check, Service};

/// Asserts that a write requires exactly the permissions in `required`.
///
/// `kind:name` means write access, and `kind:name:read` means read access. A space means "and", and `|` means "or". For
/// example, `service:a service:b|node:n1` requires service `a`, and also either service `b` or node `n1`.
pub fn assert_required_permissions(
    required: &str,
    write: &impl Debug,
    decide: impl Fn(WriteAuthorizer<'_>) -> Decision,
) {
    let requirements: Vec<Vec<Rule>> = required
        .split_whitespace()
        .map(|alternatives| alternatives.split('|').map(parse_permission_rule).collect())
        .collect();
    for choose in [<[Rule]>::first, <[Rule]>::last] {
        let granted = requirements.iter().filter_map(|alternatives| choose(alternatives).cloned());
        let rights = Permissions::new(granted, ByDefault::Deny);
        assert_eq!(decide(WriteAuthorizer::new(&rights)), Ok(()), "{required:?} must be sufficient for {write:?}");
    }
    for alternatives in requirements {
        let weaken = |rule: &Rule| Rule {
            grant: if rule.grant == Grant::Write { Grant::Read } else { Grant::Deny },
            ..rule.clone()
        };
        let rights = Permissions::new(alternatives.iter().map(weaken), ByDefault::Allow);
        let missing = decide(WriteAuthorizer::new(&rights)).err();
        let is_named = |missing: &MissingPermission| {
            alternatives.iter().any(|rule| (rule.kind, &rule.name) == (missing.kind, &missing.name))
        };
        assert!(missing.as_ref().is_some_and(is_named), "{write:?} must require {alternatives:?}, not {missing:?}");
    }
}

fn parse_permission_rule(permission: &str) -> Rule {
    let (word, name) = permission.split_once(':').expect("a permission has a kind");
    let kinds = [
        ResourceKind::Acl,
        ResourceKind::Agent,
        ResourceKind::Key,
        ResourceKind::Node,
        ResourceKind::Service,
        ResourceKind::Session,
    ];
    let kind = kinds.into_iter().find(|kind| kind.resource_keyword() == word).expect("the kind is known");
    match name.strip_suffix(":read") {
        Some(name) => Rule::exact(kind, name, Grant::Read),
        None => Rule::exact(kind, name, Grant::Write),
    }
}

pub fn test_service(id: &str, name: &str) -> Service {
    Service { node: "n1".into(), id: id.into(), name: name.into(), ..Service::default() }
}

/// Returns the sidecar proxy of an instance. The sidecar's own service name is `proxy`.
pub fn sidecar_proxy(parent_id: &str, destination: &str) -> Service {
    let proxy = serde_json::json!({"DestinationServiceID": parent_id, "DestinationServiceName": destination});
    let sidecar = test_service(&format!("{parent_id}-sidecar-proxy"), "proxy");
    Service { kind: "connect-proxy".into(), proxy_json: proxy.to_string(), ..sidecar }
}

pub fn test_check(id: &str, service_id: &str) -> Check {
    Check { node: "n1".into(), id: id.into(), service_id: service_id.into(), ..Check::default() }
}
