//! Parses ACL rules such as `key_prefix "app/" { policy = "read" }` from HCL or JSON.
//!
//! Keywords and policy values are case-insensitive, as in Consul. A rule for an unknown resource grants nothing.
//! [`validate`] rejects such a rule if it denies access, because that restriction would not be enforced.

use agent_compat::hcl;
use agent_compat::hcl::outline::{self, Node, NodeContent};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The resource type of a rule. It is sent between agents, so new variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ResourceKind {
    /// Tokens, policies and roles.
    Acl,
    /// The gossip keys.
    Keyring,
    /// Cluster operations.
    Operator,
    /// Agents, by node name.
    Agent,
    /// User events.
    Event,
    /// Keys.
    Key,
    /// Nodes.
    Node,
    /// Prepared queries.
    Query,
    /// Services.
    Service,
    /// Sessions, by node name.
    Session,
    /// Intentions, by destination service name. Written inside service rules.
    Intention,
    /// Mesh-wide configuration.
    Mesh,
    /// Cluster peerings.
    Peering,
    /// The revisions on a hub.
    Fleet,
    /// Pausing and undoing a hub's rollouts.
    Rollout,
    /// Port forwarding to a hub's sites.
    Forward,
}

/// Why ACL rules are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum RulesError {
    /// The text is neither HCL nor JSON.
    #[error("Failed to parse ACL rules: {0}")]
    Syntax(hcl::ParseError),
    /// A rule for a resource type with names, such as `key`, is not written as a block.
    #[error("Failed to parse ACL rules: {resource} needs a block, such as {resource} \"name\" {{ policy = \"read\" }}")]
    MissingBlock { resource: String },
    /// A rule for a resource type without names, such as `operator`, has an invalid policy.
    #[error("Invalid {resource} policy: {value}: use {}", allowed_grants(*.kind))]
    InvalidPolicy { kind: ResourceKind, resource: String, value: Value },
    /// The policy in a named block is missing or invalid.
    #[error("Invalid {resource} policy: {value} for {name:?}: use {}", allowed_grants(*.kind))]
    InvalidBlockPolicy { kind: ResourceKind, resource: String, name: String, value: Value },
    /// The rules contain a restriction that would not be enforced.
    #[error("Invalid ACL rules: {word:?} is not supported here. Check its spelling and nesting.")]
    Unenforced { word: String },
    /// A repeated field would discard a denial.
    #[error(
        "Invalid ACL rules: line {line} sets {word:?} again, which would discard \"deny\". Remove one of the values."
    )]
    DiscardedDenial { word: String, line: usize },
}

/// Lists the valid `policy` values for a rule of this kind, for error messages.
fn allowed_grants(kind: ResourceKind) -> &'static str {
    match kind {
        ResourceKind::Key => r#""read", "list", "write" or "deny""#,
        _ => r#""read", "write" or "deny""#,
    }
}

impl ResourceKind {
    /// Whether rules of this kind apply to names or prefixes, rather than to the resource as a whole.
    #[must_use]
    pub fn has_named_resources(self) -> bool {
        !matches!(
            self,
            ResourceKind::Acl
                | ResourceKind::Keyring
                | ResourceKind::Operator
                | ResourceKind::Mesh
                | ResourceKind::Peering
                | ResourceKind::Fleet
                | ResourceKind::Rollout
                | ResourceKind::Forward
        )
    }

    /// Whether rules of this kind are sent over a site connection. Those that control a hub's fleet are not.
    pub(crate) fn may_cross_site_connection(self) -> bool {
        !matches!(self, ResourceKind::Fleet | ResourceKind::Rollout | ResourceKind::Forward)
    }

    /// Whether names that differ only in case identify the same record.
    pub(super) fn ignores_case(self) -> bool {
        matches!(
            self,
            ResourceKind::Agent
                | ResourceKind::Node
                | ResourceKind::Query
                | ResourceKind::Service
                | ResourceKind::Session
                | ResourceKind::Intention
        )
    }

    /// Parses a resource keyword.
    #[must_use]
    pub fn parse(word: &str) -> Option<ResourceKind> {
        KINDS_BY_KEYWORD.iter().find(|(known, _)| *known == word).map(|(_, kind)| *kind)
    }

    /// Returns the resource keyword.
    #[must_use]
    pub fn resource_keyword(self) -> &'static str {
        KINDS_BY_KEYWORD.iter().find(|(_, known)| *known == self).map_or("", |(word, _)| word)
    }
}

