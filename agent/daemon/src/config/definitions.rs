//! Decodes the services and checks of the configuration files, and tells apart those that share an ID.
//!
//! The catalog has one record for each ID, whatever its letter case. The last definition keeps a shared ID, as in Consul.
//! Each earlier one gets a number instead of being dropped, because its failure would otherwise go unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use agent_api::definition::{self, Defaults};
use agent_core::state::tables::fold_case;
use agent_node_rules::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use agent_node_rules::local::Definitions;
use serde_json::Value;

use super::raw::ConfigDocument;
use super::{ConfigError, decode_definitions_at_key};

pub(super) fn decode(document: &ConfigDocument, warnings: &mut Vec<String>) -> Result<Definitions, ConfigError> {
    let mut services = decode_definitions_at_key(document, "services", definition::decode_services)?;
    separate_instances(&document.definitions("services"), &mut services, warnings)?;
    let checks = decode_definitions_at_key(document, "checks", definition::decode_checks)?;
    let mut definitions = Definitions {
        services: services.into_iter().flatten().collect(),
        checks: checks.into_iter().flatten().collect(),
    };
    separate_checks(&mut definitions, warnings);
    Ok(definitions)
}

/// Gives each instance its own ID. `decoded` has the service and the sidecar of each block in `written`.
fn separate_instances(
    written: &[Value],
    decoded: &mut [Vec<ServiceSpec>],
    warnings: &mut Vec<String>,
) -> Result<(), ConfigError> {
    let mut ids = UsedIds(decoded.iter().flatten().map(|spec| fold_case(&spec.service.id)).collect());
    let mut later: BTreeMap<String, Vec<(ServiceSpec, String)>> = BTreeMap::new();
    for (block, specs) in written.iter().zip(decoded).rev() {
        let spec = specs[0].clone();
        let instances = later.entry(fold_case(&spec.service.id)).or_default();
        let id = match instances.iter().find(|(other, _)| is_same_instance(&spec, other)) {
            Some((_, id)) => id.clone(),
            None if instances.is_empty() => spec.service.id.clone(),
            None => ids.add_numbered("service", &spec.service.id, warnings),
        };
        if id != spec.service.id {
            *specs = decode_with_id(block, &id)?;
        }
        instances.push((spec, id));
    }
    Ok(())
}

/// Whether `later` only overrides `earlier`. It may also move an instance that has an ID of its own and no checks.
fn is_same_instance(earlier: &ServiceSpec, later: &ServiceSpec) -> bool {
    let one = &earlier.service;
    let other = &later.service;
    let is_same_place = one.name == other.name && one.address == other.address && one.port == other.port;
    is_same_place || one.id != one.name && earlier.checks.is_empty()
}

fn decode_with_id(block: &Value, id: &str) -> Result<Vec<ServiceSpec>, ConfigError> {
    let mut fields = block.as_object().cloned().unwrap_or_default();
    fields.retain(|key, _| !key.eq_ignore_ascii_case("id"));
    fields.insert("id".to_owned(), id.into());
    definition::decode_services(&fields.into(), &Defaults::file()).map_err(|error| ConfigError::new(error.to_string()))
}

/// Gives each check its own ID, unless a later one runs the same probe for the same service.
fn separate_checks(Definitions { services, checks }: &mut Definitions, warnings: &mut Vec<String>) {
    let all: Vec<&mut CheckSpec> = services.iter_mut().flat_map(|spec| &mut spec.checks).chain(checks).collect();
    let mut ids = UsedIds(all.iter().map(|check| fold_case(&check.id)).collect());
    let mut later: BTreeMap<String, Vec<&CheckSpec>> = BTreeMap::new();
    for check in all.into_iter().rev() {
        let with_id = later.entry(fold_case(&check.id)).or_default();
        match with_id.iter().find(|other| is_same_check(check, other)) {
            Some(same) => check.id.clone_from(&same.id),
            None if with_id.is_empty() => {}
            // Nothing would update it under a new ID.
            None if matches!(check.kind, CheckKind::Ttl { .. }) => {
                let last = &with_id[0].id;
                warnings.push(format!("a later check replaces the TTL check {last:?}. Give each its own id."));
                check.id.clone_from(last);
            }
            None => check.id = ids.add_numbered("check", &check.id, warnings),
        }
        with_id.push(check);
    }
}

