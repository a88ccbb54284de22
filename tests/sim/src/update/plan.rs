//! The plan that a seed selects: the size of the site, and a series of updates with their faults. Also lists the bugs
//! that tests can inject to verify the simulator's checks.

use std::time::Duration;

use agent_fleet_records::release::ReleasePart;

use super::{HOUR, MINUTE, SECOND};
use crate::environment::SimRandom;

/// The parameters of one run of the update simulation.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of servers.
    pub servers: usize,
    /// The number of client agents.
    pub clients: usize,
    /// The rollout timeout of every revision. It determines how long a node waits for a new release to work.
    pub timeout: Duration,
    /// The episodes, in order. Each is one change at the hub, together with faults. The site must converge after each
    /// episode.
    pub episodes: Vec<Episode>,
    /// An injected bug.
    pub bug: Option<InjectedBug>,
}

/// One change at the hub, and the faults that overlap with it.
#[derive(Clone, Debug)]
pub struct Episode {
    /// The change to the releases that the hub assigns.
    pub change: ReleaseChange,
    /// The faults, each with its delay from the start of the episode.
    pub faults: Vec<(Duration, Fault)>,
}

/// A change to the releases that the hub assigns to the site.
#[derive(Clone, Copy, Debug)]
pub enum ReleaseChange {
    /// The hub assigns a validly signed release.
    Release {
        /// What the release contains: the agent binary, a configuration fragment, or both.
        parts: &'static [ReleasePart],
        /// What is wrong with the release.
        flaw: Option<ReleaseFlaw>,
        /// Whether the release replaces the trusted key.
        rotates_key: bool,
        /// How the rollout ends.
        ending: RolloutEnding,
    },
    /// A hostile hub assigns a forged release, which nodes must reject. The hub marks the revision as stable at once.
    Forge(ReleasePart, ReleaseForgery),
    /// The hub stops assigning any release.
    Withdraw,
}

/// How a rollout ends. The `Duration` in each variant is how long the hub waits before it ends the rollout.
///
/// A flawed release can end up as the stable release. In that case, the operator replaces it with a good release.
#[derive(Clone, Copy, Debug)]
pub enum RolloutEnding {
    /// The nodes' reports decide the outcome, as at the gate of a rollout stage. If all nodes report success, the
    /// revision becomes stable. If a node reports the release's flaw, the revision is undone. The hub waits for the
    /// `Duration` between the reports and its decision.
    Gate(Duration),
    /// The rollout has no stages, so the revision is stable from the start. If the release is flawed, the operator
    /// waits for the `Duration` before replacing it.
    Unstaged(Duration),
    /// The operator undoes the revision after this long, whatever the nodes report.
    Undo(Duration),
    /// The operator replaces the release, whatever the nodes report.
    FixForward(Duration),
}

/// What is wrong with a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseFlaw {
    /// The binary exits or hangs when the agent test-runs it during staging.
    FailsValidation,
    /// The binary cannot be executed, or exits while it starts.
    ExitsAtStart,
    /// The agent hangs while it starts.
    HangsAtStart,
    /// The agent exits after it has proven its release, that is, after it has rejoined its site and reached the hub.
    ExitsAfterProof,
    /// The agent hangs after its release has passed the trial. Such a release is called "proven".
    HangsAfterProof,
    /// The agent exits after its release has been confirmed.
    ExitsAfterConfirmation,
    /// The agent hangs after its release has been confirmed.
    HangsAfterConfirmation,
    /// The agent responds to its supervisor, but its updater does nothing. The agent therefore never proves that the
    /// release can reach the hub.
    NeverProves,
    /// A server that runs the release cannot connect to the hub. Only the leader needs that connection, so the flaw has
    /// no effect on a follower.
    CutsUplink,
    /// The agent cannot reach the other nodes.
    CutsLan,
}

impl ReleaseFlaw {
    const ALL: [ReleaseFlaw; 10] = [
        ReleaseFlaw::FailsValidation,
        ReleaseFlaw::ExitsAtStart,
        ReleaseFlaw::HangsAtStart,
        ReleaseFlaw::ExitsAfterProof,
        ReleaseFlaw::HangsAfterProof,
        ReleaseFlaw::ExitsAfterConfirmation,
        ReleaseFlaw::HangsAfterConfirmation,
        ReleaseFlaw::NeverProves,
        ReleaseFlaw::CutsUplink,
        ReleaseFlaw::CutsLan,
    ];

    pub(super) fn appears_only_after_confirmation(self) -> bool {
        matches!(self, ReleaseFlaw::ExitsAfterConfirmation | ReleaseFlaw::HangsAfterConfirmation)
    }
}

/// Why a node must reject a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseForgery {
    /// The release has no signature.
    Unsigned,
    /// The release's manifest was changed after signing.
    Altered,
    /// The hub has signed the release with the hub's own key.
    WrongKey,
    /// The release is signed with a former key, which the nodes have stopped trusting after a key rotation.
    RotatedKey,
    /// The release is signed for another site.
    OtherSite,
    /// The release is older than the confirmed release.
    Replayed,
}

