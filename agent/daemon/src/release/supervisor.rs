//! The supervisor: the installed binary runs a release's agent as its child process. The rules are in [`Supervisor`].
//!
//! The supervisor remains the service's main process. It forwards signals to the agent, and forwards the agent's
//! notifications to the service manager. The supervisor has nothing else to do while it reads or writes files, so it
//! does that inline.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use agent_compat::duration::format_ms;
use agent_compat::goflag::ParsedFlags;
use agent_fleet_records::release::ReleasePart;
use agent_fleet_rules::release::{AgentExit, LaunchMode, ReleaseRecord, Supervisor, UpdateFailureCause};
use agent_runtime::notify::{ServiceManager, ServiceState};
use agent_runtime::process_group::ProcessGroup;
use rustix::net::{RecvFlags, recv};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;
use tokio::process::Child;
use tokio::time::{Instant, Interval, sleep, sleep_until};

use super::VERSION;
use super::directory::ReleaseDirectory;
use super::error_output::{ErrorOutput, print_error};
use super::handover::{Handover, RESTART_EXIT_CODE, describe_exit, describe_spawn_error};
use crate::agent::signals::{Signals, watchdog_tick};
use crate::config;

/// The number of heartbeats that the agent sends within the hang timeout, which is how long the agent may send nothing
/// before the supervisor kills it.
const HEARTBEATS_PER_HANG_TIMEOUT: u32 = 4;

/// Runs this process as the supervisor instead of as the agent. A supervisor is needed only if the node has a release
/// to run, confirmed or not.
pub(crate) struct SupervisorLauncher(ReleaseDirectory);

impl SupervisorLauncher {
    /// Decides whether this process must run as the supervisor. Returns `None` if it should run as the agent. Performs
    /// blocking I/O.
    ///
    /// The process always runs as the agent if `fleet.release_keys` is not set, so removing that setting reverts a node
    /// to its installed version.
    pub fn new_if_needed(given: &ParsedFlags) -> Option<SupervisorLauncher> {
        let data_dir = Handover::current().is_none().then(|| config::data_dir_for_releases(given))??;
        let directory = ReleaseDirectory::in_data_dir(&data_dir);
        (!directory.load_record().has_no_releases()).then_some(SupervisorLauncher(directory))
    }

    /// Supervises until the agent stops, and returns the agent's exit code.
    pub fn run(self) -> Result<u8, String> {
        let SupervisorLauncher(directory) = self;
        let lock = File::open(directory.path()).map_err(|error| format!("could not open the releases: {error}"))?;
        if lock.try_lock().is_err() {
            return Err(format!("another agent is using {}: stop it first", directory.path().display()));
        }
        let failed = |error: io::Error| format!("could not start the supervisor: {error}");
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?.block_on(async {
            let manager = ServiceManager::from_environment()?;
            let beats = manager.watchdog_interval();
            let signals = Signals::listen().map_err(failed)?;
            let handover = Handover::for_installed_binary(directory);
            Ok(SupervisorLoop { rules: Supervisor::new(VERSION), handover, manager, beats, signals }.run().await)
        })
    }
}

/// How one agent process ended.
enum AgentOutcome {
    /// The agent has stopped on request, with this exit code.
    Stopped(u8),
    Exited(AgentExit),
}

/// What the supervisor knows about the running agent.
struct AgentProcess {
    child: Child,
    notifications: UnixDatagram,
    started: Instant,
    last_notified: Instant,
    /// The last `sd_notify` state that the agent sent, not counting heartbeats.
    state: Option<ServiceState>,
    is_asked_to_stop: bool,
    /// Whether a reload is deferred until the agent is ready. `SIGHUP` would kill an agent that has not installed its
    /// signal handler yet.
    has_pending_reload: bool,
}

enum SupervisorEvent {
    Notified(Option<ServiceState>),
    Signaled(Signal),
    Exited(io::Result<ExitStatus>),
    Beat,
    Deadline,
}

struct SupervisorLoop {
    rules: Supervisor,
    handover: Handover,
    manager: ServiceManager,
    beats: Option<Interval>,
    signals: Signals,
}

