//! Templated policies: built-in rules for common cases. Most take a name as a variable.

use super::rules::{Grant, Kind, Rule, format_rules};
use Grant::{Read, Write};

/// The name placeholder, as in Consul's templates.
const NAME_PLACEHOLDER: &str = "{{.Name}}";

/// The empty prefix, which matches every resource name.
const MATCH_ALL_PREFIX: &str = "";

/// A built-in template.
#[derive(Debug)]
pub struct Template {
    /// The name by which tokens, roles and binding rules refer to the template.
    pub name: &'static str,
    /// A description of the template's purpose.
    pub about: &'static str,
    rules: &'static [(Kind, &'static str, Grant)],
}

/// The name of the template that provides the rules for service identities.
pub(crate) const SERVICE_TEMPLATE_NAME: &str = "builtin/service";

/// The name of the template that provides the rules for node identities.
pub(crate) const NODE_TEMPLATE_NAME: &str = "builtin/node";

/// All templates, sorted by name.
pub const TEMPLATES: [Template; 6] = [
    Template {
        name: "builtin/api-gateway",
        about: "Allows an API gateway to register itself and discover its backends",
        rules: &[
            (Kind::Node, MATCH_ALL_PREFIX, Read),
            (Kind::Service, MATCH_ALL_PREFIX, Read),
            (Kind::Service, NAME_PLACEHOLDER, Write),
        ],
    },
    Template {
        name: "builtin/dns",
        about: "Allows DNS lookups, including prepared queries",
        rules: &[
            (Kind::Node, MATCH_ALL_PREFIX, Read),
            (Kind::Service, MATCH_ALL_PREFIX, Read),
            (Kind::Query, MATCH_ALL_PREFIX, Read),
        ],
    },
    Template {
        name: NODE_TEMPLATE_NAME,
        about: "Allows an agent to register its node and discover services",
        rules: &[(Kind::Node, NAME_PLACEHOLDER, Write), (Kind::Service, MATCH_ALL_PREFIX, Read)],
    },
    Template {
        name: "builtin/nomad-client",
        about: "Allows a Nomad client to register the services of its jobs",
        rules: &[
            (Kind::Agent, MATCH_ALL_PREFIX, Read),
            (Kind::Node, MATCH_ALL_PREFIX, Read),
            (Kind::Service, MATCH_ALL_PREFIX, Write),
            (Kind::Key, MATCH_ALL_PREFIX, Read),
        ],
    },
    Template {
        name: "builtin/nomad-server",
        about: "Allows a Nomad server to create tokens for its jobs",
        rules: &[
            (Kind::Acl, MATCH_ALL_PREFIX, Write),
            (Kind::Agent, MATCH_ALL_PREFIX, Read),
            (Kind::Node, MATCH_ALL_PREFIX, Read),
            (Kind::Service, MATCH_ALL_PREFIX, Write),
        ],
    },
    Template {
        name: SERVICE_TEMPLATE_NAME,
        about: "Allows a service to register itself and its proxy, and to discover other services",
        rules: &[
            (Kind::Service, NAME_PLACEHOLDER, Write),
            (Kind::Service, "{{.Name}}-sidecar-proxy", Write),
            (Kind::Service, MATCH_ALL_PREFIX, Read),
            (Kind::Node, MATCH_ALL_PREFIX, Read),
        ],
    },
];

impl Template {
    /// Looks up a template by name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Template> {
        TEMPLATES.iter().find(|template| template.name == name)
    }

    /// Whether the template has a name placeholder.
    #[must_use]
    pub fn needs_name(&self) -> bool {
        self.rules.iter().any(|(_, about, _)| about.contains(NAME_PLACEHOLDER))
    }

    fn rules(&self, name: &str) -> Vec<Rule> {
        let rule = |(kind, about, grant): &(Kind, &str, Grant)| match *about {
            MATCH_ALL_PREFIX if kind.has_names() => Rule::all(*kind, *grant),
            about => Rule::exact(*kind, &about.replace(NAME_PLACEHOLDER, name), *grant),
        };
        self.rules.iter().map(rule).collect()
    }

    /// Renders the rules for `name` as HCL.
    #[must_use]
    pub fn render_for_name(&self, name: &str) -> String {
        format_rules(&self.rules(name))
    }

    /// Renders the rules as HCL, keeping the name placeholder.
    #[must_use]
    pub fn render_with_placeholder(&self) -> String {
        self.render_for_name(NAME_PLACEHOLDER)
    }
}

/// Returns a template's rules for `name`. An unknown template, such as one from a later version, grants nothing.
#[must_use]
pub(crate) fn rules_of(template: &str, name: &str) -> Vec<Rule> {
    Template::named(template).map(|template| template.rules(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::rules::{RuleSyntax, parse};
    use super::super::{Default, Permissions};
    use super::*;

    #[test]
    fn the_displayed_rules_of_a_templated_policy_match_its_enforced_rules() {
        for template in &TEMPLATES {
            let rights = |rules| Permissions::new(rules, Default::Deny);
            let shown = parse(&template.render_for_name("web"), RuleSyntax::Current).expect(template.name);
            assert_eq!(rights(shown), rights(template.rules("web")), "{}", template.name);
            assert_eq!(
                template.needs_name(),
                template.render_with_placeholder().contains("\"{{.Name}}\""),
                "{}",
                template.name
            );
        }
        assert!(TEMPLATES.is_sorted_by_key(|template| template.name));
    }

    #[test]
    fn the_node_template_grants_node_write_and_service_read() {
        let expected = vec![Rule::exact(Kind::Node, "n1", Write), Rule::all(Kind::Service, Read)];
        assert_eq!(rules_of(NODE_TEMPLATE_NAME, "n1"), expected);
        assert_eq!(rules_of("builtin/later", "n1"), Vec::new());
    }
}
