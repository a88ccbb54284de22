//! The agent's plugins: their declarations, the active version of each, and running checks with them.
//!
//! The daemon's `plugin_updates` module supplies new versions, and `agent-wasm` runs the components.

mod catalog;
mod discover;
mod error;
mod history;
mod lasting_state;
mod metrics;
mod notify;
mod redaction;
pub mod settings;
mod slot;
mod tracing_log;
pub mod trust;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_node_rules::health::perfdata;
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec};
use agent_node_rules::health::text::PLUGIN_LOADING_OUTPUT;
use agent_node_rules::local;
use agent_node_rules::origin::CheckRunPermissions;
use agent_node_rules::plugin::release::Platform;
use agent_node_rules::plugin::tls::PluginTls;
use agent_wasm::{Host, HostSettings, LastingStates, Metric, MetricKind, Plugin, SystemResolver};
use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;

pub use catalog::HttpApiCatalog;
pub use error::{ActivationError, PluginUnavailableError, RunError};
pub use history::MetricHistories;
pub use metrics::PluginMetric;
pub use settings::PluginDeclarations;
pub use slot::{LoadedPluginVersion, PluginRolloutState, PluginSlot};

use crate::discovery::Discoverers;
use metrics::ReportedMetrics;
use settings::aliased_plugin;
use tracing_log::TracingPluginLog;

/// The `plugin` label of the metrics that come from a script check's performance data.
const PERFDATA_PLUGIN_NAME: &str = "nagios";

/// Options for the plugin host.
pub struct PluginHostOptions {
    /// The cache directory for compiled plugins. With `None`, plugins are recompiled at every start.
    pub cache: Option<PathBuf>,
    /// The file that keeps the plugins' lasting state across a restart.
    pub lasting_state_file: Option<PathBuf>,
    /// The total memory limit for all runs, in bytes.
    pub memory_bytes_max: u64,
    /// Determines which plugin code this agent can load: its engine version, its CPU architecture, and whether it has a
    /// compiler.
    pub platform: Platform,
    /// The directory of the bundled plugins.
    pub bundled_directory: PathBuf,
}

/// The file of a plugin version.
pub struct PluginVersionFile {
    /// The file's contents.
    pub component: Bytes,
    /// Whether the file is a precompiled variant from a release, which is compressed.
    pub is_variant: bool,
    /// Whether the file may be loaded if it contains precompiled native code. True if the file is local or has a
    /// trusted signature.
    pub may_be_native: bool,
}

/// The reason that a version failed to load.
pub struct LoadFailure {
    /// The message for the operator.
    pub reason: String,
    /// When to try again, if the cause is temporary.
    pub retry_at: Option<Instant>,
}

impl From<String> for LoadFailure {
    fn from(reason: String) -> LoadFailure {
        LoadFailure { reason, retry_at: None }
    }
}

/// The plugins of one agent. Shared by reference.
pub struct Plugins {
    options: PluginHostOptions,
    /// The Wasm host. It is created when the first plugin loads, so that an agent without plugins has no Wasm engine.
    host: OnceCell<Host>,
    lasting_states: Arc<LastingStates>,
    slots: ArcSwap<BTreeMap<String, Arc<PluginSlot>>>,
    /// The slots and their aliases.
    runnable: ArcSwap<BTreeMap<String, Arc<PluginSlot>>>,
    changes: watch::Sender<()>,
    measured: ReportedMetrics,
    /// The recent metric values that each check has reported.
    pub histories: MetricHistories,
    /// The `discover` blocks that use these plugins. [`crate::discovery::Discovery`] replaces the blocks on a reload.
    pub discoverers: ArcSwap<Discoverers>,
}

/// The parameters of a plugin check run.
pub struct CheckRunParameters<'a> {
    /// The plugin name.
    pub plugin: &'a str,
    /// The check ID.
    pub check: &'a str,
    /// The check's configuration for the plugin, as a JSON object.
    pub config: &'a str,
    /// The check's timeout, if set.
    pub timeout: Option<Duration>,
    /// The check's output limit in bytes, if set.
    pub output_bytes_max: Option<usize>,
    /// The restrictions on this run, which depend on the check's origin.
    pub permit: &'a CheckRunPermissions,
    /// The check's TLS settings, if set.
    pub tls: Option<&'a Arc<PluginTls>>,
}