impl SupervisorLoop {
    async fn run(mut self) -> u8 {
        let mut record = self.handover.directory.load_record();
        loop {
            self.prepare_next_launch(&mut record);
            let started = Instant::now();
            let (output, pipe) = ErrorOutput::start().ok().unzip();
            let outcome = self.run_agent(&record, pipe).await;
            let output = if let Some(output) = output { output.finish().await } else { String::new() };
            let exit = match outcome {
                AgentOutcome::Stopped(code) => return code,
                AgentOutcome::Exited(exit) => exit,
            };
            record = self.handover.directory.load_record();
            let may_continue = self.rules.record_exit(&mut record, &self.handover.launch, &exit, started.elapsed());
            self.handover.previous_failure = None;
            let AgentExit::Failed(reason) = exit else { continue };
            let title = self.handover.launch.selection.description();
            print_error(&format!("{title} {reason}"));
            let separator = if output.is_empty() { "" } else { ", and printed: " };
            self.handover.previous_failure = Some(format!("{reason} while it ran {title}{separator}{output}"));
            // Store the record of the agent's failure immediately, so that a stop or a power cut before the restart
            // cannot lose it.
            self.store_if_changed(&mut record);
            if !may_continue || !self.wait_before_restart().await {
                return 1;
            }
        }
    }

    fn prepare_next_launch(&mut self, record: &mut ReleaseRecord) {
        self.select_intact_releases(record);
        if !self.store_if_changed(record) {
            self.select_intact_releases(record);
        }
        self.handover.heartbeat_interval = Supervisor::hang_timeout(record, true) / HEARTBEATS_PER_HANG_TIMEOUT;
        // Report readiness before the agent has started, so that the service manager's start timeout does not apply.
        // The supervisor enforces its own timeout for this start.
        if self.handover.launch.mode == LaunchMode::Trial || self.handover.previous_failure.is_some() {
            self.manager.notify_state(ServiceState::Ready);
        }
    }

    fn select_intact_releases(&mut self, record: &mut ReleaseRecord) {
        let Handover { launch, directory, .. } = &mut self.handover;
        loop {
            *launch = self.rules.next_launch(record);
            let Some(part) = ReleasePart::ALL.into_iter().find(|part| !directory.verify(&launch.selection, *part))
            else {
                return;
            };
            print_error(&format!("{} has a damaged {}", launch.selection.description(), part.description()));
            self.rules.record_damage(record, launch, part);
        }
    }

    /// Stores `record` if it has changed. Returns `false` if the write fails.
    ///
    /// An unconfirmed release must not start without a stored record. A failed write therefore marks such a release as
    /// failed in `record`.
    fn store_if_changed(&self, record: &mut ReleaseRecord) -> bool {
        let directory = &self.handover.directory;
        if *record != directory.load_record()
            && let Err(error) = directory.store_record(record)
        {
            print_error(&format!(
                "could not store the state of the releases, so only a confirmed release can run: {error}"
            ));
            record.mark_trial_failed(
                UpdateFailureCause::Uncertain,
                "was not started, because the data directory was not writable",
            );
            return false;
        }
        true
    }

    /// Waits before a restart. Returns false if the service is stopped meanwhile.
    async fn wait_before_restart(&mut self) -> bool {
        tokio::select! {
            biased;
            signal = self.signals.next() => matches!(signal, Signal::HUP | Signal::USR1),
            () = sleep(self.rules.restart_delay()) => true,
        }
    }