/// The keyword of each kind.
const KINDS_BY_KEYWORD: [(&str, ResourceKind); 16] = [
    ("acl", ResourceKind::Acl),
    ("keyring", ResourceKind::Keyring),
    ("operator", ResourceKind::Operator),
    ("agent", ResourceKind::Agent),
    ("event", ResourceKind::Event),
    ("key", ResourceKind::Key),
    ("node", ResourceKind::Node),
    ("query", ResourceKind::Query),
    ("service", ResourceKind::Service),
    ("session", ResourceKind::Session),
    ("intention", ResourceKind::Intention),
    ("mesh", ResourceKind::Mesh),
    ("peering", ResourceKind::Peering),
    ("fleet", ResourceKind::Fleet),
    ("rollout", ResourceKind::Rollout),
    ("forward", ResourceKind::Forward),
];

/// The policy of a rule. If several rules are written for the same name or the same prefix, the variant that is
/// declared last in this enum takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grant {
    /// Allows reads.
    Read,
    /// Allows reads and listing the keys under a prefix.
    List,
    /// Allows reads, listing and writes.
    Write,
    /// Denies all access.
    Deny,
}

impl Grant {
    /// Returns the more restrictive of two grants.
    pub(super) fn stricter(self, other: Grant) -> Grant {
        if self == Grant::Deny || other == Grant::Deny { Grant::Deny } else { self.min(other) }
    }

    /// Returns the policy keyword.
    #[must_use]
    pub fn policy_keyword(self) -> &'static str {
        match self {
            Grant::Read => "read",
            Grant::List => "list",
            Grant::Write => "write",
            Grant::Deny => "deny",
        }
    }
}

/// A rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The resource type.
    pub kind: ResourceKind,
    /// The resource name; empty for a kind without names.
    pub name: String,
    /// Whether `name` is matched as a prefix.
    pub is_prefix: bool,
    /// The rule's policy.
    pub grant: Grant,
}

impl Rule {
    /// A rule for one name.
    #[must_use]
    pub fn exact(kind: ResourceKind, name: &str, grant: Grant) -> Rule {
        Rule { kind, name: name.to_owned(), is_prefix: false, grant }
    }

    /// A rule for all names.
    #[must_use]
    pub fn for_all_names(kind: ResourceKind, grant: Grant) -> Rule {
        Rule { kind, name: String::new(), is_prefix: true, grant }
    }
}

/// The rule syntax version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleSyntax {
    /// `key` matches an exact name, and `key_prefix` matches a prefix.
    Current,
    /// The syntax before Consul 1.4, in which `key` matches a prefix.
    Legacy,
}

/// Parses rules.
///
/// # Errors
/// The rules are invalid. The message names the resource.
pub fn parse(text: &str, notation: RuleSyntax) -> Result<Vec<Rule>, RulesError> {
    rules_of(&parse_document(text)?, notation)
}

/// Checks rules before they are stored.
///
/// # Errors
/// Fails in the same cases as [`parse`], and also if the rules contain a restriction that would not be enforced.
pub fn validate(text: &str, notation: RuleSyntax) -> Result<(), RulesError> {
    let document = parse_document(text)?;
    rules_of(&document, notation)?;
    reject_discarded_denials(&outline::parse(text).map_err(RulesError::Syntax)?)?;
    let unenforced = |word: &str| Err(RulesError::Unenforced { word: word.to_owned() });
    for (word, value) in &document {
        match parse_resource_keyword(word, notation) {
            None if contains_deny(value) => return unenforced(word),
            Some((kind, _)) if kind.has_named_resources() => {
                let mut settings = named_blocks(word, value)?.into_iter().flat_map(|(_, settings)| settings);
                if let Some((name, _)) = settings.find(|(name, value)| is_unenforced_restriction(kind, name, value)) {
                    return unenforced(name);
                }
            }
            None | Some(_) => {}
        }
    }
    Ok(())
}

/// Returns a warning if any top-level keyword is not a known resource, because the rules under such a keyword grant
/// nothing.
#[must_use]
pub fn unknown_resource_warning(text: &str) -> Option<String> {
    const LISTED_KEYWORDS_MAX: usize = 10;
    let keywords = parse_document(text).unwrap_or_default().into_iter().map(|(word, _)| word);
    let unknown = keywords.filter(|word| parse_resource_keyword(word, RuleSyntax::Current).is_none());
    let quoted: Vec<_> = unknown.take(LISTED_KEYWORDS_MAX).map(|word| format!("{word:?}")).collect();
    match &quoted[..] {
        [] => None,
        [word] => Some(format!("{word} is not a known resource, so its rules grant nothing. Check its spelling.")),
        words => Some(format!(
            "{} are not known resources, so their rules grant nothing. Check their spelling.",
            words.join(", ")
        )),
    }
}

