//! One node: its disk, and the supervisor that starts and watches its agent. Mirrors the daemon's `supervisor.rs`.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::bundle::RevisionId;
use agent_fleet_rules::release::{AgentExit, LaunchParameters, ReleaseRecord, Supervisor, UpdateFailureCause};

use super::agent::Agent;
use super::hub::version_text;
use super::{InjectedBug, ReleaseFlaw, SECOND, World};

pub(super) enum ProcessState {
    /// No process runs, because the node has no power.
    Off,
    /// The supervisor pauses before it starts the next agent. The `ReleaseRecord` determines which releases that agent
    /// will run.
    Pausing(Box<ReleaseRecord>),
    Starting,
    Running(Box<Agent>),
    /// The agent is stopping or hanging, and will end with this `AgentExit`.
    Ending(AgentExit),
}

pub(super) struct Node {
    pub name: String,
    pub is_server: bool,
    /// The version of the installed binary.
    pub installed: u32,
    pub disk: ReleaseRecord,
    pub previous_disk: ReleaseRecord,
    pub full_until: Instant,
    pub read_only_until: Instant,
    pub actions_until_power_cut: Option<u64>,
    supervisor: Supervisor,
    pub process: ProcessState,
    /// When the simulator must next advance this node. While the agent runs, this is when the updater's current action
    /// ends. Otherwise it is when `process` changes to its next state.
    pub due: Option<Instant>,
    pub launch: LaunchParameters,
    pub started: Instant,
    /// The flaw of the most recently launched releases. `None` if they have no flaw that affects this node.
    pub flaw: Option<ReleaseFlaw>,
    /// When the running agent will exit or hang because of `flaw`.
    pub fails_at: Option<Instant>,
    /// The deadline for the release on trial to pass its trial. The supervisor kills the agent if the release misses
    /// this deadline.
    proof_deadline: Option<Instant>,
    pub is_in_planned_restart: bool,
    /// The highest release sequence numbers that this node has confirmed on disk. There is one number for the agent
    /// binary and one for the configuration.
    pub sequences: [u64; 2],
    /// The revision of the node's latest trial, and the number of trials for that revision.
    pub trials: (RevisionId, u32),
    /// The number of staging, test and store actions that the node has performed.
    pub work: u32,
}

impl Node {
    pub fn new(number: usize, is_server: bool) -> Node {
        Node {
            name: format!("{}-{number}", if is_server { "server" } else { "till" }),
            is_server,
            installed: 1,
            disk: ReleaseRecord::default(),
            previous_disk: ReleaseRecord::default(),
            full_until: Instant::START,
            read_only_until: Instant::START,
            actions_until_power_cut: None,
            supervisor: Supervisor::new(""),
            process: ProcessState::Off,
            due: Some(Instant::START),
            launch: LaunchParameters::default(),
            started: Instant::START,
            flaw: None,
            fails_at: None,
            proof_deadline: None,
            is_in_planned_restart: false,
            sequences: [0; 2],
            trials: (0, 0),
            work: 0,
        }
    }

    pub fn next_event(&self) -> Option<Instant> {
        [self.due, self.fails_at, self.proof_deadline].into_iter().flatten().min()
    }

    /// Returns the node's stored `ReleaseRecord`, but keeps its `trial` only if the agent is running that trial's
    /// releases. For example, a trial is omitted if it is already on disk but the agent has not yet restarted into it.
    pub fn effective_release_record(&self) -> ReleaseRecord {
        let mut record = self.disk.clone();
        record.trial.take_if(|trial| trial.selection != self.launch.selection);
        record
    }

    fn set_process_state(&mut self, process: ProcessState, due: Instant) {
        (self.process, self.due, self.fails_at) = (process, Some(due), None);
    }
}