impl<'a> CheckRunParameters<'a> {
    /// Extracts the parameters from a check. Returns `None` if it is not a plugin check.
    pub fn from_spec(spec: &'a CheckSpec) -> Option<CheckRunParameters<'a>> {
        let CheckKind::Plugin { plugin, config } = &spec.kind else { return None };
        Some(CheckRunParameters {
            plugin,
            check: &spec.id,
            config,
            timeout: (spec.timeout_ms > 0).then(|| Duration::from_millis(spec.timeout_ms)),
            output_bytes_max: (spec.output_bytes_max > 0).then_some(spec.output_bytes_max),
            permit: &spec.permit,
            tls: spec.plugin_tls.as_ref(),
        })
    }
}

impl Plugins {
    /// Creates the declared plugins, with no version loaded yet.
    pub fn new(options: PluginHostOptions, declared: PluginDeclarations) -> Arc<Plugins> {
        let plugins = Arc::new(Plugins {
            options,
            host: OnceCell::new(),
            lasting_states: Arc::default(),
            slots: ArcSwap::default(),
            runnable: ArcSwap::default(),
            changes: watch::Sender::default(),
            measured: ReportedMetrics::default(),
            histories: MetricHistories::default(),
            discoverers: ArcSwap::default(),
        });
        plugins.replace_declarations(declared);
        plugins
    }

    /// Replaces the set of declared plugins. Each plugin has a background task that looks for new versions, and the
    /// caller must restart those tasks afterward.
    ///
    /// A plugin that was already declared keeps its active version. It loses that version if a hub's declaration
    /// replaces a local one, or the reverse.
    pub fn replace_declarations(&self, declared: PluginDeclarations) {
        let old = self.slots.load();
        let slot = |(name, settings): (String, settings::PluginSettings)| {
            let slot = match old.get(&name).filter(|slot| slot.settings.origin.is_hub() == settings.origin.is_hub()) {
                Some(slot) => slot.with_settings(settings),
                None => PluginSlot::new(name.clone(), settings, self.changes.clone()),
            };
            (name, slot)
        };
        let (plugins, aliases): (Vec<_>, Vec<_>) =
            declared.into_iter().partition(|(name, _)| aliased_plugin(name) == name);
        let slots: BTreeMap<_, _> = plugins.into_iter().map(slot).collect();
        let alias =
            |(name, settings): (String, _)| slots.get(aliased_plugin(&name)).map(|slot| (name, slot.alias(settings)));
        self.runnable.store(Arc::new(aliases.into_iter().filter_map(alias).chain(slots.clone()).collect()));
        self.slots.store(Arc::new(slots));
        self.changes.send_replace(());
    }

    /// Subscribes to changes of the set of declared plugins, their settings, and any plugin's [`PluginRolloutState`].
    pub fn subscribe_to_changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The settings of the plugin host.
    pub fn options(&self) -> &PluginHostOptions {
        &self.options
    }

    /// Every plugin, by name.
    pub fn slots(&self) -> Arc<BTreeMap<String, Arc<PluginSlot>>> {
        self.slots.load_full()
    }

    /// Returns the plugin or the alias with this name.
    pub fn slot(&self, name: &str) -> Option<Arc<PluginSlot>> {
        self.runnable.load().get(name).cloned()
    }

    /// The declared plugins and their config schemas, for validating registrations.
    pub fn config_schemas(&self) -> local::PluginSchemas {
        let slots = self.runnable.load();
        slots.iter().map(|(name, slot)| (name.clone(), slot.schema())).collect()
    }

