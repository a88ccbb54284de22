//! The local state machine: holds the state and dispatches inputs to the rules in sibling files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::effect::WriteAuthorizer;
use agent_core::split_mix::SplitMix64;
use agent_core::state::tables::{CheckId, Node, NodeName, ServiceId, Status};

use super::alias_checks::AliasIndex;
use super::anti_entropy::{CatalogNodeRecords, UnsyncedRecords};
use super::authorize_local_change;
use super::cadence::{SyncSchedule, random_duration_up_to};
use super::denials::AclFallbackState;
use super::input::{Definitions, Input, LogLine, Output, PluginSchemas, Refusal, TtlCheckUpdate};
use super::timers::Timers;
use super::view::LocalView;
use crate::discovery::verify_ownership;
use crate::health::schedule::Schedule;
use crate::health::streak::ResultStreak;
use crate::health::text::OUTPUT_BYTES_MAX;
use crate::origin::OriginPolicy;

/// The initial settings of the local state. [`Input::Adjust`], [`Input::Plugins`] and [`Input::Policy`] update some of
/// the settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node's catalog record. Its indexes are ignored.
    pub node: Node,
    /// The initial policy that limits what service and check definitions may do. `LocalView` has the current policy.
    pub policy: Arc<OriginPolicy>,
    /// The plugins available to checks.
    pub plugins: PluginSchemas,
    /// The services and checks from the hub. The caller has validated them against the site's limits.
    pub hub: Arc<Definitions>,
    /// The inclusive port range for sidecar proxies.
    pub sidecar_ports: (u16, u16),
    /// The maximum delay before an output-only change is synced to the catalog; zero syncs immediately. Consul's
    /// default is 5 minutes.
    pub check_update_interval: Duration,
    /// Whether to discard check output (`discard_check_output`).
    pub discard_check_output: bool,
    /// The default maximum size of a check's output (`check_output_max_size`), in bytes.
    pub output_bytes_max: usize,
    /// The interval between full syncs with the catalog, before jitter. `-dev` and tests may shorten it.
    pub sync_interval: Duration,
    /// The random seed for staggering syncs and the first run of each check.
    pub seed: u64,
}

impl Settings {
    /// Returns Consul's default settings for a node.
    pub fn new(node: Node, seed: u64) -> Self {
        Settings {
            node,
            policy: Arc::default(),
            plugins: PluginSchemas::new(),
            hub: Arc::default(),
            sidecar_ports: (21000, 21255),
            check_update_interval: Duration::from_secs(300),
            discard_check_output: false,
            output_bytes_max: OUTPUT_BYTES_MAX,
            sync_interval: Duration::from_secs(60),
            seed,
        }
    }
}

/// The parts of a check's runtime state that are not stored in the check's catalog record.
#[derive(Debug, Default)]
pub(super) struct CheckTracker {
    pub(super) streak: ResultStreak,
    /// The time at which a check result made the check critical. The critical status that a check starts with does not
    /// set this field.
    pub(super) critical_since: Option<Instant>,
    /// The latest note of a TTL check.
    pub(super) note: String,
    /// The last probe status that was logged.
    pub(super) logged: Option<Status>,
    /// Whether the check's status came from the catalog after a restart, and no probe has confirmed that status yet.
    pub(super) is_resumed: bool,
    /// Whether the latest result of a check with `sets_tag` was passing.
    pub(super) holds_tag: bool,
    /// Whether the status is a result that this process has seen.
    pub(super) has_result: bool,
}

