//! Fields that tokens and roles share: policy links, role links and identities.

use agent_api::definition::Fields;
use agent_compat::sort::CompactSort;
use agent_core::acl::login::{is_valid_bind_name, templated_policy_link};
use agent_core::acl::record::{Record, api_field_names};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::ApiError;
use agent_http::message::decode::{field_of, string_field_or_empty};
use serde_json::{Map, Value, json};

use super::templated_policy::validation_error;
use super::{AclRecordKind, set_json_field};
use crate::ServerApi;

/// Adds the IDs and names of a record's linked policies and roles to `view`. Skips links to deleted policies and roles.
pub(super) fn add_policy_and_role_links(state: &State, record: &Record, view: &mut Map<String, Value>) {
    for (member, collection) in [("Policies", Collection::AclPolicy), ("Roles", Collection::AclRole)] {
        let linked = record.string_list_field(member).filter_map(|id| Record::by_id(state, collection, id));
        let shown: Vec<Value> = linked.map(|linked| json!({"ID": linked.id, "Name": linked.name})).collect();
        view.remove(member);
        if !shown.is_empty() {
            set_json_field(view, member, shown);
        }
    }
}

/// Validates the policy and role references, the identities and the templated policies in a request body, and copies
/// them into `record`.
pub(super) fn set_permission_fields(
    api: &ServerApi,
    kind: &AclRecordKind,
    record: &mut Record,
    fields: &Fields<'_>,
) -> Result<(), ApiError> {
    let list = |member: &str| fields.list(member, "[]structs.ACLLink").map_err(|error| kind.decoding_error(error));
    let holder = TokenOrRole {
        is_role: record.collection == Collection::AclRole,
        is_local: record.members.get("Local") == Some(&Value::Bool(true)),
    };
    for (member, collection, what) in
        [("Policies", Collection::AclPolicy, "policy"), ("Roles", Collection::AclRole, "role")]
    {
        if api_field_names(kind.collection).contains(&member) {
            record.set(
                member,
                validate_and_deduplicate(list(member)?, |link| holder.resolve_link_id(api, link, collection, what))?
                    .into(),
            );
        }
    }
    let mut services =
        validate_and_deduplicate(list("ServiceIdentities")?, |one| holder.validate_service_identity(one))?;
    services.compact_sort_by(|one, other| {
        string_field_or_empty(one, "ServiceName").cmp(string_field_or_empty(other, "ServiceName"))
    });
    record.set("ServiceIdentities", services.into());
    record.set(
        "NodeIdentities",
        validate_and_deduplicate(list("NodeIdentities")?, |one| holder.validate_node_identity(one))?.into(),
    );
    record.set(
        "TemplatedPolicies",
        validate_and_deduplicate(list("TemplatedPolicies")?, |one| holder.validate_templated_policy(one))?.into(),
    );
    Ok(())
}

/// Validates and converts each item of `given` with the function `keep`. Returns the results without duplicates.
fn validate_and_deduplicate(
    given: &[Value],
    keep: impl Fn(&Value) -> Result<Value, String>,
) -> Result<Vec<Value>, ApiError> {
    let mut kept = Vec::new();
    for one in given {
        let one = keep(one).map_err(ApiError::internal)?;
        if !kept.contains(&one) {
            kept.push(one);
        }
    }
    Ok(kept)
}

/// The token or role whose policies, roles and identities are being validated.
struct TokenOrRole {
    is_role: bool,
    is_local: bool,
}

const ALLOWED_CHARACTERS_MESSAGE: &str = "Only alphanumeric characters, '-' and '_' are allowed";

impl TokenOrRole {
    fn missing_field_message(&self, what: &str) -> String {
        format!("{what} field on this {}", if self.is_role { "role" } else { "token" })
    }

    /// Resolves a link to the ID of its policy or role.
    fn resolve_link_id(
        &self,
        api: &ServerApi,
        link: &Value,
        collection: Collection,
        what: &str,
    ) -> Result<Value, String> {
        let id = string_field_or_empty(link, "ID");
        let name = string_field_or_empty(link, "Name");
        let found = api.store.read(|state| match id {
            "" => Record::by_name(state, collection, name),
            id => Record::by_id(state, collection, id),
        });
        found.map(|found| found.id.into()).ok_or_else(|| match id {
            "" => format!("No such ACL {what} with name {name:?}"),
            id if self.is_role => format!("No such {what} with ID: {id}"),
            id => format!("No such ACL {what} with ID {id:?}"),
        })
    }

    /// Copies the `Datacenters` of an identity or templated policy. A local token must not list any datacenters.
    ///
    /// A malformed list is rejected, because ignoring it would make the permissions apply in every datacenter.
    fn validate_and_copy_datacenters(&self, what: &str, one: &Value, mut kept: Value) -> Result<Value, String> {
        let remedy = r#"use a list of names, such as "Datacenters": ["dc1"]"#;
        if field_of(one, "Datacenter").is_some_and(|name| *name != "") {
            return Err(format!("{what} has the unknown field Datacenter: {remedy}"));
        }
        if let Some(named) = field_of(one, "Datacenters").filter(|named| **named != json!([])) {
            if !named.is_array() {
                return Err(format!("{what} has an invalid Datacenters field: {remedy}"));
            }
            if self.is_local {
                return Err(format!("{what} cannot specify a list of datacenters on a local token"));
            }
            kept["Datacenters"] = named.clone();
        }
        Ok(kept)
    }

    fn validate_service_identity(&self, identity: &Value) -> Result<Value, String> {
        match string_field_or_empty(identity, "ServiceName") {
            "" => Err(self.missing_field_message("Service identity is missing the service name")),
            name if !is_valid_bind_name(name) => {
                Err(format!("Service identity {name:?} has an invalid name. {ALLOWED_CHARACTERS_MESSAGE}"))
            }
            name => self.validate_and_copy_datacenters(
                &format!("Service identity {name:?}"),
                identity,
                json!({"ServiceName": name}),
            ),
        }
    }

    fn validate_node_identity(&self, identity: &Value) -> Result<Value, String> {
        match (string_field_or_empty(identity, "NodeName"), string_field_or_empty(identity, "Datacenter")) {
            ("", _) => Err(self.missing_field_message("Node identity is missing the node name")),
            (name, _) if !is_valid_bind_name(name) => {
                Err(format!("Node identity has an invalid name. {ALLOWED_CHARACTERS_MESSAGE}"))
            }
            (_, "") => Err(self.missing_field_message("Node identity is missing the datacenter")),
            (name, datacenter) => Ok(json!({"NodeName": name, "Datacenter": datacenter})),
        }
    }

    fn validate_templated_policy(&self, policy: &Value) -> Result<Value, String> {
        let template = string_field_or_empty(policy, "TemplateName");
        let name =
            field_of(policy, "TemplateVariables").map_or("", |variables| string_field_or_empty(variables, "Name"));
        if template.is_empty() {
            return Err(self.missing_field_message("templated policy is missing the template name"));
        }
        match validation_error(template, name) {
            Some(why) => Err(why),
            None => self.validate_and_copy_datacenters(
                &format!("templated policy {template:?}"),
                policy,
                templated_policy_link(template, name),
            ),
        }
    }
}
