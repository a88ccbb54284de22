//! Detects that ACLs hide every service from DNS.
//!
//! That is intended where nothing uses DNS, so it is a note, which does not change the doctor's exit code.

use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_core::acl::Resource;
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
    if rights.reads_any(|name| Resource::Service(name)) && rights.reads_any(|name| Resource::Node(name)) {
        return None;
    }
    let (title, mut commands) = dns_token_commands(&site_policy);
    if api.access.settings.tokens_directory().is_none() {
        commands.push("# To keep the token after a restart, also set acl.tokens.dns.".to_owned());
    }
    Some(format!("{title}\n  {}", commands.join("\n  ")))
}