/// A fault. Nodes are identified by their number.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// A node has no power for this long.
    PowerCut(usize, Duration),
    /// A node briefly loses power during an action of its updater.
    ///
    /// The second field is the number of actions to skip: 0 interrupts the next action, 1 the action after that. Only
    /// the actions `Stage`, `Store`, `FreeRestartLock` and `Restart` count.
    PowerCutInAction(usize, u64),
    /// All nodes have no power for this long.
    SitePowerCut(Duration),
    /// For this long, a node's disk has space for the small `ReleaseRecord` that lists the node's releases, but not for
    /// a release's files.
    FullDisk(usize, Duration),
    /// A node can write nothing.
    ReadOnlyDisk(usize, Duration),
    /// The site has no uplink.
    UplinkOutage(Duration),
    /// A node's package manager installs a version above all releases so far, and restarts the service.
    NewerPackage(usize),
    /// The maintenance window is closed for this long. Nodes still receive new revisions, but must not restart to
    /// install a release.
    ///
    /// A test must add this fault explicitly, because [`Plan::from_seed`] never generates it.
    ClosedWindow(Duration),
}

/// A deliberate bug in the simulator's model of the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// A server restarts without waiting for the restart lock.
    IgnoredRestartLock,
    /// When a server checks whether its restart would break the quorum, it assumes that all voters are up.
    StaleVoters,
    /// A server never frees the restart lock.
    KeptRestartLock,
    /// The hub reports every revision as stable.
    AlwaysStable,
    /// Nodes also trust the hub's own signing key, so a hostile hub can forge releases.
    KeyOnHub,
    /// A power cut undoes the last write of a node's `ReleaseRecord`, which lists the node's releases.
    UnsyncedRecord,
    /// The supervisor sets no deadline for a new release to prove itself by reaching the hub.
    NoProofLimit,
    /// The supervisor ends a failed trial without counting the failure.
    ForgottenFailures,
    /// An agent claims a higher feature level than its version supports.
    RaisedLevel,
    /// The hub permits restarts while the maintenance window is closed.
    IgnoredWindow,
}

impl Plan {
    /// Derives a plan from a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let random = SimRandom::new(!seed);
        let servers = random.pick(&[1, 3, 3, 5]);
        let clients = random.pick(&[0, 1, 2]);
        let episode = |_| {
            let faults = (0..random.pick(&[0, 1, 2, 5])).map(|_| {
                (
                    random_duration_up_to(&random, &[30 * SECOND, 3 * MINUTE, 20 * MINUTE]),
                    random_fault(&random, servers + clients),
                )
            });
            Episode { faults: faults.collect(), change: random_change(&random) }
        };
        let episodes = (0..5).map(episode).collect();
        Plan { servers, clients, timeout: random.pick(&[MINUTE, 3 * MINUTE, 10 * MINUTE]), episodes, bug: None }
    }
}

/// Picks one of `limits` at random, and returns a random duration up to that limit.
fn random_duration_up_to(random: &SimRandom, limits: &[Duration]) -> Duration {
    Duration::from_millis(1 + random.below(random.pick(limits).as_millis() as u64))
}

fn random_change(random: &SimRandom) -> ReleaseChange {
    use ReleaseForgery::{Altered, OtherSite, Replayed, RotatedKey, Unsigned, WrongKey};
    let parts: &[ReleasePart] = random.pick(&[&[ReleasePart::Agent], &[ReleasePart::Config], &ReleasePart::ALL]);
    let flaw = random.chance_per_mille(550).then(|| random.pick(&ReleaseFlaw::ALL));
    // If a flaw shows before the release is confirmed, nodes keep retrying the release, and give up only after a day.
    // For such flaws, allow a wait of up to 40 hours, so that some runs last until the nodes give up.
    let can_give_up = flaw.is_some_and(|flaw| !flaw.appears_only_after_confirmation());
    let wait =
        random_duration_up_to(random, &[30 * SECOND, 5 * MINUTE, HOUR, if can_give_up { 40 * HOUR } else { 2 * HOUR }]);
    let ending = random.pick(&[
        RolloutEnding::Gate,
        RolloutEnding::Gate,
        RolloutEnding::Unstaged,
        RolloutEnding::Undo,
        RolloutEnding::FixForward,
    ])(wait);
    // Rotate the key only in a release that includes a configuration fragment. A node skips a binary-only release if
    // its package manager has already installed a newer version. That node would never learn the new key.
    let rotates_key = flaw.is_none() && parts.contains(&ReleasePart::Config) && random.chance_per_mille(400);
    match random.below(12) {
        0 => ReleaseChange::Withdraw,
        1..=3 => {
            ReleaseChange::Forge(parts[0], random.pick(&[Unsigned, Altered, WrongKey, RotatedKey, OtherSite, Replayed]))
        }
        _ => ReleaseChange::Release { parts, flaw, rotates_key, ending },
    }
}

fn random_fault(random: &SimRandom, nodes: usize) -> Fault {
    let node = random.below(nodes as u64) as usize;
    let length = random_duration_up_to(random, &[20 * SECOND, 5 * MINUTE, HOUR]);
    match random.below(12) {
        0..=2 => Fault::PowerCut(node, length),
        3..=5 => Fault::PowerCutInAction(node, random.below(6)),
        6 => Fault::SitePowerCut(length),
        7 => Fault::FullDisk(node, length),
        8 | 9 => Fault::ReadOnlyDisk(node, length),
        10 => Fault::UplinkOutage(length),
        _ => Fault::NewerPackage(node),
    }
}
