//! One node: its disk, and the supervisor that starts and watches its agent. Mirrors the daemon's `supervisor.rs`.

use std::time::Duration;

use agent_core::Instant;
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::release::{Exit, FailureCause, Launch, Record, Supervisor};

use super::agent::Agent;
use super::hub::version_text;
use super::{Bug, Flaw, SECOND, World};

pub(super) enum Process {
    /// The node has no power.
    Off,
    /// The supervisor is about to start an agent from this record.
    Pausing(Box<Record>),
    Starting,
    Running(Box<Agent>),
    /// The agent is stopping or hanging, and will end with this `Exit`.
    Ending(Exit),
}

pub(super) struct Node {
    pub name: String,
    pub is_server: bool,
    /// The version of the installed binary.
    pub installed: u32,
    pub disk: Record,
    pub previous_disk: Record,
    pub full_until: Instant,
    pub read_only_until: Instant,
    pub actions_until_power_cut: Option<u64>,
    supervisor: Supervisor,
    pub process: Process,
    /// When the process next changes state, or when the agent's current action ends.
    pub due: Option<Instant>,
    pub launch: Launch,
    pub started: Instant,
    /// The flaw of the launched releases, if it affects this node.
    pub flaw: Option<Flaw>,
    /// When `flaw` takes effect in the running agent.
    pub fails_at: Option<Instant>,
    /// The deadline for the release on trial to pass its trial. The supervisor kills the agent if the release misses
    /// this deadline.
    proof_deadline: Option<Instant>,
    pub is_in_planned_restart: bool,
    /// For each part of a release, the highest sequence number that the node's disk has recorded as confirmed.
    pub sequences: [u64; 2],
    /// The last revision for which the node has begun a trial, and the number of trials for that revision.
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
            disk: Record::default(),
            previous_disk: Record::default(),
            full_until: Instant::START,
            read_only_until: Instant::START,
            actions_until_power_cut: None,
            supervisor: Supervisor::new(""),
            process: Process::Off,
            due: Some(Instant::START),
            launch: Launch::default(),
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

    /// Returns the stored record. Omits the record's trial if the agent is not running that trial's releases.
    pub fn running_record(&self) -> Record {
        let mut record = self.disk.clone();
        record.trial.take_if(|trial| trial.selection != self.launch.selection);
        record
    }

    fn enter(&mut self, process: Process, due: Instant) {
        (self.process, self.due, self.fails_at) = (process, Some(due), None);
    }
}

impl World<'_> {
    pub(super) fn advance_node(&mut self, index: usize) -> Result<(), String> {
        let (now, node) = (self.now(), &mut self.nodes[index]);
        if node.proof_deadline.take_if(|at| *at <= now).is_some() {
            return match Supervisor::proof_limit(&node.running_record()) {
                Some(_) => self.record_exit(index, &Exit::Failed("did not reach the hub".to_owned())),
                None => Ok(()),
            };
        }
        if node.fails_at.is_some_and(|at| at <= now) {
            let hangs = matches!(node.flaw, Some(Flaw::HangsAfterProof | Flaw::HangsAfterConfirmation));
            let time = if hangs { Supervisor::silence_limit(&node.running_record(), true) } else { Duration::ZERO };
            self.stop_agent_unplanned(index, Process::Ending(Exit::Failed("hung or exited".to_owned())), now + time);
            return Ok(());
        }
        match &node.process {
            Process::Off => {
                node.supervisor = Supervisor::new(&version_text(node.installed));
                self.launch(index, self.nodes[index].disk.clone())
            }
            Process::Pausing(record) => {
                let record = Record::clone(record);
                self.launch(index, record)
            }
            Process::Starting => self.start_agent(index),
            Process::Running(_) => self.finish_action(index),
            Process::Ending(exit) => {
                let exit = exit.clone();
                self.record_exit(index, &exit)
            }
        }
    }

    /// Stops a node's agent for any reason other than a planned restart.
    pub(super) fn stop_agent_unplanned(&mut self, index: usize, process: Process, due: Instant) {
        let (now, node) = (self.now(), &mut self.nodes[index]);
        node.enter(process, due);
        (node.is_in_planned_restart, node.proof_deadline) = (false, None);
        if node.is_server {
            self.server_lost = now;
        }
    }

    pub(super) fn stop_for_restart(&mut self, index: usize) {
        let due = self.now() + self.random_duration(2 * SECOND);
        self.nodes[index].enter(Process::Ending(Exit::Restart), due);
    }

    fn launch(&mut self, index: usize, mut record: Record) -> Result<(), String> {
        let mut launch = self.nodes[index].supervisor.next_launch(&mut record);
        if !self.store_record_if_changed(index, &mut record)? {
            launch = self.nodes[index].supervisor.next_launch(&mut record);
        }
        self.check_launch(index, &launch)?;
        let (now, start_time) = (self.now(), self.random_duration(8 * SECOND));
        let proof_limit = Supervisor::proof_limit(&record).filter(|_| !self.has_bug(Bug::NoProofLimit));
        let node = &mut self.nodes[index];
        self.trace.note(format_args!("{} starts {} ({:?})", node.name, launch.selection.title(), launch.mode));
        node.flaw = self.hub.flaw_of(&launch.selection).filter(|flaw| node.is_server || *flaw != Flaw::CutsUplink);
        (node.launch, node.started, node.proof_deadline) = (launch, now, proof_limit.map(|limit| now + limit));
        let failure = |reason: &str| Process::Ending(Exit::Failed(reason.to_owned()));
        let hangs_at_start = node.flaw == Some(Flaw::HangsAtStart)
            || node.flaw == Some(Flaw::HangsAfterConfirmation) && record.trial.is_none();
        if hangs_at_start {
            node.enter(failure("hung"), now + Supervisor::silence_limit(&record, false));
        } else if node.flaw == Some(Flaw::ExitsAtStart) {
            node.enter(failure("exited"), now + start_time / 8);
        } else {
            node.enter(Process::Starting, now + start_time);
        }
        Ok(())
    }

    fn record_exit(&mut self, index: usize, exit: &Exit) -> Result<(), String> {
        let (now, forgets) = (self.now(), self.has_bug(Bug::ForgottenFailures));
        let node = &mut self.nodes[index];
        let mut record = node.disk.clone();
        let may_continue =
            node.supervisor.record_exit(&mut record, &node.launch, exit, now.saturating_since(node.started));
        let Exit::Failed(reason) = exit else { return self.launch(index, record) };
        self.trace.note(format_args!("{} {reason}", node.name));
        if forgets {
            record = node.disk.clone();
            record.trial = None;
        }
        self.store_record_if_changed(index, &mut record)?;
        // If the supervisor cannot continue, it exits along with the agent. The service manager then restarts the
        // supervisor.
        self.stop_agent_unplanned(
            index,
            if may_continue { Process::Pausing(record.into()) } else { Process::Off },
            now + SECOND,
        );
        Ok(())
    }

    fn store_record_if_changed(&mut self, index: usize, record: &mut Record) -> Result<bool, String> {
        let is_stored = *record == self.nodes[index].disk || self.store(index, record)?;
        if !is_stored {
            record.fail_trial(FailureCause::Uncertain, "was not started");
        }
        Ok(is_stored)
    }

    /// Replaces a node's record. Returns false if its disk is read-only.
    pub(super) fn store(&mut self, index: usize, record: &Record) -> Result<bool, String> {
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