/// The services and checks registered with this agent.
#[derive(Debug)]
pub struct LocalState {
    pub(super) settings: Settings,
    pub(super) view: LocalView,
    pub(super) tracks: BTreeMap<CheckId, CheckTracker>,
    pub(super) schedule: Schedule,
    pub(super) timers: Timers,
    pub(super) cadence: SyncSchedule,
    /// The changes not yet synced to the catalog.
    pub(super) pending: UnsyncedRecords,
    pub(super) fallback: AclFallbackState,
    /// The ACL token for removing each locally deregistered service from the catalog, if the service had its own token.
    /// An entry is kept until the removal has succeeded or been skipped, for example after an ACL denial.
    pub(super) service_removal_tokens: BTreeMap<ServiceId, String>,
    /// The ACL token for removing each locally deregistered check from the catalog, if the check or its service had a
    /// token. An entry is kept until the removal has succeeded or been skipped, for example after an ACL denial.
    pub(super) check_removal_tokens: BTreeMap<CheckId, String>,
    /// Whether this node was in the catalog, according to the latest read or write.
    pub(super) was_in_catalog: bool,
    /// Whether the local state has been compared with the catalog since startup.
    pub(super) has_compared: bool,
    /// The checks loaded at startup that have no result yet.
    pub(super) unprobed: BTreeSet<CheckId>,
    /// When the checks that are waiting for their first probe will all have had it.
    pub(super) first_probes_end: Instant,
    pub(super) aliases: AliasIndex,
    /// The catalog's records of the nodes that are targets of alias checks; `None` while they cannot be read.
    pub(super) mirrored: BTreeMap<NodeName, Option<CatalogNodeRecords>>,
    /// The nodes that are targets of alias checks, as last sent in `Output::WatchNodes`.
    pub(super) watched: BTreeSet<NodeName>,
    /// The alias targets that have changed. Each is a node name and a service ID; the ID is empty if the target is a
    /// node.
    pub(super) touched: BTreeSet<(NodeName, ServiceId)>,
    /// TTL check results from before the restart, retained until their checks are registered.
    pub(super) restored: BTreeMap<CheckId, TtlCheckUpdate>,
    /// The ports that proxies had before the agent restarted, reserved until the proxies are registered.
    pub(super) kept_ports: Vec<(ServiceId, u16)>,
    /// The checks that are waiting for a new result, because the hub has changed their definition or `Input::Recheck`
    /// has scheduled them to run again.
    pub(super) awaited: BTreeSet<CheckId>,
    /// Whether the results of the last [`Input::Recheck`] have yet to reach the catalog.
    pub(super) is_rechecking: bool,
    pub(super) random: SplitMix64,
    out: Vec<Output>,
}

impl LocalState {
    /// Creates a state machine with no services or checks.
    pub fn new(settings: Settings) -> Self {
        LocalState {
            view: LocalView { policy: Arc::clone(&settings.policy), ..LocalView::default() },
            tracks: BTreeMap::new(),
            schedule: Schedule::default(),
            timers: Timers::default(),
            cadence: SyncSchedule::new(settings.sync_interval),
            pending: UnsyncedRecords::default(),
            fallback: AclFallbackState::default(),
            service_removal_tokens: BTreeMap::new(),
            check_removal_tokens: BTreeMap::new(),
            was_in_catalog: false,
            has_compared: false,
            unprobed: BTreeSet::new(),
            first_probes_end: Instant::from_start(Duration::ZERO),
            aliases: AliasIndex::default(),
            mirrored: BTreeMap::new(),
            watched: BTreeSet::new(),
            touched: BTreeSet::new(),
            restored: BTreeMap::new(),
            kept_ports: Vec::new(),
            awaited: BTreeSet::new(),
            is_rechecking: false,
            random: SplitMix64::new(settings.seed),
            out: Vec::new(),
            settings,
        }
    }

    /// Returns the current snapshot of the services and checks.
    pub fn view(&self) -> &LocalView {
        &self.view
    }

    /// This node's name.
    pub fn node_name(&self) -> &str {
        &self.settings.node.name
    }

