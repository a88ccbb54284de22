//! Evaluates an auth method's binding rules to find the roles and identities that a login receives.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::kubernetes::ServiceAccount;
use super::record::Record;
use super::templated::PolicyTemplate;
use crate::filter::{self, Filter, Filterable, RecordKind};
use crate::interpolation::{self, InterpolationError};
use crate::state::State;
use crate::state::tables::Collection;

/// The attributes of a credential that an auth method has verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The single-valued attributes by name. Selectors and bind names refer to them as `value.NAME`.
    pub values: BTreeMap<String, String>,
    /// The list-valued attributes by name. Selectors refer to them as `list.NAME`.
    pub lists: BTreeMap<String, Vec<String>>,
    /// The Kubernetes service account. Selectors and bind names refer to its attributes as `serviceaccount.NAME`. Only
    /// a `kubernetes` auth method sets this field.
    pub service_account: Option<ServiceAccount>,
}

impl Identity {
    /// Returns the `RecordKind` to use when compiling a binding rule's selector for this identity. The kind determines
    /// which variables the selector may use.
    #[must_use]
    pub fn selector_record_kind(&self) -> RecordKind {
        if self.service_account.is_some() { RecordKind::KubernetesLogin } else { RecordKind::Login }
    }

    fn variable(&self, name: &str) -> Option<&str> {
        match name.split_once('.')? {
            ("value", name) => self.values.get(name).map(String::as_str),
            ("serviceaccount", name) => self.service_account.as_ref()?.attribute(name),
            _ => None,
        }
    }
}

impl Filterable for Identity {
    fn select(&self, path: &[String]) -> filter::Value<'_> {
        // Treat an absent claim as an empty value, not as `filter::Value::Missing`. Every `matches` expression is true
        // for `Missing`, so a binding rule could match a login that lacks the claim.
        match path {
            [kind] if kind == "value" => filter::Value::TextMap(&self.values),
            [kind, name] if kind == "value" => self.values.get(name).map_or("", String::as_str).into(),
            [kind, name] if kind == "list" => filter::Value::Strings(self.lists.get(name).map_or(&[], Vec::as_slice)),
            [kind, name] if kind == "serviceaccount" => {
                self.service_account.as_ref().and_then(|account| account.attribute(name)).unwrap_or_default().into()
            }
            _ => filter::Value::Unset,
        }
    }
}

/// Substitutes an identity's values for `${value.NAME}` and `${serviceaccount.NAME}` in a bind name.
///
/// # Errors
/// The identity lacks a referenced value. The message matches Consul's.
pub fn interpolate_bind_name(template: &str, identity: &Identity) -> Result<String, InterpolationError> {
    interpolation::interpolate_variables(template, |variable| identity.variable(variable))
}

/// Whether `name` is a valid service, node or role name.
#[must_use]
pub fn is_valid_bind_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// The `BindType` of binding rules that grant a templated policy.
pub const TEMPLATED_POLICY_BIND_TYPE: &str = "templated-policy";

/// Builds one entry of the `TemplatedPolicies` list of a token or role.
#[must_use]
pub fn templated_policy_link(template: &str, name: &str) -> Value {
    match PolicyTemplate::named(template).is_some_and(PolicyTemplate::needs_name) {
        true => json!({"TemplateName": template, "TemplateVariables": {"Name": name}}),
        false => json!({"TemplateName": template}),
    }
}

/// Returns the token fields that an auth method's binding rules grant to an identity. The result is empty if no rule
/// matches.
#[must_use]
pub fn granted_token_fields(state: &State, method: &str, identity: &Identity, datacenter: &str) -> Map<String, Value> {
    let mut granted: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for rule in Record::all(state, Collection::BindingRule) {
        let selects = || {
            Filter::compile(identity.selector_record_kind(), rule.string_field("Selector"))
                .is_ok_and(|filter| filter.matches(identity))
        };
        if rule.string_field("AuthMethod") != method || !selects() {
            continue;
        }
        let kind = rule.string_field("BindType");
        let name = match kind {
            // For a templated policy, the name is `BindVars.Name`. That variable may be missing, because some templates
            // take no name. Use the dummy name `-` then, which those templates ignore. An empty name would fail the
            // validation below, and the rule would be skipped.
            TEMPLATED_POLICY_BIND_TYPE => {
                rule.members.get("BindVars").and_then(|all| all["Name"].as_str()).unwrap_or("-")
            }
            _ => rule.string_field("BindName"),
        };
        let Some(name) = interpolate_bind_name(name, identity).ok().filter(|name| is_valid_bind_name(name)) else {
            continue;
        };
        let (member, grant) = match kind {
            TEMPLATED_POLICY_BIND_TYPE => {
                ("TemplatedPolicies", templated_policy_link(rule.string_field("BindName"), &name))
            }
            "service" => ("ServiceIdentities", json!({"ServiceName": name})),
            "node" => ("NodeIdentities", json!({"NodeName": name, "Datacenter": datacenter})),
            "policy" => match Record::by_name(state, Collection::AclPolicy, &name) {
                Some(policy) => ("Policies", policy.id.into()),
                None => continue,
            },
            "role" => match Record::by_name(state, Collection::AclRole, &name) {
                Some(role) => ("Roles", role.id.into()),
                None => continue,
            },
            _ => continue,
        };
        let grants = granted.entry(member).or_default();
        if !grants.contains(&grant) {
            grants.push(grant);
        }
    }
    granted.into_iter().map(|(member, grants)| (member.to_owned(), grants.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Proposal, apply};

    #[test]
    fn a_login_gets_its_roles_and_identities_from_the_matching_binding_rules() {
        let mut state = State::default();
        let mut put = |record: &Record| {
            let index = state.index + 1;
            let command = Command::Documents(vec![record.conditional_put_op()]);
            apply(&mut state, index, &Proposal { id: 1, now_ms: 1, command });
        };
        put(&Record::new(Collection::AclRole, "id of r1", "r1"));
        for (id, bind, name, selector) in [
            ("1", "service", "web-${value.name}", "value.name == alice"),
            ("2", "role", "r1", "\"ops\" in list.groups"),
            ("3", "role", "gone", ""),
            ("4", "node", "${value.name}", "value.name != alice"),
            ("5", "service", "${value.nope}", ""),
            ("6", "service", "admin", "value.absent matches \"^admin$\""),
        ] {
            let mut rule = Record::new(Collection::BindingRule, id, "");
            for (member, text) in [("AuthMethod", "m"), ("BindType", bind), ("BindName", name), ("Selector", selector)]
            {
                rule.set(member, text.into());
            }
            put(&rule);
        }
        let identity = |name: &str, groups: &[&str]| Identity {
            values: [("name".to_owned(), name.to_owned())].into(),
            lists: [("groups".to_owned(), groups.iter().map(|group| (*group).to_owned()).collect())].into(),
            service_account: None,
        };
        let given =
            |identity: &Identity, method: &str| Value::Object(granted_token_fields(&state, method, identity, "dc1"));
        let alice = json!({"ServiceIdentities": [{"ServiceName": "web-alice"}], "Roles": ["id of r1"]});
        assert_eq!(given(&identity("alice", &["ops"]), "m"), alice);
        assert_eq!(
            given(&identity("bob", &[]), "m"),
            json!({"NodeIdentities": [{"NodeName": "bob", "Datacenter": "dc1"}]})
        );
        assert_eq!(given(&identity("alice", &["ops"]), "other"), json!({}));
        assert_eq!(
            interpolate_bind_name("a${value.x}", &identity("a", &[])),
            Err(InterpolationError::Unknown { at: 4, variable: "value.x".to_owned() })
        );
    }
}