impl World<'_> {
    pub(super) fn advance_node(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        let node = &mut self.nodes[index];
        if node.proof_deadline.take_if(|at| *at <= now).is_some() {
            return match Supervisor::hub_contact_timeout(&node.effective_release_record()) {
                Some(_) => self.record_exit(index, &AgentExit::Failed("did not reach the hub".to_owned())),
                None => Ok(()),
            };
        }
        if node.fails_at.is_some_and(|at| at <= now) {
            let hangs = matches!(node.flaw, Some(ReleaseFlaw::HangsAfterProof | ReleaseFlaw::HangsAfterConfirmation));
            let time =
                if hangs { Supervisor::hang_timeout(&node.effective_release_record(), true) } else { Duration::ZERO };
            self.record_unplanned_stop(
                index,
                ProcessState::Ending(AgentExit::Failed("hung or exited".to_owned())),
                now + time,
            );
            return Ok(());
        }
        match &node.process {
            ProcessState::Off => {
                node.supervisor = Supervisor::new(&version_text(node.installed));
                self.launch_agent(index, self.nodes[index].disk.clone())
            }
            ProcessState::Pausing(record) => {
                let record = ReleaseRecord::clone(record);
                self.launch_agent(index, record)
            }
            ProcessState::Starting => self.start_agent(index),
            ProcessState::Running(_) => self.finish_updater_action(index),
            ProcessState::Ending(exit) => {
                let exit = exit.clone();
                self.record_exit(index, &exit)
            }
        }
    }

    /// Records an unplanned stop of a node's agent, such as a crash or a power cut. The `process` argument is the
    /// node's new state, and `due` is the time at which that state ends.
    pub(super) fn record_unplanned_stop(&mut self, index: usize, process: ProcessState, due: Instant) {
        let now = self.now();
        let node = &mut self.nodes[index];
        node.set_process_state(process, due);
        (node.is_in_planned_restart, node.proof_deadline) = (false, None);
        if node.is_server {
            self.server_lost = now;
        }
    }

    pub(super) fn stop_for_restart(&mut self, index: usize) {
        let due = self.now() + self.random_duration(2 * SECOND);
        self.nodes[index].set_process_state(ProcessState::Ending(AgentExit::Restart), due);
    }

    fn launch_agent(&mut self, index: usize, mut record: ReleaseRecord) -> Result<(), String> {
        let mut launch = self.nodes[index].supervisor.next_launch(&mut record);
        if !self.store_record_if_changed(index, &mut record)? {
            launch = self.nodes[index].supervisor.next_launch(&mut record);
        }
        self.check_agent_launch(index, &launch)?;
        let now = self.now();
        let start_time = self.random_duration(8 * SECOND);
        let proof_limit = Supervisor::hub_contact_timeout(&record).filter(|_| !self.has_bug(InjectedBug::NoProofLimit));
        let node = &mut self.nodes[index];
        self.trace.note(format_args!("{} starts {} ({:?})", node.name, launch.selection.description(), launch.mode));
        node.flaw =
            self.hub.flaw_of(&launch.selection).filter(|flaw| node.is_server || *flaw != ReleaseFlaw::CutsUplink);
        (node.launch, node.started, node.proof_deadline) = (launch, now, proof_limit.map(|limit| now + limit));
        let failure = |reason: &str| ProcessState::Ending(AgentExit::Failed(reason.to_owned()));
        let hangs_at_start = node.flaw == Some(ReleaseFlaw::HangsAtStart)
            || node.flaw == Some(ReleaseFlaw::HangsAfterConfirmation) && record.trial.is_none();
        if hangs_at_start {
            node.set_process_state(failure("hung"), now + Supervisor::hang_timeout(&record, false));
        } else if node.flaw == Some(ReleaseFlaw::ExitsAtStart) {
            node.set_process_state(failure("exited"), now + start_time / 8);
        } else {
            node.set_process_state(ProcessState::Starting, now + start_time);
        }
        Ok(())
    }

    fn record_exit(&mut self, index: usize, exit: &AgentExit) -> Result<(), String> {
        let now = self.now();
        let forgets = self.has_bug(InjectedBug::ForgottenFailures);
        let node = &mut self.nodes[index];
        let mut record = node.disk.clone();
        let may_continue =
            node.supervisor.record_exit(&mut record, &node.launch, exit, now.saturating_since(node.started));
        let AgentExit::Failed(reason) = exit else { return self.launch_agent(index, record) };
        self.trace.note(format_args!("{} {reason}", node.name));
        if forgets {
            record = node.disk.clone();
            record.trial = None;
        }
        self.store_record_if_changed(index, &mut record)?;
        // If the supervisor cannot continue, it exits along with the agent. The service manager then restarts the
        // supervisor.
        self.record_unplanned_stop(
            index,
            if may_continue { ProcessState::Pausing(record.into()) } else { ProcessState::Off },
            now + self.nodes[index].supervisor.restart_delay(),
        );
        Ok(())
    }

    fn store_record_if_changed(&mut self, index: usize, record: &mut ReleaseRecord) -> Result<bool, String> {
        let is_stored = *record == self.nodes[index].disk || self.try_store_record(index, record)?;
        if !is_stored {
            record.mark_trial_failed(UpdateFailureCause::Uncertain, "was not started");
        }
        Ok(is_stored)
    }

    /// Writes `record`, which lists a node's releases, to the node's disk. Returns false if the disk is read-only.
    pub(super) fn try_store_record(&mut self, index: usize, record: &ReleaseRecord) -> Result<bool, String> {
        if self.now() < self.nodes[index].read_only_until {
            return Ok(false);
        }
        self.check_record(index, record)?;
        let node = &mut self.nodes[index];
        node.previous_disk = std::mem::replace(&mut node.disk, record.clone());
        node.work += 1;
        Ok(true)
    }
}
