//! Templated policies: built-in rules for common cases. Most take a name as a variable.

use super::rules::{Grant, ResourceKind, Rule, format_rules};
use Grant::{Read, Write};

/// The name placeholder, as in Consul's templates.
const NAME_PLACEHOLDER: &str = "{{.Name}}";

/// The empty prefix, which matches every resource name.
const MATCH_ALL_PREFIX: &str = "";

/// A built-in ACL policy template, such as `builtin/service`.
#[derive(Debug)]
pub struct PolicyTemplate {
    /// The name by which tokens, roles and binding rules refer to the template.
    pub name: &'static str,
    /// A description of the template's purpose.
    pub about: &'static str,
    rules: &'static [(ResourceKind, &'static str, Grant)],
}

/// The name of the template that provides the rules for service identities.
pub(crate) const SERVICE_TEMPLATE_NAME: &str = "builtin/service";

/// The name of the template that provides the rules for node identities.
pub(crate) const NODE_TEMPLATE_NAME: &str = "builtin/node";

/// All templates, sorted by name.
pub const TEMPLATES: [PolicyTemplate; 6] = [
    PolicyTemplate {
        name: "builtin/api-gateway",
        about: "Allows an API gateway to register itself and discover its backends",
        rules: &[
            (ResourceKind::Node, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Service, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Service, NAME_PLACEHOLDER, Write),
        ],
    },
    PolicyTemplate {
        name: "builtin/dns",
        about: "Allows DNS lookups, including prepared queries",
        rules: &[
            (ResourceKind::Node, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Service, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Query, MATCH_ALL_PREFIX, Read),
        ],
    },
    PolicyTemplate {
        name: NODE_TEMPLATE_NAME,
        about: "Allows an agent to register its node and discover services",
        rules: &[(ResourceKind::Node, NAME_PLACEHOLDER, Write), (ResourceKind::Service, MATCH_ALL_PREFIX, Read)],
    },
    PolicyTemplate {
        name: "builtin/nomad-client",
        about: "Allows a Nomad client to register the services of its jobs",
        rules: &[
            (ResourceKind::Agent, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Node, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Service, MATCH_ALL_PREFIX, Write),
            (ResourceKind::Key, MATCH_ALL_PREFIX, Read),
        ],
    },
    PolicyTemplate {
        name: "builtin/nomad-server",
        about: "Allows a Nomad server to create tokens for its jobs",
        rules: &[
            (ResourceKind::Acl, MATCH_ALL_PREFIX, Write),
            (ResourceKind::Agent, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Node, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Service, MATCH_ALL_PREFIX, Write),
        ],
    },
    PolicyTemplate {
        name: SERVICE_TEMPLATE_NAME,
        about: "Allows a service to register itself and its proxy, and to discover other services",
        rules: &[
            (ResourceKind::Service, NAME_PLACEHOLDER, Write),
            (ResourceKind::Service, "{{.Name}}-sidecar-proxy", Write),
            (ResourceKind::Service, MATCH_ALL_PREFIX, Read),
            (ResourceKind::Node, MATCH_ALL_PREFIX, Read),
        ],
    },
];

impl PolicyTemplate {
    /// Looks up a template by name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static PolicyTemplate> {
        TEMPLATES.iter().find(|template| template.name == name)
    }

    /// Whether the template has a name placeholder.
    #[must_use]
    pub fn needs_name(&self) -> bool {
        self.rules.iter().any(|(_, about, _)| about.contains(NAME_PLACEHOLDER))
    }

    fn rules(&self, name: &str) -> Vec<Rule> {
        let rule = |(kind, about, grant): &(ResourceKind, &str, Grant)| match *about {
            MATCH_ALL_PREFIX if kind.has_named_resources() => Rule::for_all_names(*kind, *grant),
            about => Rule::exact(*kind, &about.replace(NAME_PLACEHOLDER, name), *grant),
        };
        self.rules.iter().map(rule).collect()
    }

    /// Renders the rules for `name` as HCL.
    #[must_use]
    pub fn render_for_name(&self, name: &str) -> String {
        format_rules(&self.rules(name))
    }

    /// Renders the rules as HCL, with the literal text `{{.Name}}` in place of the name variable.
    #[must_use]
    pub fn render_with_name_placeholder(&self) -> String {
        self.render_for_name(NAME_PLACEHOLDER)
    }
}

/// Returns a template's rules for `name`. An unknown template, such as one from a later version, grants nothing.
#[must_use]
pub(crate) fn rules_of(template: &str, name: &str) -> Vec<Rule> {
    PolicyTemplate::named(template).map(|template| template.rules(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::rules::{RuleSyntax, parse};
    use super::super::{DefaultPolicy, Permissions};
    use super::*;

    #[test]
    fn the_displayed_rules_of_a_templated_policy_match_its_enforced_rules() {
        for template in &TEMPLATES {
            let rights = |rules| Permissions::new(rules, DefaultPolicy::Deny);
            let shown = parse(&template.render_for_name("web"), RuleSyntax::Current).expect(template.name);
            assert_eq!(rights(shown), rights(template.rules("web")), "{}", template.name);
            assert_eq!(
                template.needs_name(),
                template.render_with_name_placeholder().contains("\"{{.Name}}\""),
                "{}",
                template.name
            );
        }
        assert!(TEMPLATES.is_sorted_by_key(|template| template.name));
    }

    #[test]
    fn the_builtin_node_policy_template_grants_node_write_and_service_read() {
        let expected =
            vec![Rule::exact(ResourceKind::Node, "n1", Write), Rule::for_all_names(ResourceKind::Service, Read)];
        assert_eq!(rules_of(NODE_TEMPLATE_NAME, "n1"), expected);
        assert_eq!(rules_of("builtin/later", "n1"), Vec::new());
    }
}
