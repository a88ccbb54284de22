//! Detects that ACLs hide every service from DNS.
//!
//! That is intended where nothing uses DNS, so it is a note, which does not change the doctor's exit code.

use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_core::acl::{Access, Permissions, Resource};
use agent_core::doctor::dns_token_commands;
use hyper::StatusCode;

use crate::Api;
use crate::token_resolution::resolve_authorizer_on_any_agent;

/// The time limit for the token lookups, which may need the servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the note if it is known that DNS can find no service.
pub(super) async fn note(api: &Api) -> Option<String> {
    let site_policy = api.adjustable.load().summary.dns_policy.clone()?;
    let lookup = async {
        match resolve_authorizer_on_any_agent(api, &api.access.token(TokenPurpose::Dns)).await {
            // DNS treats an unknown token as the anonymous token.
            Err(error) if error.status() == StatusCode::FORBIDDEN => resolve_authorizer_on_any_agent(api, "").await,
            resolved => resolved,
        }
    };
    let authorizer = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok()?.ok()?;
    let rights = &authorizer.resolved_token()?.rights;
    if reads_any(rights, |name| Resource::Service(name)) && reads_any(rights, |name| Resource::Node(name)) {
        return None;
    }
    let (title, mut commands) = dns_token_commands(&site_policy);
    if !api.access.settings.keeps_tokens {
        commands.push("# To keep the token after a restart, also set acl.tokens.dns.".to_owned());
    }
    Some(format!("{title}\n  {}", commands.join("\n  ")))
}

fn reads_any(rights: &Permissions, resource: fn(&str) -> Resource<'_>) -> bool {
    rights.rules().map(|rule| rule.name).chain([String::new()]).any(|name| rights.allows(Access::Read, resource(&name)))
}
