//! Assigns ACL tokens to the hub's definitions. A token set in the node's configuration takes precedence over a token
//! that was issued to the node.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::{AccessControl, Secret, TokenPurpose};
use agent_core::acl::node_token::{NodeTokenPurpose, NodeTokens};
use agent_fleet_records::node_tokens::POLICY_TOKENS_MAX;
use agent_template::settings::TemplateSettings;
use tokio::time::sleep;

use super::HubDefinitions;
use super::plan::NodePlan;
use crate::agent::start::assign_registration_token;

/// How long the node waits, after the agent's ACL tokens change, before it gives the new tokens to the hub's
/// definitions.
///
/// The tokens for a new revision can arrive just before its definitions, and may lack permissions that the old
/// definitions still need. The delay gives the new definitions time to arrive.
const TOKEN_CHANGE_DELAY: Duration = Duration::from_millis(500);

impl NodePlan {
    pub(super) fn assign_tokens(&mut self, access: &AccessControl) {
        let tokens = access.node_tokens();
        let definitions = Arc::make_mut(&mut self.definitions);
        assign_registration_token(access, definitions);
        if let Some(token) =
            tokens.get(&NodeTokenPurpose::Hub).filter(|_| access.configured_token(TokenPurpose::Default).is_none())
        {
            // `token` was issued to this node for running the hub's definitions. Give it to each service that has no
            // token. Checks do not need it: a check uses the token of its service, or else the agent token.
            for service in definitions.services.iter_mut().filter(|service| service.token.is_empty()) {
                token.clone_into(&mut service.token);
            }
            self.template_token = Secret(token.to_owned());
        }
        // A template can call `policyToken` to write an ACL token into its output. With ACLs enabled, supply those
        // tokens.
        //
        // Without ACLs, `policyToken` renders an empty string. That is harmless, because applications can send an empty
        // token too.
        if access.settings.enabled {
            // If the node lacks a token that a template asks for, do not run that template. Its existing file is kept,
            // because its path is still listed in `template_assignment.destinations`.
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
        let Some(issued) = tokens.get(&NodeTokenPurpose::Policy(policy.clone())) else {
            return Err(format!(
                "template: the node has no token for the policy {policy:?}: assign the policy to this site, give the \
                 node a certificate from an invitation, and use at most {POLICY_TOKENS_MAX} policies on one node"
            ));
        };
        issued.clone_into(secret);
    }
    Ok(())
}

/// Gives the hub's definitions their new tokens whenever the agent's tokens change. Runs until the future is dropped.
pub(super) async fn apply_token_changes(hub: &HubDefinitions) {
    if !hub.api.access.settings.enabled {
        return;
    }
    let mut changes = hub.api.access.token_changes();
    // The stored definitions got their tokens before this task started, and the tokens may have changed in the
    // meantime. So run the loop once without waiting for a change.
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        sleep(TOKEN_CHANGE_DELAY).await;
        hub.rebuild_and_apply_plan(&mut *hub.inputs.lock().await).await;
    }
}