/// Whether a field of a rule would restrict access but is ignored by [`parse`]: a `sentinel` block, or an unsupported
/// field that contains `deny`.
fn is_unenforced_restriction(kind: ResourceKind, field: &str, value: &Value) -> bool {
    match field.to_ascii_lowercase().as_str() {
        "policy" => false,
        "intentions" if kind == ResourceKind::Service => false,
        "sentinel" => true,
        _ => contains_deny(value),
    }
}

/// Whether `deny` occurs at any depth in `value`. The parser has limited the depth, so the recursion is bounded.
/// The last value of a repeated field applies.
fn reject_discarded_denials(node: &Node) -> Result<(), RulesError> {
    let mut denied = std::collections::BTreeSet::new();
    match &node.content {
        NodeContent::Scalar(_) => Ok(()),
        NodeContent::List(items) => items.iter().try_for_each(reject_discarded_denials),
        NodeContent::Object(fields) => fields.iter().try_for_each(|(word, field)| {
            if matches!(&field.content, NodeContent::Scalar(value) if contains_deny(value)) {
                denied.insert(word);
            } else if denied.contains(word) {
                return Err(RulesError::DiscardedDenial { word: word.clone(), line: field.line });
            }
            reject_discarded_denials(field)
        }),
    }
}

fn contains_deny(value: &Value) -> bool {
    match value {
        Value::String(text) => text.eq_ignore_ascii_case("deny"),
        Value::Array(items) => items.iter().any(contains_deny),
        Value::Object(fields) => fields.values().any(contains_deny),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn parse_document(text: &str) -> Result<Map<String, Value>, RulesError> {
    hcl::parse_keeping_repeated_keys(text).map_err(RulesError::Syntax)
}

/// Returns the kind for a top-level keyword, and whether the keyword's rules match prefixes.
fn parse_resource_keyword(word: &str, notation: RuleSyntax) -> Option<(ResourceKind, bool)> {
    let word = word.to_ascii_lowercase();
    let found = match word.strip_suffix("_prefix") {
        Some(singular) => (ResourceKind::parse(singular).filter(|kind| kind.has_named_resources())?, true),
        None => (ResourceKind::parse(&word)?, notation == RuleSyntax::Legacy),
    };
    (found.0 != ResourceKind::Intention).then_some(found)
}

fn rules_of(document: &Map<String, Value>, notation: RuleSyntax) -> Result<Vec<Rule>, RulesError> {
    let mut rules = Vec::new();
    for (word, value) in document {
        let Some((kind, is_prefix)) = parse_resource_keyword(word, notation) else { continue };
        if !kind.has_named_resources() {
            let grant = grant_of(document, word, kind);
            let grant = grant.map_err(|value| RulesError::InvalidPolicy {
                kind,
                resource: word.clone(),
                value: value.clone(),
            })?;
            rules.extend(grant.map(|grant| Rule::exact(kind, "", grant)).filter(|rule| !rules.contains(rule)));
            continue;
        }
        for (name, settings) in named_blocks(word, value)? {
            let wrong = |resource: &str, value: &Value| RulesError::InvalidBlockPolicy {
                kind,
                resource: resource.to_owned(),
                name: name.to_owned(),
                value: value.clone(),
            };
            let grant = grant_of(settings, "policy", kind).map_err(|value| wrong(word, value))?;
            let grant = grant.ok_or_else(|| wrong(word, &"".into()))?;
            rules.push(Rule { kind, name: name.to_owned(), is_prefix, grant });
            if kind == ResourceKind::Service {
                let grant =
                    grant_of(settings, "intentions", kind).map_err(|value| wrong("service intentions", value))?;
                rules.extend(grant.map(|grant| Rule {
                    kind: ResourceKind::Intention,
                    name: name.to_owned(),
                    is_prefix,
                    grant,
                }));
            }
        }
    }
    Ok(rules)
}

/// Returns the values of a field, matching its name case-insensitively.
fn field_values<'a>(block: &'a Map<String, Value>, name: &str) -> impl Iterator<Item = &'a Value> {
    block.iter().filter(move |(written, _)| written.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns the strictest grant in the field `name`. The field may occur several times, because its name is
/// case-insensitive. Returns `None` if the field is absent or empty. If a value is invalid, returns that value as the
/// error.
fn grant_of<'a>(block: &'a Map<String, Value>, name: &str, kind: ResourceKind) -> Result<Option<Grant>, &'a Value> {
    let mut strictest: Option<Grant> = None;
    for value in field_values(block, name).filter(|value| **value != "") {
        let found = value.as_str().and_then(|text| parse_grant(text, kind)).ok_or(value)?;
        strictest = Some(strictest.map_or(found, |other| other.stricter(found)));
    }
    Ok(strictest)
}

