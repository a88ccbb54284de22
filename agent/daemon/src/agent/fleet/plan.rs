//! Decides which definitions from the hub this node runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cluster::acl::{AccessControl, Secret};
use agent_core::labels::matches_selector;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::applied::limits::HubPermissions;
use agent_fleet_records::applied::{NamedDefinition, NodeDefinitions};
use agent_fleet_records::desired::ItemKind;
use agent_fleet_records::desired::plugin_scope::{DIFFERENT_PLUGIN_SOURCES_MESSAGE, declared_plugin, scoped_name};
use agent_local::plugin::PluginDeclarations;
use agent_local::plugin::settings::{Grants, PluginOrigin, PluginSettings};
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::local::Definitions;
use agent_node_rules::origin::{self, DefinitionAuthor, OriginPolicy, PrivilegedAction};
use agent_template::CleanupContext;
use agent_template::settings::TemplateSettings;

use super::decode::{DecodedDefinition, decode};
use super::source::BundleStatus;
use crate::config::FleetLimits;

const HUB_AUTHOR: DefinitionAuthor<'static> = DefinitionAuthor { origin: origin::Origin::Hub, service: "" };

/// The parts of the node's own configuration that affect the hub's definitions.
#[derive(Clone, Default)]
pub(in crate::agent) struct NodeConfig {
    pub name: String,
    pub meta: BTreeMap<String, String>,
    pub limits: FleetLimits,
    /// The rules for what a definition may do, depending on its origin. This is the base policy: each `NodePlan` adds
    /// the plugins and the `fleet` settings to a copy.
    pub policy: OriginPolicy,
    pub plugins: PluginDeclarations,
    pub template_destinations: Vec<PathBuf>,
    /// The ports on which the agent listens. A hub must not forward these ports.
    pub agent_ports: Vec<u16>,
}

/// The plugins, services, checks and templates that the node runs for one revision.
#[derive(Default, PartialEq)]
pub(super) struct NodePlan {
    pub revision: RevisionId,
    /// The node's own plugins and the hub's plugins.
    pub plugins: PluginDeclarations,
    /// The plugins whose version the hub chooses.
    pub hub_plugins: BTreeSet<String>,
    /// The rules for what a definition may do, depending on its origin, such as the hub or the API.
    pub policy: Arc<OriginPolicy>,
    pub definitions: Arc<Definitions>,
    pub templates: Vec<TemplateSettings>,
    /// The token with which the templates read; empty for the agent's default token.
    pub template_token: Secret,
    /// The templates that the hub has assigned to this node, with the directories and commands that the node permits.
    /// If a template was rendered earlier but is no longer listed here, its files are reverted.
    pub template_assignment: CleanupContext,
    /// The status of the bundle that these definitions came from.
    pub bundle: BundleStatus,
    /// The definitions that select this node but cannot run, by name, each with the reason.
    pub unusable: Vec<(String, String)>,
}

impl NodePlan {
    pub fn new(
        config: &NodeConfig,
        received: &NodeDefinitions,
        bundle: BundleStatus,
        access: &AccessControl,
    ) -> NodePlan {
        let mut plan = NodePlan::build_without_tokens(config, received);
        // `bundle` contains the Raft index of the applied bundle, which changes with every new bundle. Any change to
        // the `NodePlan` makes all checks run again, even if only that index has changed. Only templates use the index.
        // So a node without templates stores zero, which avoids those needless check runs.
        plan.bundle = match bundle {
            BundleStatus::Applied(_) if plan.templates.is_empty() => BundleStatus::Applied(0),
            bundle => bundle,
        };
        plan.assign_tokens(access);
        plan
    }

    pub(super) fn build_without_tokens(config: &NodeConfig, received: &NodeDefinitions) -> NodePlan {
        let policy =
            Arc::new(OriginPolicy { hub_may_call_api: config.limits.allow_agent_api, ..config.policy.clone() });
        let template_assignment = CleanupContext {
            destinations: BTreeSet::new(),
            own_destinations: config.template_destinations.clone(),
            directories: config.limits.template_directories.clone(),
            commands: config.limits.commands.clone(),
        };
        let mut plan = NodePlan { revision: received.revision, policy, template_assignment, ..NodePlan::default() };
        config.plugins.iter().for_each(|(name, settings)| plan.declare_plugin(config, name, settings.clone()));
        for named in &received.definitions {
            if matches_selector(&named.definition.nodes, &config.name, &config.meta)
                && let Err(reason) = plan.add_definition(config, received, named)
            {
                plan.unusable.push((named.name.clone(), format!("{}: {reason}", named.kind.name())));
                // The files of a template are reverted once it disappears from `destinations`. That must not happen to
                // a template that is still assigned but cannot run, so add its destination path, which is `named.name`.
                plan.template_assignment
                    .destinations
                    .extend((named.kind == ItemKind::Template).then(|| named.name.clone()));
            }
        }
        plan
    }

    /// Whether the hub has no effect on this node.
    pub fn is_empty(&self) -> bool {
        let has_definitions = *self.definitions != Definitions::default() || !self.templates.is_empty();
        self.revision == 0 && !has_definitions && self.hub_plugins.is_empty()
    }