    /// Runs a check once. A failure is reported as a critical outcome.
    pub async fn probe(&self, run: &CheckRunParameters<'_>) -> CheckOutcome {
        let critical = |output| CheckOutcome::new(Status::Critical, output);
        if let Some(slot) = self.slot(run.plugin) {
            slot.wait_for_first_load(run.timeout.unwrap_or(slot.settings.limits.wall)).await;
        }
        if self.slot(run.plugin).is_some_and(|slot| slot.is_loading_in_time()) {
            return critical(PLUGIN_LOADING_OUTPUT.to_owned());
        }
        let (slot, serving) = match self.active_version(run.plugin) {
            Ok(found) => found,
            Err(error) => return critical(error.to_string()),
        };
        let (result, metrics) = serving.run(&slot, run).await;
        self.histories.record(run, &metrics);
        self.measured.record_run(&slot.name, run.check, metrics);
        match result {
            Ok(outcome) => outcome,
            Err(error) => critical(error.to_string()),
        }
    }

    /// Records the performance data of one run of a script check, in the same way as a plugin's metrics.
    pub(crate) fn record_perfdata(&self, check: &str, args: &[String], values: Vec<perfdata::PerfDataValue>) {
        let gauge =
            |perfdata::PerfDataValue { name, labels, value }| Metric { name, kind: MetricKind::Gauge, value, labels };
        let metrics: Vec<Metric> = values.into_iter().map(gauge).collect();
        self.histories.record_script_metrics(check, args, &metrics);
        self.measured.record_run(PERFDATA_PLUGIN_NAME, check, metrics);
    }

    /// Returns a plugin and its active version.
    ///
    /// # Errors
    /// The plugin is not declared or not loaded.
    pub fn active_version(
        &self,
        name: &str,
    ) -> Result<(Arc<PluginSlot>, Arc<LoadedPluginVersion>), PluginUnavailableError> {
        let Some(slot) = self.slot(name) else {
            return Err(PluginUnavailableError::NotDeclared { name: name.to_owned() });
        };
        match slot.active_version() {
            Some(serving) => Ok((slot, serving)),
            None => Err(PluginUnavailableError::NotLoaded { name: name.to_owned(), reason: slot.why_not_loaded() }),
        }
    }

    /// Returns the latest metrics of the checks for which `current` is true, and drops those of other checks.
    pub fn prune_and_list_metrics(&self, current: impl Fn(&str) -> bool) -> Vec<PluginMetric> {
        self.measured.prune_and_list_series(current)
    }

    /// Bounds the memory of the metrics of checks that are no longer in `view`.
    pub(crate) fn forget_removed_checks(&self, view: &agent_node_rules::local::LocalView) {
        self.measured.prune_if_mostly_removed(view.checks.len(), |check| view.checks.contains_key(check));
    }

    /// The memory currently used by runs, in bytes.
    pub fn memory_in_use(&self) -> u64 {
        self.host.get().map_or(0, Host::memory_in_use)
    }

    /// Returns a receiver for the number of plugin runs that are waiting for memory. First waits until a plugin has
    /// been loaded, because the plugin host does not exist before then.
    pub async fn watch_runs_waiting_for_memory(&self) -> watch::Receiver<usize> {
        let mut changes = self.subscribe_to_changes();
        loop {
            if let Some(host) = self.host.get() {
                return host.watch_memory_waiter_count();
            }
            changes.changed().await.expect("the sender is in `self`");
        }
    }

    /// Loads a version so that it can run.
    ///
    /// # Errors
    /// The file is not a component that this agent can run.
    pub async fn load(&self, found: PluginVersionFile) -> Result<Plugin, LoadFailure> {
        let host = self.host.get_or_try_init(|| self.start_wasm_host()).await?;
        let loaded = match found.may_be_native {
            true if found.is_variant => host.load_trusted_variant(found.component).await,
            true => host.load_trusted_file(found.component).await,
            false => host.load(found.component).await,
        };
        loaded.map_err(|error| LoadFailure { reason: error.to_string(), retry_at: error.retry_at() })
    }

    async fn start_wasm_host(&self) -> Result<Host, String> {
        self.restore_lasting_states().await;
        let settings = HostSettings {
            cache: self.options.cache.clone(),
            memory_bytes_max: self.options.memory_bytes_max,
            http_tls: agent_tls::plugin::default_config().await.map_err(|error| error.to_string())?,
            log: Arc::new(TracingPluginLog),
            lookup: Arc::new(SystemResolver),
            lasting_states: Arc::clone(&self.lasting_states),
        };
        Host::new(settings).map_err(|error| error.to_string())
    }
}