/// Returns a resource's blocks with their names. An unnamed block gets the empty name, so an unnamed prefix rule
/// matches everything.
fn named_blocks<'a>(word: &str, value: &'a Value) -> Result<Vec<(&'a str, &'a Map<String, Value>)>, RulesError> {
    let wrong = || RulesError::MissingBlock { resource: word.to_owned() };
    let mut found = Vec::new();
    for block in as_value_list(value) {
        let block = block.as_object().ok_or_else(wrong)?;
        if field_values(block, "policy").any(Value::is_string) {
            found.push(("", block));
            continue;
        }
        for (name, settings) in block {
            for settings in as_value_list(settings) {
                found.push((name.as_str(), settings.as_object().ok_or_else(wrong)?));
            }
        }
    }
    Ok(found)
}

/// Returns the items of a list, or a single value as a list with one item. Repeated blocks are parsed as a list.
fn as_value_list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn parse_grant(said: &str, kind: ResourceKind) -> Option<Grant> {
    match said.to_ascii_lowercase().as_str() {
        "read" => Some(Grant::Read),
        "write" => Some(Grant::Write),
        "deny" => Some(Grant::Deny),
        "list" if kind == ResourceKind::Key => Some(Grant::List),
        _ => None,
    }
}

/// Formats rules as HCL.
#[must_use]
pub(crate) fn format_rules(rules: &[Rule]) -> String {
    let mut rules = rules.iter().peekable();
    let mut written = Vec::new();
    while let Some(Rule { kind, name, is_prefix, grant }) = rules.next() {
        let word = kind.resource_keyword();
        let grant = grant.policy_keyword();
        // An intention rule comes directly after its service rule in `rules`, and is written inside that service's
        // block.
        let intentions = rules.next_if(|next| next.kind == ResourceKind::Intention);
        let intentions =
            intentions.map(|rule| format!("  intentions = {:?}\n", rule.grant.policy_keyword())).unwrap_or_default();
        let suffix = if *is_prefix { "_prefix" } else { "" };
        let name = hcl::quote(name);
        written.push(match kind.has_named_resources() {
            false => format!("{word} = {grant:?}"),
            true => format!("{word}{suffix} {name} {{\n  policy = {grant:?}\n{intentions}}}"),
        });
    }
    written.join("\n")
}

