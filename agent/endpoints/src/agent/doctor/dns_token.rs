//! Detects that the DNS token does not exist, or that ACLs hide every service from DNS.
//!
//! The latter is intended where nothing uses DNS, so it is a note, which does not change the doctor's exit code.

use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_core::acl::Resource;
use agent_monitor_rules::doctor::{UnknownDnsToken, dns_token_commands};
use hyper::StatusCode;

use crate::Api;
use crate::token_resolution::resolve_authorizer_on_any_agent;

/// The time limit for the token lookups, which may need the servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// What is known to be wrong with the DNS token.
#[derive(Default)]
pub(super) struct DnsTokenStatus {
    pub unknown: Option<UnknownDnsToken>,
    pub note: Option<String>,
}

pub(super) async fn examine(api: &Api) -> DnsTokenStatus {
    let Some(site_policy) = api.adjustable.load().summary.dns_policy.clone() else { return DnsTokenStatus::default() };
    let lookup = async {
        match resolve_authorizer_on_any_agent(api, &api.access.token(TokenPurpose::Dns)).await {
            // DNS treats an unknown token as the anonymous token.
            Err(error) if error.status() == StatusCode::FORBIDDEN => {
                (resolve_authorizer_on_any_agent(api, "").await, true)
            }
            resolved => (resolved, false),
        }
    };
    let Ok((Ok(authorizer), is_unknown)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await else {
        return DnsTokenStatus::default();
    };
    let finds_services = authorizer.resolved_token().is_none_or(|token| {
        token.rights.reads_any(|name| Resource::Service(name)) && token.rights.reads_any(|name| Resource::Node(name))
    });
    let effect = if finds_services { UnknownDnsToken::ShowsSomeServices } else { UnknownDnsToken::HidesServices };
    DnsTokenStatus { unknown: is_unknown.then_some(effect), note: (!finds_services).then(|| note(api, &site_policy)) }
}

fn note(api: &Api, site_policy: &str) -> String {
    let (title, mut commands) = dns_token_commands(site_policy);
    if api.access.settings.tokens_directory().is_none() {
        commands.push("# To keep the token after a restart, also set acl.tokens.dns.".to_owned());
    }
    format!("{title}\n  {}", commands.join("\n  "))
}