    /// Handles one input and returns the actions to perform.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        let changes_definitions = matches!(
            input,
            Input::Reload(_)
                | Input::Policy(_)
                | Input::AddService { .. }
                | Input::AddCheck { .. }
                | Input::RemoveService { .. }
                | Input::RemoveCheck { .. }
        );
        match input {
            Input::Restricted { token, input } => {
                match authorize_local_change(&WriteAuthorizer::new(&token.rights), &self.view, self.node_name(), &input)
                {
                    Ok(()) => return self.step(now, *input),
                    Err(missing) => self.reply(Err(Refusal::Denied(missing))),
                }
            }
            Input::Discovered { discoverer, input } => match verify_ownership(&self.view, &discoverer, &input) {
                Ok(()) => return self.step(now, *input),
                Err(refusal) => self.reply(Err(refusal)),
            },
            Input::Load { config, persisted } => {
                let result = self.load_definitions(now, config, persisted);
                self.reply(result);
            }
            Input::Reload(definitions) => {
                let result = self.reload(now, definitions);
                self.reply(result);
            }
            Input::AddService { spec, source, replace_existing_checks } => {
                let result = self.add_service(now, *spec, source, replace_existing_checks);
                self.reply(result);
            }
            Input::AddCheck { spec, source } => {
                let result = self.add_check(now, *spec, source);
                self.reply(result);
            }
            Input::RemoveService { id } => {
                let sidecar = self.view.sidecar_of(&id).map(|sidecar| sidecar.id.clone());
                self.remove_service(&id);
                sidecar.iter().for_each(|sidecar| self.remove_service(sidecar));
                self.reply(Ok(()));
            }
            Input::RemoveCheck { id } => {
                self.remove_check(&id);
                self.reply(Ok(()));
            }
            Input::TtlUpdate { id, status, output } => {
                let result = self.apply_ttl_update(now, &id, status, output);
                self.reply(result);
            }
            Input::NodeMaintenance { enable, reason } => {
                let result = self.set_node_maintenance(now, enable, reason);
                self.reply(result);
            }
            Input::ServiceMaintenance { id, enable, reason } => {
                let result = self.set_service_maintenance(now, &id, enable, reason);
                self.reply(result);
            }
            Input::Hub(definitions) => {
                self.settings.hub = definitions;
                self.apply_hub_definitions(now);
            }
            Input::Recheck(plugins) => self.schedule_check_reruns(now, &plugins),
            Input::ProbeOverdue { id, run, output } => self.expire_status(now, &id, run, output),
            Input::ProbeDone { id, run, outcome } => self.apply_probe_result(now, &id, run, outcome),
            Input::AliasNode { node, remote } => self.set_alias_target_records(node, Some(*remote)),
            Input::AliasNodeUnreadable(node) => self.set_alias_target_records(node, None),
            Input::Plugins(plugins) => {
                self.settings.plugins = plugins;
                self.reply(Ok(()));
            }
            Input::Policy(policy) => {
                self.view.policy = policy;
                self.mark_view_changed();
                self.reply(Ok(()));
            }
            Input::Adjust { node_meta, discard_check_output } => {
                self.settings.discard_check_output = discard_check_output;
                self.set_node_meta(node_meta);
                self.reply(Ok(()));
            }
            Input::ClusterSize(members) => self.cadence.set_cluster_size(members),
            Input::ServersChanged => self.handle_servers_changed(now),
            Input::RemoteView(remote) => self.handle_catalog_read_result(now, remote),
            Input::RemoteChanged(remote) => self.on_catalog_records_changed(now, &remote),
            Input::SyncDone { id, results } => self.handle_sync_done(now, id, results),
            Input::Tick => {}
        }
        if changes_definitions {
            self.reapply_hub_definitions(now);
        }
        self.run_due_work(now);
        std::mem::take(&mut self.out)
    }

    /// Returns the time at which the next [`Input::Tick`] is due, and the reason for that deadline.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        let runs = self.schedule.deadline().map(|at| (at, "waiting to run the next health check"));
        [runs, self.timers.deadline(), self.cadence.deadline()].into_iter().flatten().min_by_key(|(at, _)| *at)
    }

    pub(super) fn emit(&mut self, output: Output) {
        self.out.push(output);
    }

    pub(super) fn log(&mut self, line: LogLine) {
        self.emit(Output::Log(line));
    }

    fn reply(&mut self, result: Result<(), Refusal>) {
        self.emit(Output::Reply(result));
    }

    /// Marks the `LocalView` as changed since it was last published.
    pub(super) fn mark_view_changed(&mut self) {
        self.view.version += 1;
    }

    /// Returns a random duration from zero up to `span`.
    pub(super) fn random_duration(&mut self, span: Duration) -> Duration {
        let random = self.random.next_u64();
        random_duration_up_to(span, random)
    }
}
