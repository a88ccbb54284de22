//! Templates with a renderer plugin. Such a template renders at startup, after a change to any data that the plugin has
//! read, and when a new plugin version becomes active.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use agent_api::Client;
use agent_api::template_state::TemplateStates;
use agent_node_rules::plugin::render::{DataDependency, File, RenderRequest};
use agent_render::Dependency;
use agent_render::dependency::InstanceSelector;
use agent_render::secrecy::is_secret_name;
use agent_runtime::env::BoxFuture;
use agent_runtime::task::spawn;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::data_errors::DataErrors;
use super::data_source::{DataSource, reads_keys};
use super::emptied_lists::deny_emptied_lists;
use super::key_names::KeyNames;
use super::watcher::{AbortOnDropTask, DependencyUpdate, QueryOptions, watch_dependency};

/// The delay before calling `DataSource::wait_until_keys_usable` again after it has failed. If a plugin has read KV
/// keys, its output is held back until that call succeeds.
const KEYS_USABLE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A template that a plugin renders.
pub struct PluginTemplate {
    /// The template's index in the configuration.
    pub place: usize,
    /// The plugin name.
    pub plugin: String,
    /// The template's name in log messages.
    pub subject: String,
    /// The input of the plugin.
    pub request: RenderRequest,
    /// Whether data values must be left out of error messages.
    pub hides_values: bool,
}

/// The files that a plugin rendered, or its error.
pub type PluginResult = Result<Vec<File>, String>;

/// An event from the task that renders a plugin template.
pub enum PluginEvent {
    /// The template waits, because its plugin is being fetched or compiled.
    Loading,
    /// The plugin ran, or could not run. `uses_secrets` is set if it has read a key with the name of a secret.
    Finished { made: PluginResult, uses_secrets: bool },
}

/// Runs renderer plugins.
pub trait PluginRenderer: Send + Sync {
    /// Returns a receiver that signals each version change of `plugin`, or `None` if the plugin is not declared.
    fn version_changes(&self, plugin: &str) -> Option<watch::Receiver<()>>;

    /// Whether the first version of `plugin` is being fetched or compiled.
    fn is_loading(&self, plugin: &str) -> bool;

    /// Waits until [`PluginRenderer::is_loading`] returns `wanted`.
    fn wait_until_loading_is<'a>(&'a self, plugin: &'a str, wanted: bool) -> BoxFuture<'a, ()>;

    /// Runs the plugin once. Returns its result and the data that it read through `client`.
    fn render<'a>(
        &'a self,
        template: &'a PluginTemplate,
        client: Client,
    ) -> BoxFuture<'a, (PluginResult, Vec<DataDependency>)>;
}

/// Renders the template at startup, and again whenever its data or its plugin's version changes. Sends each result to
/// `tx`, until the receiver closes.
pub async fn render(
    template: PluginTemplate,
    plugins: Arc<dyn PluginRenderer>,
    data: Arc<dyn DataSource>,
    options: Arc<QueryOptions>,
    states: Option<Arc<TemplateStates>>,
    key_names: Arc<KeyNames>,
    tx: mpsc::Sender<(usize, PluginEvent)>,
) {
    let (updates_tx, mut updates) = mpsc::channel(64);
    let mut tasks: BTreeMap<Arc<Dependency>, AbortOnDropTask> = BTreeMap::new();
    // The dependencies whose watches are established, so that changes to them are reported.
    let mut known: BTreeSet<Arc<Dependency>> = BTreeSet::new();
    let mut data_errors = DataErrors::new(key_names);
    let mut publish = |update: Option<&DependencyUpdate>, reads: &BTreeSet<Arc<Dependency>>| {
        update.inspect(|update| data_errors.record_read_result(update, Instant::now()));
        data_errors.retain(|dependency| reads.contains(dependency));
        let error = data_errors.errors().next().map(|(_, error)| error);
        if let Some(states) = &states {
            states.set_data_errors([(template.place, error)]);
        }
    };
    loop {
        if plugins.is_loading(&template.plugin) {
            if tx.send((template.place, PluginEvent::Loading)).await.is_err() {
                return;
            }
            plugins.wait_until_loading_is(&template.plugin, false).await;
        }
        let mut swaps = plugins.version_changes(&template.plugin);
        let (made, reads) = plugins.render(&template, deny_emptied_lists(&*data)).await;
        let reads: BTreeSet<Arc<Dependency>> = reads.iter().map(to_template_dependency).map(Arc::new).collect();
        tasks.retain(|followed, _| reads.contains(followed));
        known.retain(|followed| reads.contains(followed));
        publish(None, &reads);
        for new in reads.iter().filter(|read| !tasks.contains_key(*read)).cloned().collect::<Vec<_>>() {
            let task =
                spawn(watch_dependency(Arc::clone(&data), Arc::clone(&new), Arc::clone(&options), updates_tx.clone()));
            tasks.insert(new, AbortOnDropTask(task.abort_handle()));
        }
        // The plugin reads its data first, and the data is watched only afterward, so a change in between could be
        // missed. The result is therefore sent only if all of its data was already being watched. Otherwise it is
        // discarded, and the template renders again once the new watches are running.
        if reads.is_subset(&known) {
            while reads.iter().any(|read| reads_keys(read)) && data.wait_until_keys_usable().await.is_err() {
                sleep(KEYS_USABLE_RETRY_INTERVAL).await;
            }
            let uses_secrets =
                reads.iter().any(|read| matches!(&**read, Dependency::Key { path, .. } if is_secret_name(path)));
            if tx.send((template.place, PluginEvent::Finished { made, uses_secrets })).await.is_err() {
                return;
            }
        }
        let swapped = async {
            match &mut swaps {
                Some(swaps) => {
                    // `changed` fails if the plugin is no longer declared. The plugin's version will then never change.
                    if swaps.changed().await.is_err() {
                        pending().await
                    }
                }
                None => pending().await,
            }
        };
        let changed = async {
            loop {
                let mut next = updates.recv().await;
                while let Some(told) = next {
                    next = updates.try_recv().ok();
                    publish(Some(&told), &reads);
                    match told {
                        DependencyUpdate::Known(dependency, _) => _ = known.insert(dependency),
                        // A plugin may ignore a denial, and render the data as missing.
                        DependencyUpdate::Failed(dependency, reason, _) if reason.is_denial => {
                            known.remove(&dependency);
                        }
                        _ => {}
                    }
                }
                if reads.is_subset(&known) {
                    return;
                }
            }
        };
        tokio::select! {
            () = changed => {}
            () = swapped => {}
            () = plugins.wait_until_loading_is(&template.plugin, true) => {}
        }
    }
}

/// Converts a plugin's query into a template dependency.
fn to_template_dependency(read: &DataDependency) -> Dependency {
    match read.clone() {
        DataDependency::Instances { service: name, tag, passing, datacenter } => {
            let statuses = vec![if passing { "passing" } else { "any" }.to_owned()];
            let near = String::new();
            let peer = String::new();
            Dependency::Service(Box::new(InstanceSelector {
                name,
                tag,
                datacenter,
                peer,
                near,
                statuses,
                is_mesh: false,
            }))
        }
        DataDependency::Services { datacenter } => Dependency::Services { datacenter },
        DataDependency::Nodes { datacenter } => Dependency::Nodes { datacenter, near: String::new() },
        DataDependency::Key { path, datacenter } => Dependency::Key { path, datacenter },
        DataDependency::Tree { prefix, datacenter } => Dependency::Keys { prefix, datacenter },
    }
}