fn is_same_check(one: &CheckSpec, other: &CheckSpec) -> bool {
    one.service_id == other.service_id && one.kind == other.kind
}

/// IDs in lowercase.
struct UsedIds(BTreeSet<String>);

impl UsedIds {
    /// Returns `id` with the first number that is free.
    fn add_numbered(&mut self, kind: &str, id: &str, warnings: &mut Vec<String>) -> String {
        let mut candidates = (2..).map(|number| format!("{id}-{number}"));
        let numbered = candidates.find(|it| self.0.insert(fold_case(it))).expect("the numbers do not end");
        warnings.push(format!(
            "several {kind}s have the ID {id:?}, so an earlier one runs as {numbered:?}. Give each its own id, or delete \
             the one that is outdated."
        ));
        numbered
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the ID and port of each service, the ID and service of each check, and the number of warnings.
    fn decoded(written: Value) -> (Vec<String>, Vec<String>, usize) {
        let mut warnings = Vec::new();
        let Definitions { services, checks } =
            decode(&ConfigDocument::decode("test", written).unwrap(), &mut warnings).unwrap();
        let checks = services.iter().flat_map(|spec| &spec.checks).chain(&checks);
        (
            services.iter().map(|spec| format!("{} {}", spec.service.id, spec.service.port)).collect(),
            checks.map(|check| format!("{} {}", check.id, check.service_id).trim_end().to_owned()).collect(),
            warnings.len(),
        )
    }

    #[test]
    fn checks_with_one_name_all_run_unless_they_are_the_same() {
        let check = |name: &str, port: u16| json!({"name": name, "tcp": format!("host:{port}"), "interval": "1s"});
        let checks = [check("up", 1), check("Up", 2), check("up", 3), check("up", 3), check("up-2", 4)];
        let (_, checks, warnings) = decoded(json!({"checks": checks}));
        assert_eq!(checks, ["up-4", "Up-3", "up", "up", "up-2"]);
        assert_eq!(warnings, 2);
    }

    #[test]
    fn instances_without_an_id_are_all_registered_with_their_checks() {
        let web = |port: u16| json!({"name": "web", "port": port, "check": {"tcp": "host:1", "interval": "1s"}});
        let (services, checks, _) = decoded(json!({"services": [web(80), web(81)]}));
        assert_eq!(services, ["web-2 80", "web 81"]);
        assert_eq!(checks, ["service:web-2 web-2", "service:web web"]);
    }

    #[test]
    fn a_later_file_may_move_an_instance_that_has_an_id() {
        let web = |port: u16| json!({"id": "web1", "name": "web", "port": port});
        assert_eq!(decoded(json!({"services": [web(80), web(81)]})).0, ["web1 80", "web1 81"]);
    }

    #[test]
    fn a_check_with_two_targets_runs_both() {
        let check = json!({"name": "up", "http": "http://host/", "tcp": "host:1", "interval": "1s"});
        let (_, checks, _) = decoded(json!({"services": [{"name": "web", "check": check}], "checks": [check]}));
        assert_eq!(checks, ["service:web web", "service:web:also-tcp web", "up", "up:also-tcp"]);
    }

    #[test]
    fn a_ttl_check_gets_no_id_that_its_application_does_not_know() {
        let checks = [json!({"name": "up", "ttl": "1m"}), json!({"name": "up", "tcp": "host:1", "interval": "1s"})];
        let (_, checks, warnings) = decoded(json!({"checks": checks}));
        assert_eq!((checks, warnings), (vec!["up".to_owned(); 2], 1));
    }
}
