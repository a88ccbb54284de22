//! Simulates the update logic for releases on virtual time, without the rest of the agent.
//!
//! The real `Updater`, `Supervisor` and `RestartCoordinator` are driven as the daemon drives them, with signed
//! releases. The hub, the leader, the network and the disks are models. Time jumps from event to event, so a seed
//! covers days.
//!
//! ```text
//! plan.rs        the updates and faults that a seed selects, and the bugs that tests can inject
//! hub.rs         the releases, and the revisions that assign them
//! site.rs        the event loop, the faults, the leader and the uplink
//! supervisor.rs  starts and watches a node's agent, and simulates the failures of a flawed release
//! agent.rs       performs the actions of the updater
//! checks.rs      the invariants
//! ```

mod agent;
mod checks;
mod hub;
mod plan;
mod site;
mod supervisor;

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_fleet_records::release::ReleasePart;

use self::hub::Hub;
pub use self::plan::{Episode, Fault, InjectedBug, Plan, ReleaseChange, ReleaseFlaw, ReleaseForgery, RolloutEnding};
use self::supervisor::Node;
use crate::agents::clock::Clock;
use crate::environment::SimRandom;
use crate::trace::Trace;
use crate::world::Report;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// The time limit for each condition that the simulation waits for. It allows for the longest delay between two
/// attempts to run a release.
const WAIT_MAX: Duration = Duration::from_secs(12 * 3600);

struct World<'a> {
    plan: &'a Plan,
    random: SimRandom,
    clock: Clock,
    trace: Trace,
    hub: Hub,
    /// The servers, and then the client agents.
    nodes: Vec<Node>,
    /// The site's replicated state, which records the holder of the restart lock.
    state: State,
    /// The revision that the site's servers have applied.
    applied: hub::Revision,
    leader: Option<usize>,
    /// The faults that have not begun.
    faults: Vec<(Instant, Fault)>,
    uplink_returns: Instant,
    window_opens: Instant,
    /// The time by which all faults that have begun will have ended.
    faults_end: Instant,
    /// When a server last went down, not counting planned restarts.
    server_lost: Instant,
}

/// Runs a plan.
pub fn run(seed: u64, plan: &Plan) -> Report {
    let clock = Clock::default();
    let mut world = World {
        plan,
        random: SimRandom::new(seed),
        trace: Trace::with_clock(&clock),
        clock,
        hub: Hub::default(),
        nodes: (0..plan.servers + plan.clients).map(|number| Node::new(number, number < plan.servers)).collect(),
        state: State::default(),
        applied: hub::Revision::default(),
        leader: None,
        faults: Vec::new(),
        uplink_returns: Instant::START,
        window_opens: Instant::START,
        faults_end: Instant::START,
        server_lost: Instant::START,
    };
    let result =
        world.converge().and_then(|()| plan.episodes.iter().try_for_each(|episode| world.play_episode(episode)));
    let broken = result.and_then(|()| world.check_site_stays_idle()).err().into_iter().collect();
    Report { digest: world.trace.digest(), broken, tail: world.trace.tail() }
}

impl World<'_> {
    fn play_episode(&mut self, episode: &Episode) -> Result<(), String> {
        self.trace.note(format_args!("{episode:?}"));
        let now = self.now();
        let before = self.hub.stable.releases.clone();
        self.faults = episode.faults.iter().map(|(delay, fault)| (now + *delay, *fault)).collect();
        match episode.change {
            ReleaseChange::Release { parts, flaw, rotates_key, ending } => {
                let releases = self.hub.create_release(parts, flaw, rotates_key);
                self.hub.publish(releases, matches!(ending, RolloutEnding::Unstaged(_)));
                self.end_rollout(parts, flaw, ending)?;
            }
            ReleaseChange::Forge(part, forgery) => {
                let confirmed = self.nodes.iter().map(|node| node.sequences[part as usize]).min().unwrap_or(0);
                let releases = self.hub.forge_release(part, forgery, confirmed);
                self.hub.publish(releases, true);
                self.wait_for(|world| world.check_nodes_report_problem(world.nodes.len()))?;
                self.hub.publish(before, true);
            }
            ReleaseChange::Withdraw => self.hub.publish(Default::default(), true),
        }
        self.converge()?;
        self.hub.switch_to_rotated_signing_key();
        Ok(())
    }

    fn end_rollout(
        &mut self,
        parts: &[ReleasePart],
        flaw: Option<ReleaseFlaw>,
        ending: RolloutEnding,
    ) -> Result<(), String> {
        let (RolloutEnding::Gate(time)
        | RolloutEnding::Unstaged(time)
        | RolloutEnding::Undo(time)
        | RolloutEnding::FixForward(time)) = ending;
        let passes_gate = flaw.is_none_or(ReleaseFlaw::appears_only_after_confirmation);
        if matches!(ending, RolloutEnding::Gate(_)) && passes_gate {
            self.wait_for(World::check_all_nodes_succeeded)?;
            self.run_for(time)?;
            self.hub.stable = self.hub.target.clone();
        }
        if flaw.is_some() && (self.hub.is_target_stable() || matches!(ending, RolloutEnding::Gate(_))) {
            // The release is faulty, so wait until a node reports a problem. However, the nodes may never try the
            // release, because a server is dead or because they already have a newer package installed. They then
            // report success, so that ends the wait too.
            self.wait_for(|world| {
                world
                    .check_nodes_report_problem(1)
                    .or_else(|error| world.check_all_nodes_succeeded().map_err(|_| error))
            })?;
        }
        self.run_for(time)?;
        if matches!(ending, RolloutEnding::FixForward(_)) || flaw.is_some() && self.hub.is_target_stable() {
            let releases = self.hub.create_release(parts, None, false);
            self.hub.publish(releases, true);
        } else {
            self.hub.target = self.hub.stable.clone();
        }
        Ok(())
    }

    fn converge(&mut self) -> Result<(), String> {
        self.wait_for(World::check_converged)?;
        self.trace.note(format_args!("converged"));
        Ok(())
    }

    /// Runs until `check` succeeds. If `check` still fails [`WAIT_MAX`] after the last fault, returns its error.
    ///
    /// There is one exception. If faults have interrupted too many attempts, a node gives up on a revision, even a good
    /// one. The operator then publishes the same releases as a new revision, and the wait starts over. This happens at
    /// most once.
    fn wait_for(&mut self, check: impl Fn(&Self) -> Result<(), String>) -> Result<(), String> {
        let started = self.now();
        let mut pause = 5 * SECOND;
        let mut may_repeat = true;
        loop {
            self.run_for(pause)?;
            pause = (pause + pause / 4).min(10 * MINUTE);
            let Err(error) = check(self) else { return Ok(()) };
            if self.now() < started.max(self.faults_end) + WAIT_MAX {
                continue;
            }
            if !std::mem::take(&mut may_repeat)
                || self.faults_end == Instant::START
                || !self.has_any_node_given_up_on_revision()
            {
                return Err(error);
            }
            self.faults_end = self.now();
            self.hub.publish(self.hub.target.releases.clone(), self.hub.is_target_stable());
        }
    }

    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_micros(self.clock.elapsed_us()))
    }

    /// Returns a random time from 1 millisecond to `limit`.
    fn random_duration(&self, limit: Duration) -> Duration {
        Duration::from_millis(1 + self.random.below(limit.as_millis() as u64))
    }

    fn has_bug(&self, bug: InjectedBug) -> bool {
        self.plan.bug == Some(bug)
    }
}
