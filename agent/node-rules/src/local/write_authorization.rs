//! Authorizes a change of the services and checks that are registered with an agent.

use agent_core::acl::effect::{AgentRecords, Decision, NodeRecordSource, WriteAuthorizer};
use agent_core::acl::{Access, Resource};
use agent_core::state::catalog::SERVICE_MAINTENANCE_PREFIX;
use agent_core::state::tables::{Check, Service};

use crate::health::spec::{CheckKind, CheckSpec};
use crate::local::{Input, LocalView};

impl AgentRecords for LocalView {
    fn registered_service(&self, id: &str) -> Option<&Service> {
        self.services.get(id).map(|local| &local.service)
    }

    fn registered_check(&self, id: &str) -> Option<&Check> {
        self.checks.get(id).map(|local| &local.check)
    }
}

/// Authorizes a change of the services and checks that are registered with the agent of `node`.
///
/// # Errors
/// Returns the first permission that the sender lacks.
pub fn authorize_local_change(writer: &WriteAuthorizer<'_>, view: &LocalView, node: &str, input: &Input) -> Decision {
    let records = NodeRecordSource::Agent(view, node);
    match input {
        Input::AddService { spec, .. } => {
            writer.authorize_service_write(records, &spec.service)?;
            spec.checks.iter().try_for_each(|check| authorize_local_check(writer, records, check))
        }
        Input::AddCheck { spec, .. } => {
            writer.require_service_or_node_write(records, &spec.service_id)?;
            authorize_local_check(writer, records, spec)
        }
        Input::RemoveService { id } => {
            writer.authorize_existing_service(records, id)?;
            // Removing a service also removes its sidecar. To remove the sidecar, the token needs write access to
            // the sidecar's destination service or to the sidecar itwriter.
            let Some(sidecar) = view.sidecar_of(id) else { return Ok(()) };
            let destination = sidecar.proxy_destination().unwrap_or_default();
            writer
                .require_write_by_service_name(records, &destination)
                .or_else(|_| writer.require_write_by_service_name(records, &sidecar.name))
        }
        Input::ServiceMaintenance { id, .. } => {
            writer.authorize_existing_service(records, id)?;
            writer.authorize_existing_check(records, &format!("{SERVICE_MAINTENANCE_PREFIX}{id}"))
        }
        Input::RemoveCheck { id } | Input::TtlUpdate { id, .. } => writer.authorize_existing_check(records, id),
        Input::NodeMaintenance { .. } => writer.require_node_write(node),
        Input::Restricted { input, .. } => authorize_local_change(writer, view, node, input),
        Input::Load { .. }
        | Input::Discovered { .. }
        | Input::Reload(_)
        | Input::Hub(_)
        | Input::Recheck(_)
        | Input::ProbeDone { .. }
        | Input::ProbeOverdue { .. }
        | Input::AliasNode { .. }
        | Input::AliasNodeUnreadable(_)
        | Input::Adjust { .. }
        | Input::Plugins(_)
        | Input::Policy(_)
        | Input::ClusterSize(_)
        | Input::ServersChanged
        | Input::RemoteView(_)
        | Input::RemoteChanged(_)
        | Input::SyncDone { .. }
        | Input::Tick => writer.require(Access::Write, Resource::Agent(node)),
    }
}