    async fn run_agent(&mut self, record: &ReleaseRecord, errors: Option<io::PipeWriter>) -> AgentOutcome {
        let mut agent = match AgentProcess::start(&self.handover, errors) {
            Ok(agent) => agent,
            Err(error) => return AgentOutcome::Exited(AgentExit::Failed(describe_spawn_error(&error))),
        };
        let mut record = record.clone();
        let mut message = [0; 1024];
        let mut kill_reason = None;
        loop {
            let (kill_at, _) = agent.kill_deadline(&record);
            let event = tokio::select! {
                biased;
                Ok(length) = agent.notifications.recv(&mut message) => {
                    self.manager.forward_status(&message[..length]);
                    SupervisorEvent::Notified(ServiceState::parse(&message[..length]))
                }
                signal = self.signals.next() => SupervisorEvent::Signaled(signal),
                status = agent.child.wait() => SupervisorEvent::Exited(status),
                () = watchdog_tick(&mut self.beats) => SupervisorEvent::Beat,
                () = sleep_until(kill_at), if kill_reason.is_none() => SupervisorEvent::Deadline,
            };
            match event {
                SupervisorEvent::Notified(state) => {
                    state.into_iter().for_each(|state| agent.handle_notification(state, &self.manager))
                }
                SupervisorEvent::Signaled(signal) => agent.forward(signal),
                SupervisorEvent::Exited(status) => {
                    // Read the remaining notifications with a non-blocking system call, because tokio may not have
                    // noticed yet that the socket is readable.
                    while let Ok((length, _)) = recv(&agent.notifications, &mut message[..], RecvFlags::DONTWAIT) {
                        ServiceState::parse(&message[..length])
                            .into_iter()
                            .for_each(|state| agent.handle_notification(state, &self.manager));
                    }
                    return agent.outcome(status, kill_reason);
                }
                SupervisorEvent::Beat => self.manager.notify_state(ServiceState::Beat),
                SupervisorEvent::Deadline => {
                    // Reload the release record before killing the agent. Since the last read, the agent may have
                    // recorded that its new release has reached the hub or is confirmed.
                    record = self.handover.directory.load_record();
                    record.trial.take_if(|trial| trial.selection != self.handover.launch.selection);
                    let (at, reason) = agent.kill_deadline(&record);
                    if at <= Instant::now() {
                        drop(ProcessGroup::led_by(&agent.child));
                        kill_reason = Some(reason);
                    }
                }
            }
        }
    }
}

impl AgentProcess {
    fn start(handover: &Handover, errors: Option<io::PipeWriter>) -> io::Result<AgentProcess> {
        let (notifications, agents_end) = UnixDatagram::pair()?;
        let errors = errors.map_or_else(Stdio::inherit, Stdio::from);
        let child = handover.agent_command()?.stderr(errors).stdin(OwnedFd::from(agents_end.into_std()?)).spawn()?;
        let now = Instant::now();
        let state = None;
        let is_asked_to_stop = false;
        let has_pending_reload = false;
        Ok(AgentProcess {
            child,
            notifications,
            started: now,
            last_notified: now,
            state,
            is_asked_to_stop,
            has_pending_reload,
        })
    }

    /// Returns the deadline for killing the agent, and the reason to report if that deadline passes.
    fn kill_deadline(&self, record: &ReleaseRecord) -> (Instant, String) {
        let text = |limit: Duration| format_ms(limit.as_secs() * 1000);
        let silence = Supervisor::hang_timeout(record, self.state == Some(ServiceState::Ready));
        match Supervisor::hub_contact_timeout(record) {
            Some(limit) if self.started + limit < self.last_notified + silence => {
                (self.started + limit, format!("did not reach the hub for {}", text(limit)))
            }
            Some(_) | None => (self.last_notified + silence, format!("hung for {}", text(silence))),
        }
    }

    fn handle_notification(&mut self, state: ServiceState, manager: &ServiceManager) {
        self.last_notified = Instant::now();
        if state != ServiceState::Beat {
            self.state = Some(state);
            manager.notify_state(state);
        }
        if state == ServiceState::Ready && std::mem::take(&mut self.has_pending_reload) {
            self.forward(Signal::HUP);
        }
    }

    fn forward(&mut self, signal: Signal) {
        let is_stop = matches!(signal, Signal::INT | Signal::TERM);
        self.is_asked_to_stop |= is_stop;
        if !is_stop && self.state != Some(ServiceState::Ready) {
            self.has_pending_reload |= signal == Signal::HUP;
        } else if let Some(id) = self.child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            // This fails only if the agent has just exited.
            let _ = kill_process(id, signal);
        }
    }

    fn outcome(&self, status: io::Result<ExitStatus>, kill_reason: Option<String>) -> AgentOutcome {
        let code = status.as_ref().ok().and_then(ExitStatus::code);
        if self.is_asked_to_stop || self.state == Some(ServiceState::Stopping) {
            return AgentOutcome::Stopped(u8::from(code != Some(0)));
        }
        AgentOutcome::Exited(match (kill_reason, status) {
            (Some(reason), _) => AgentExit::Failed(reason),
            (None, _) if code == Some(RESTART_EXIT_CODE.into()) && self.state == Some(ServiceState::Reloading) => {
                AgentExit::Restart
            }
            (None, Ok(status)) => AgentExit::Failed(describe_exit(status)),
            (None, Err(error)) => AgentExit::Failed(format!("was lost: {error}")),
        })
    }
}
