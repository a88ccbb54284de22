//! Assigns ACL tokens to the hub's definitions. A token set in the node's configuration takes precedence over a token
//! that was issued to the node.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::{AccessControl, Secret, TokenUse};
use agent_core::acl::node_token::{NodeTokens, POLICY_TOKENS_MAX, Purpose};
use agent_template::settings::TemplateSettings;
use tokio::time::sleep;

use super::HubDefinitions;
use super::plan::Plan;
use crate::agent::start::assign_registration_token;

/// The delay before changed tokens take effect. The tokens of a new revision can arrive just before that revision's
/// definitions. Without the delay, the new tokens would make the old definitions fail.
const REPLAN_DELAY: Duration = Duration::from_millis(500);

impl Plan {
    pub(super) fn assign_tokens(&mut self, access: &AccessControl) {
        let (tokens, definitions) = (access.node_tokens(), Arc::make_mut(&mut self.definitions));
        assign_registration_token(access, definitions);
        if let Some(token) = tokens.get(&Purpose::Hub).filter(|_| access.configured_token(TokenUse::Default).is_none())
        {
            // A check uses the token of its service, or else the agent token.
            for service in definitions.services.iter_mut().filter(|service| service.token.is_empty()) {
                token.clone_into(&mut service.token);
            }
            self.template_token = Secret(token.to_owned());
        }
        // Policy tokens are needed only if ACLs are enabled. Otherwise `policyToken` renders an empty token, which
        // applications can send like any other token.
        if access.settings.enabled {
            // Drop the templates that lack a policy token. Their destinations stay assigned, so their rendered files
            // are kept.
            self.templates.retain_mut(|template| {
                let missing = assign_policy_tokens(template, &tokens).err();
                let is_usable = missing.is_none();
                self.unusable.extend(missing.map(|reason| (template.destination.clone(), reason)));
                is_usable
            });
        }
    }
}

fn assign_policy_tokens(template: &mut TemplateSettings, tokens: &NodeTokens) -> Result<(), String> {
    for (policy, secret) in &mut template.options.policy_tokens.0 {
        let Some(issued) = tokens.get(&Purpose::Policy(policy.clone())) else {
            return Err(format!(
                "template: the node has no token for the policy {policy:?}: assign the policy to this site, give the \
                 node a certificate from an invitation, and use at most {POLICY_TOKENS_MAX} policies on one node"
            ));
        };
        issued.clone_into(secret);
    }
    Ok(())
}

/// Plans the definitions again whenever the agent's tokens change, until the future is dropped.
pub(super) async fn run(hub: &HubDefinitions) {
    if !hub.api.access.settings.enabled {
        return;
    }
    let mut changes = hub.api.access.token_changes();
    // Force an initial replan, because the tokens may have changed since the stored definitions were planned.
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        sleep(REPLAN_DELAY).await;
        hub.replan(&mut *hub.inputs.lock().await).await;
    }
}