/// Authorizes a check on an agent. An alias check copies the status and output of its target, so the target must be
/// readable.
fn authorize_local_check(writer: &WriteAuthorizer<'_>, records: NodeRecordSource<'_>, spec: &CheckSpec) -> Decision {
    writer.authorize_check_write(records, &spec.id, None)?;
    let CheckKind::Alias { node, service } = &spec.kind else { return Ok(()) };
    match records.find_service(service) {
        _ if !node.is_empty() => writer.require(Access::Read, Resource::Node(node)),
        Some(target) => writer.require(Access::Read, Resource::Service(&target.name)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use agent_core::acl::effect::test_harness::{assert_required_permissions, sidecar_proxy, test_check, test_service};
    use agent_core::acl::{DefaultPolicy as ByDefault, ResolvedToken};
    use agent_core::state::tables::Status;

    use super::*;
    use crate::health::spec::ServiceSpec;
    use crate::local::{DefinitionSource, LocalCheck, LocalService};

    #[test]
    fn local_service_and_check_writes_require_the_expected_permissions() {
        let add_service = |service, checks| Input::AddService {
            spec: Box::new(ServiceSpec::new(service, checks)),
            source: DefinitionSource::Api,
            replace_existing_checks: false,
        };
        let spec = |id, service_id: &str, kind| CheckSpec { service_id: service_id.into(), ..CheckSpec::new(id, kind) };
        let ttl = |id, service_id| spec(id, service_id, CheckKind::Ttl { ttl_ms: 1000 });
        let alias =
            |node: &str, id: &str| spec("new", "web-1", CheckKind::Alias { node: node.into(), service: id.into() });
        let add_check = |spec| Input::AddCheck { spec: Box::new(spec), source: DefinitionSource::Api };
        let token = Arc::new(ResolvedToken::from_down_policy(ByDefault::Allow));
        let view = local_view();
        for (input, required) in [
            (add_service(test_service("api-1", "api"), vec![ttl("new", "api-1")]), "service:api"),
            (add_service(test_service("db-1", "api"), vec![]), "service:api service:db"),
            (add_service(test_service("api-1", "api"), vec![ttl("db-check", "api-1")]), "service:api service:db"),
            (add_service(sidecar_proxy("api-1", "db"), vec![]), "service:proxy service:db"),
            (add_check(ttl("new", "")), "node:n1"),
            (add_check(ttl("new", "web-1")), "service:web"),
            (add_check(ttl("disk", "web-1")), "service:web node:n1"),
            (add_check(alias("", "db-1")), "service:web service:db:read"),
            (add_check(alias("n2", "db-1")), "service:web node:n2:read"),
            (Input::RemoveService { id: "db-1".into() }, "service:db"),
            (Input::RemoveService { id: "web-1".into() }, "service:web"),
            (Input::RemoveService { id: "cache-1".into() }, "service:cache service:db|service:proxy"),
            (Input::RemoveCheck { id: "disk".into() }, "node:n1"),
            (Input::TtlUpdate { id: "db-check".into(), status: Status::Passing, output: String::new() }, "service:db"),
            (Input::ServiceMaintenance { id: "db-1".into(), enable: true, reason: String::new() }, "service:db"),
            (Input::NodeMaintenance { enable: true, reason: String::new() }, "node:n1"),
            (Input::Restricted { token, input: Box::new(Input::RemoveCheck { id: "db-check".into() }) }, "service:db"),
            (Input::ServersChanged, "agent:n1"),
        ] {
            assert_required_permissions(required, &input, |writer| {
                authorize_local_change(&writer, &view, "n1", &input)
            });
        }
    }

    /// Returns the local state of an agent for the tests. It contains:
    ///
    /// - the services and checks of `n1`, and the instance `cache-1`
    /// - a sidecar for `web-1`, whose destination is `web`
    /// - a sidecar for `cache-1`, whose destination is `db` instead of `cache`
    fn local_view() -> LocalView {
        let mut view = LocalView::default();
        let services = [test_service("web-1", "web"), test_service("db-1", "db"), test_service("cache-1", "cache")];
        for service in services.into_iter().chain([sidecar_proxy("web-1", "web"), sidecar_proxy("cache-1", "db")]) {
            let local = LocalService {
                service,
                defined_tags: Vec::new(),
                token: String::new(),
                source: DefinitionSource::Api,
                origin: Default::default(),
            };
            view.services.insert(local.service.id.clone(), Arc::new(local));
        }
        for check in [test_check("disk", ""), test_check("db-check", "db-1")] {
            let local = LocalCheck { spec: Arc::default(), check, source: DefinitionSource::Api };
            view.insert_check(Arc::new(local));
        }
        view
    }
}
