//! The ACL permissions required to read or change a config entry.

use agent_core::acl::{Access, Resource};
use agent_core::state::State;
use agent_core::state::tables::fold_case;

use super::Kind;
use super::entry::Entry;
use super::namespaced::NamespacedName;

/// Decides whether a token has one permission.
pub type PermissionCheck<'a> = dyn Fn(Access, Resource<'_>) -> bool + 'a;

/// The fields through which an entry sends traffic to another service.
const SERVICE_REFERENCE_PATHS: [&str; 5] = [
    "Routes.Destination.Service",
    "Splits.Service",
    "Redirect.Service",
    "Failover.*.Service",
    "Failover.*.Targets.Service",
];

/// Whether a token may read the entry with this kind and name.
#[must_use]
pub fn may_read(allows: &PermissionCheck<'_>, kind: Kind, name: &str) -> bool {
    may_access(allows, Access::Read, kind, name)
}

/// Whether a token may write or delete an entry. The token needs write access to the entry and to any stored entry that
/// it replaces, and read access to every service that the entry routes to.
#[must_use]
pub fn may_write(allows: &PermissionCheck<'_>, state: &State, entry: &Entry) -> bool {
    let replaced = Entry::find(state, entry.kind, &entry.name);
    let mut referenced =
        SERVICE_REFERENCE_PATHS.iter().flat_map(|path| entry.values_at_path(path)).filter_map(|name| name.as_str());
    may_access(allows, Access::Write, entry.kind, &entry.name)
        && replaced.is_none_or(|replaced| may_access(allows, Access::Write, replaced.kind, &replaced.name))
        && referenced.all(|service| allows(Access::Read, Resource::Service(service)))
}

fn may_access(allows: &PermissionCheck<'_>, access: Access, kind: Kind, name: &str) -> bool {
    let allows_name = |name: &str| match (kind, access) {
        (Kind::ServiceIntentions, _) => {
            allows(access, Resource::Intention(&NamespacedName::from_config_entry_name(name).name))
        }
        (Kind::ProxyDefaults | Kind::Mesh, Access::Read) => true,
        (Kind::ProxyDefaults | Kind::Mesh | Kind::ExportedServices, _)
        | (Kind::HttpRoute | Kind::TcpRoute | Kind::JwtProvider, _)
        | (Kind::InlineCertificate | Kind::FileSystemCertificate, _)
        | (Kind::IngressGateway | Kind::ApiGateway | Kind::TerminatingGateway, Access::Write) => {
            allows(access, Resource::Mesh)
        }
        _ => allows(access, Resource::Service(name)),
    };
    // Also authorize the name under which the entry is stored, if that name differs from `name`. Entry IDs ignore the
    // case of all Unicode letters, while service names ignore only ASCII case. For example, a name written as the
    // Kelvin sign (U+212A) refers to the entry named "k".
    let stored_as = name.to_lowercase();
    allows_name(name) && (stored_as == fold_case(name) || allows_name(&stored_as))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn writing_an_entry_requires_access_to_every_service_that_it_names() {
        let allows = |_, resource: Resource<'_>| {
            !matches!(resource, Resource::Service("kafka") | Resource::Intention("kafka" | "*"))
        };
        let kafka = json!({"Service": "kafka"});
        for (written, expected) in [
            (json!({"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}}), true),
            (json!({"Kind": "service-resolver", "Name": "web", "Redirect": kafka}), false),
            (json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": kafka}}), false),
            (json!({"Kind": "service-resolver", "Name": "web", "Failover": {"v1": {"Targets": [kafka]}}}), false),
            (json!({"Kind": "service-splitter", "Name": "web", "Splits": [kafka]}), false),
            (json!({"Kind": "service-router", "Name": "web", "Routes": [{"Destination": kafka}]}), false),
            (json!({"Kind": "service-intentions", "Name": "\u{212a}afka"}), false),
            (json!({"Kind": "service-intentions", "Name": "*\0*"}), false),
        ] {
            let entry = Entry::decode(&written).expect("a well-formed entry");
            assert_eq!(may_write(&allows, &State::default(), &entry), expected, "{written}");
        }
    }
}