/// Translates legacy rules (before Consul 1.4) to the current syntax.
///
/// # Errors
/// Fails in the same way as [`parse`].
pub fn translate_legacy_rules(text: &str) -> Result<String, RulesError> {
    parse(text, RuleSyntax::Legacy).map(|rules| format_rules(&rules))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_with_current_syntax(text: &str) -> Result<Vec<Rule>, RulesError> {
        parse(text, RuleSyntax::Current)
    }

    #[test]
    fn rules_are_read_from_hcl_and_json() {
        let expected = vec![
            Rule { is_prefix: true, ..Rule::exact(ResourceKind::Key, "a/", Grant::List) },
            Rule::exact(ResourceKind::Operator, "", Grant::Read),
            Rule::exact(ResourceKind::Service, "web", Grant::Write),
            Rule::exact(ResourceKind::Intention, "web", Grant::Read),
            Rule::exact(ResourceKind::Service, "db", Grant::Deny),
        ];
        let hcl = "key_prefix \"a/\" { policy = \"list\" }\noperator = \"read\"\nservice \"web\" { policy = \"write\" intentions = \"read\" }\nservice \"db\" { policy = \"deny\" }";
        let json = r#"{"key_prefix": {"a/": {"policy": "list"}}, "operator": "read",
            "service": [{"web": {"policy": "write", "intentions": "read"}}, {"db": [{"policy": "deny"}]}], "partition": {"x": {}}}"#;
        assert_eq!(parse_with_current_syntax(hcl).as_ref(), Ok(&expected));
        assert_eq!(parse_with_current_syntax(json).as_ref(), Ok(&expected));
        assert_eq!(
            parse_with_current_syntax("node_prefix { policy = \"read\" }"),
            Ok(vec![Rule::for_all_names(ResourceKind::Node, Grant::Read)])
        );
        assert_eq!(parse_with_current_syntax(""), Ok(Vec::new()));
    }

    #[test]
    fn a_parse_error_includes_the_resource_name() {
        for (text, part) in [
            ("key \"a\" { policy = ", "Failed to parse ACL rules: At 1:"),
            ("key \"a\" { policy = \"foo\" }", "Invalid key policy: \"foo\" for \"a\": use \"read\", \"list\""),
            ("key_prefix \"a\" { }", "Invalid key_prefix policy: \"\" for \"a\""),
            ("service \"a\" { policy = \"list\" }", "Invalid service policy: \"list\""),
            ("service \"a\" { policy = \"read\" intentions = \"foo\" }", "Invalid service intentions policy: \"foo\""),
            ("operator = \"foo\"", "Invalid operator policy: \"foo\""),
            ("acl = \"list\"", "Invalid acl policy: \"list\""),
            ("agent = \"read\"", "agent needs a block, such as agent \"name\" { policy = \"read\" }"),
        ] {
            let reason = parse_with_current_syntax(text).expect_err(text);
            assert!(reason.to_string().contains(part), "{text}: {reason}");
        }
    }

    #[test]
    fn rule_keywords_and_policy_values_are_case_insensitive() {
        for (text, same) in [
            (r#"Key_Prefix "A/" { Policy = "DENY" }"#, r#"key_prefix "A/" { policy = "deny" }"#),
            (r#"{"KEY": {"a": {"Policy": "read"}}}"#, r#"key "a" { policy = "read" }"#),
            (r#"service "a" { policy = "read" intentions = "" } operator = """#, r#"service "a" { policy = "read" }"#),
            (r#"key "a" { policy = "write" Policy = "read" }"#, r#"key "a" { policy = "read" }"#),
            (r#"Operator = "write" operator = "read""#, r#"operator = "read""#),
        ] {
            assert_eq!(
                parse_with_current_syntax(text).expect(text),
                parse_with_current_syntax(same).expect(same),
                "{text}"
            );
        }
    }

    #[test]
    fn rules_under_duplicate_json_keys_are_all_kept() {
        let text = r#"{"key": {"a": {"policy": "deny"}, "a": {"policy": "read"}}, "key": {"b": {"policy": "read"}}}"#;
        let expected = [("a", Grant::Deny), ("a", Grant::Read), ("b", Grant::Read)];
        assert_eq!(
            parse_with_current_syntax(text),
            Ok(expected.map(|(name, grant)| Rule::exact(ResourceKind::Key, name, grant)).to_vec())
        );
    }

    #[test]
    fn a_deny_rule_with_an_unknown_keyword_is_rejected() {
        for (text, named) in [
            (r#"key-prefix "a" { policy = "deny" }"#, "key-prefix"),
            (r#"namespace_prefix "" { key "a" { policy = "deny" } }"#, "namespace_prefix"),
            (r#"operator_prefix "" { policy = "Deny" }"#, "operator_prefix"),
            (r#"service "a" { policy = "read" intention = "deny" }"#, "intention"),
            (r#"key "a" { policy = "write" sentinel { code = "main = false" } }"#, "sentinel"),
        ] {
            let error = validate(text, RuleSyntax::Current).expect_err(text);
            assert!(error.to_string().contains(&format!("{named:?}")), "{error}");
        }
        assert_eq!(validate(r#"namespace_prefix "" { acl = "write" }"#, RuleSyntax::Current), Ok(()));
    }

    #[test]
    fn a_legacy_key_rule_is_translated_to_a_key_prefix_rule() {
        let text = "key \"a\" { policy = \"read\" }\noperator = \"write\"";
        let translated = translate_legacy_rules(text).expect("they are right");
        assert_eq!(translated, "key_prefix \"a\" {\n  policy = \"read\"\n}\noperator = \"write\"");
        assert_eq!(parse_with_current_syntax(&translated), parse(text, RuleSyntax::Legacy));
    }

    #[test]
    fn legacy_rule_translation_preserves_names_that_contain_hcl_interpolation_syntax() {
        for name in ["${a}", "${\u{1}}", r"${a\b}", r#"${"}"#, "${"] {
            let text = serde_json::json!({"key": {name: {"policy": "deny"}}}).to_string();
            let expected = Rule { is_prefix: true, ..Rule::exact(ResourceKind::Key, name, Grant::Deny) };
            assert_eq!(
                parse_with_current_syntax(&translate_legacy_rules(&text).expect("valid rules")),
                Ok(vec![expected])
            );
        }
    }

    #[test]
    fn legacy_rule_translation_preserves_intention_rules() {
        let text = r#"service "a" { policy = "write" intentions = "deny" } service "b" { policy = "read" }"#;
        assert_eq!(
            parse_with_current_syntax(&translate_legacy_rules(text).expect("valid rules")),
            parse(text, RuleSyntax::Legacy)
        );
    }
}
