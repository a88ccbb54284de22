//! The ACL settings, including the legacy names of Consul before 1.4.

use agent_cluster::acl::{AccessSettings, AgentTokens, DownPolicy, Secret, TokenPurpose};
use agent_compat::duration;
use agent_core::acl::DefaultPolicy as ByDefault;

use super::build::SettingsReader;

/// The config keys of each agent token. Each list ends with the newest key name, which takes precedence over the legacy
/// names.
pub(super) const AGENT_TOKEN_CONFIG_KEYS: [(TokenPurpose, &[&str]); 6] = [
    (TokenPurpose::Default, &["acl_token", "acl.tokens.default"]),
    (TokenPurpose::Agent, &["acl_agent_token", "acl.tokens.agent"]),
    (TokenPurpose::Recovery, &["acl_agent_master_token", "acl.tokens.agent_master", "acl.tokens.agent_recovery"]),
    (TokenPurpose::Replication, &["acl_replication_token", "acl.tokens.replication"]),
    (TokenPurpose::Dns, &["acl.tokens.dns"]),
    (TokenPurpose::Registration, &["acl.tokens.config_file_service_registration"]),
];

pub(super) const INITIAL_MANAGEMENT_TOKEN_KEYS: &[&str] =
    &["acl_master_token", "acl.tokens.master", "acl.tokens.initial_management"];

pub(super) fn read_acl_settings(reader: &mut SettingsReader<'_>, warnings: &mut Vec<String>) -> AccessSettings {
    let document = reader.document;
    let text = |keys: &[&str]| {
        let found = keys.iter().rev().filter_map(|key| document.text(key));
        found.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
    };
    let mut tokens = AgentTokens::default();
    for (wanted, keys) in AGENT_TOKEN_CONFIG_KEYS {
        let token = text(keys);
        if !token.is_empty() {
            tokens.set(wanted, token);
        }
    }
    let first = text(INITIAL_MANAGEMENT_TOKEN_KEYS);
    let bool = |keys: &[&str]| keys.iter().rev().find_map(|key| document.bool(key));
    let mut mistakes = Vec::new();
    let mut wrong = |key: &str, written: &str, allowed: &str| {
        mistakes.push(format!("{key}: {written:?} should be one of: {allowed}"));
    };
    let default = match text(&["acl_default_policy", "acl.default_policy"]) {
        "deny" => ByDefault::Deny,
        "" | "allow" => ByDefault::Allow,
        other => {
            wrong("acl.default_policy", other, "allow, deny");
            ByDefault::Deny
        }
    };
    let down_policy = match text(&["acl_down_policy", "acl.down_policy"]) {
        "allow" => DownPolicy::Allow,
        "deny" => DownPolicy::Deny,
        "" | "extend-cache" | "async-cache" => DownPolicy::ExtendCache,
        other => {
            wrong("acl.down_policy", other, "allow, deny, extend-cache, async-cache");
            DownPolicy::Deny
        }
    };
    reader.mistakes.append(&mut mistakes);
    let primary = text(&["acl_datacenter", "primary_datacenter"]);
    let datacenter = document.text("datacenter").unwrap_or("dc1");
    let old_ttl = reader.duration("acl_ttl", 30 * duration::SECOND);
    let old_ttl = i64::try_from(old_ttl.as_nanos()).unwrap_or(i64::MAX);
    let mut settings = AccessSettings {
        // In Consul before 1.4, setting `acl_datacenter` was enough to enable ACLs.
        enabled: bool(&["acl.enabled"]).unwrap_or(!text(&["acl_datacenter"]).is_empty()),
        default,
        down_policy,
        token_ttl: {
            // Use the shortest of `token_ttl`, `policy_ttl` and `role_ttl`, because a token is cached together with its
            // policies and roles.
            let token_ttl = reader.duration("acl.token_ttl", old_ttl);
            token_ttl.min(reader.duration("acl.policy_ttl", i64::MAX)).min(reader.duration("acl.role_ttl", i64::MAX))
        },
        key_list_policy: bool(&["acl_enable_key_list_policy", "acl.enable_key_list_policy"]).unwrap_or(false),
        keeps_tokens: bool(&["acl.enable_token_persistence"]).unwrap_or(true),
        creates_dns_token: bool(&["acl.enable_dns_token"]).unwrap_or(false),
        primary: if primary.eq_ignore_ascii_case(datacenter) { String::new() } else { primary.to_ascii_lowercase() },
        copies: bool(&["enable_acl_replication", "acl.enable_token_replication"]).unwrap_or(false),
        data_dir: None,
        first_secret: Secret(first.to_owned()),
        tokens,
    };
    if settings.creates_dns_token && (document.bool("server") != Some(true) || !settings.primary.is_empty()) {
        settings.creates_dns_token = false;
        warnings
            .push("acl.enable_dns_token has no effect here: set it on a server of the primary datacenter".to_owned());
    }
    if !settings.enabled && document.bool("acl.enabled").is_none() {
        reader.mistakes.extend(unenforced_restrictions_error(&settings));
    } else if !settings.enabled && default == ByDefault::Deny {
        warnings.push("acl.default_policy = \"deny\" is NOT enforced, because acl.enabled = false".to_owned());
    }
    if let Some(primary) = settings.token_lookup_datacenter().filter(|_| document.bool("server") == Some(true)) {
        warnings.push(format!(
            "token replication is off, so this server needs the WAN connection to datacenter {primary} to look up \
             ACL tokens: set acl.enable_token_replication = true"
        ));
    }
    settings
}

/// Returns the error for restrictions in a configuration that does not say whether ACLs are enabled.
fn unenforced_restrictions_error(settings: &AccessSettings) -> Option<String> {
    let restrictions = [
        ("acl.default_policy = \"deny\"", settings.default == ByDefault::Deny),
        ("acl.down_policy = \"deny\"", settings.down_policy == DownPolicy::Deny),
        ("acl.enable_key_list_policy = true", settings.key_list_policy),
    ];
    let names: Vec<&str> = restrictions.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{} would not be enforced, because acl.enabled is not set: set acl.enabled = true, or set it to false to \
             run without ACLs",
            names.join(" and ")
        )
    })
}