    fn add_definition(
        &mut self,
        config: &NodeConfig,
        received: &NodeDefinitions,
        named: &NamedDefinition,
    ) -> Result<(), String> {
        let plugin_for = |plugin: &str| {
            let is_in_bundle =
                |item: &String| received.definitions.iter().any(|it| it.kind == ItemKind::Plugin && it.name == *item);
            let mut scoped = named.definition.plugin_scopes.iter().map(|scope| scoped_name(plugin, scope));
            // The node's own block takes precedence over all blocks of the hub.
            let item = scoped.find(is_in_bundle).filter(|_| !config.plugins.contains_key(plugin));
            item.unwrap_or_else(|| plugin.to_owned())
        };
        // Pass the default `HubPermissions` instead of those from `wan.hub_policy`. Only the servers know that setting,
        // and the leader has already enforced it.
        match decode(named, &config.limits, &HubPermissions::default()).map_err(|error| error.reason)? {
            DecodedDefinition::Plugin(settings) => self.add_plugin(config, received, &named.name, *settings)?,
            DecodedDefinition::Services(mut services) => {
                for check in services.iter_mut().flat_map(|spec| &mut spec.checks) {
                    self.prepare_health_check(check, &plugin_for)?;
                }
                Arc::make_mut(&mut self.definitions).services.extend(services);
            }
            DecodedDefinition::Check(mut checks) => {
                for check in &mut checks {
                    self.prepare_health_check(check, &plugin_for)?;
                }
                Arc::make_mut(&mut self.definitions).checks.extend(checks);
            }
            DecodedDefinition::Template(mut template) => {
                if config.template_destinations.iter().any(|own| own == Path::new(&template.destination)) {
                    return Err("this node has its own template with this destination, which takes precedence".into());
                }
                if !template.renderer.is_empty() {
                    template.renderer = plugin_for(&template.renderer);
                    self.authorize_plugin_use(&template.renderer)?;
                }
                self.template_assignment.destinations.insert(template.destination.clone());
                self.templates.push(*template);
            }
        }
        Ok(())
    }

    fn add_plugin(
        &mut self,
        config: &NodeConfig,
        received: &NodeDefinitions,
        item: &str,
        mut settings: PluginSettings,
    ) -> Result<(), String> {
        let name = declared_plugin(item);
        if let Some(file) = received.plugin_files.get(name) {
            settings.origin = PluginOrigin::Hub { digest: file.digest };
        }
        if let Some(own) = config.plugins.get(name) {
            if !config.limits.replaceable_plugins.contains(name) {
                return Err("this node has its own plugin block with this name, which takes precedence: rename one \
                    of the two, or add the name to fleet.replaceable_plugins"
                    .to_owned());
            }
            settings = PluginSettings { origin: settings.origin, ..own.clone() };
        }
        // The hub may be forbidden to connect to the agent's API ports. It could get around that through this plugin,
        // because it chooses the plugin's code. So block those ports for the plugin too, whichever check uses it.
        let is_closed = |port: &u16| !self.policy.allows(HUB_AUTHOR, PrivilegedAction::ConnectToApi(*port));
        settings.grants.closed_ports = self.policy.api_ports.iter().copied().filter(is_closed).collect();
        if item != name && !config.plugins.contains_key(name) {
            return self.add_scoped_plugin(config, item, settings);
        }
        self.declare_plugin(config, name, settings);
        self.hub_plugins.insert(name.to_owned());
        Ok(())
    }

    /// Declares a scoped block as an alias. The plugin's ordinary block sorts first, but may select other nodes.
    fn add_scoped_plugin(&mut self, config: &NodeConfig, item: &str, settings: PluginSettings) -> Result<(), String> {
        let name = declared_plugin(item);
        let alias = item.to_owned();
        match self.plugins.get(name) {
            None => self.declare_plugin(config, name, PluginSettings { grants: Grants::default(), ..settings.clone() }),
            Some(loaded) if loaded.origin == settings.origin => {}
            Some(_) => return Err(DIFFERENT_PLUGIN_SOURCES_MESSAGE.to_owned()),
        }
        self.declare_plugin(config, &alias, settings);
        self.hub_plugins.extend([name.to_owned(), alias]);
        Ok(())
    }

    fn declare_plugin(&mut self, NodeConfig { limits, .. }: &NodeConfig, name: &str, settings: PluginSettings) {
        let is_listed = limits.usable_plugins.contains(name) || limits.replaceable_plugins.contains(name);
        let access = settings
            .access_rules(is_listed || settings.grants.first_setting_beyond_limit(&limits.plugin_allow).is_none());
        Arc::make_mut(&mut self.policy).plugins.insert(name.to_owned(), access);
        self.plugins.insert(name.to_owned(), settings);
    }

    /// Gives a check the plugin block of its assignment, and authorizes its use.
    fn prepare_health_check(&self, check: &mut CheckSpec, plugin_for: &dyn Fn(&str) -> String) -> Result<(), String> {
        match &mut check.kind {
            CheckKind::Plugin { plugin, .. } => {
                *plugin = plugin_for(plugin);
                self.authorize_plugin_use(plugin)?;
                let files = self.policy.authorize_tls_files(HUB_AUTHOR, plugin, check.plugin_tls.as_deref());
                files.map_err(|denial| denial.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Checks that the hub may use a plugin. The hub chooses the plugin's config, and so controls how the plugin uses
    /// its grants.
    fn authorize_plugin_use(&self, plugin: &str) -> Result<(), String> {
        if !self.plugins.contains_key(plugin) {
            return Err(format!("plugin {plugin:?} is not declared on this node"));
        }
        self.policy.authorize(HUB_AUTHOR, PrivilegedAction::UsePlugin(plugin)).map_err(|_| {
            format!(
                "this node's plugin {plugin:?} has grants beyond fleet.plugin_allow: add it to fleet.usable_plugins"
            )
        })
    }
}
