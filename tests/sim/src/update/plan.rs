//! The site and the episodes of a seed, and the planted bugs.

use std::time::Duration;

use agent_core::fleet::release::Part;

use super::{HOUR, MINUTE, SECOND};
use crate::outside::SimRandom;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of servers.
    pub servers: usize,
    /// The number of client agents.
    pub clients: usize,
    /// The timeout of every revision.
    pub timeout: Duration,
    /// The episodes. The site must converge after each.
    pub episodes: Vec<Episode>,
    /// A planted bug.
    pub bug: Option<Bug>,
}

/// One change at the hub, and the faults that overlap with it.
#[derive(Clone, Debug)]
pub struct Episode {
    /// The change.
    pub change: Change,
    /// The faults, each with the delay from the change to the fault.
    pub faults: Vec<(Duration, Fault)>,
}

/// What the hub does.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// The hub assigns a validly signed release.
    Release {
        /// The parts of the release.
        parts: &'static [Part],
        /// What is wrong with the release.
        flaw: Option<Flaw>,
        /// Whether the release replaces the trusted key.
        rotates_key: bool,
        /// How the rollout ends.
        ending: Ending,
    },
    /// The hub assigns a release that nodes must reject, and declares the revision stable.
    Forge(Part, Forgery),
    /// The hub stops assigning any release.
    Withdraw,
}

/// How a rollout ends, and how long the hub waits before ending the rollout. If a flawed release has become stable, the
/// operator replaces that release with a good one.
#[derive(Clone, Copy, Debug)]
pub enum Ending {
    /// The revision becomes stable once it has passed its trial on all nodes, or is undone once a node has reported its
    /// flaw.
    Gate(Duration),
    /// The revision is stable from the start.
    Unstaged(Duration),
    /// The operator undoes the revision, whatever the nodes report.
    Undo(Duration),
    /// The operator replaces the release, whatever the nodes report.
    FixForward(Duration),
}

/// What is wrong with a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The binary exits or hangs when the agent test-runs it during staging.
    FailsValidation,
    /// The binary cannot be executed, or exits while it starts.
    ExitsAtStart,
    /// The agent hangs while it starts.
    HangsAtStart,
    /// The agent exits after its release has passed the trial. Such a release is called "proven".
    ExitsAfterProof,
    /// The agent hangs after its release has passed the trial. Such a release is called "proven".
    HangsAfterProof,
    /// The agent exits after its release has been confirmed.
    ExitsAfterConfirmation,
    /// The agent hangs after its release has been confirmed.
    HangsAfterConfirmation,
    /// The agent responds to its supervisor, but its updater does nothing.
    NeverProves,
    /// A server cannot connect to the hub. Only the leader needs that connection.
    CutsUplink,
    /// The agent cannot reach the other nodes.
    CutsLan,
}

impl Flaw {
    const ALL: [Flaw; 10] = [
        Flaw::FailsValidation,
        Flaw::ExitsAtStart,
        Flaw::HangsAtStart,
        Flaw::ExitsAfterProof,
        Flaw::HangsAfterProof,
        Flaw::ExitsAfterConfirmation,
        Flaw::HangsAfterConfirmation,
        Flaw::NeverProves,
        Flaw::CutsUplink,
        Flaw::CutsLan,
    ];

    pub(super) fn shows_after_confirmation(self) -> bool {
        matches!(self, Flaw::ExitsAfterConfirmation | Flaw::HangsAfterConfirmation)
    }
}

/// Why a node must reject a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgery {
    /// The release has no signature.
    Unsigned,
    /// The release's manifest was changed after signing.
    Altered,
    /// The hub has signed the release with the hub's own key.
    WrongKey,
    /// The release is signed with a former key, which a confirmed release has replaced.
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
    /// A node briefly loses power while its agent is performing an action. The second field is the number of actions
    /// that complete before the interrupted action. The actions `Wait`, `Test` and `TakeTurn` are not counted.
    PowerCutInAction(usize, u64),
    /// All nodes have no power for this long.
    SitePowerCut(Duration),
    /// A node's disk has space for the node's record, but not for a release.
    FullDisk(usize, Duration),
    /// A node can write nothing.
    ReadOnlyDisk(usize, Duration),
    /// The site has no uplink.
    UplinkOutage(Duration),
    /// A node's package manager installs a version above all releases so far, and restarts the service.
    NewerPackage(usize),
    /// The maintenance window is closed for this long, although the site still receives its revision. [`Plan::of`]
    /// never generates this fault.
    ClosedWindow(Duration),
}

/// A deliberate bug in the simulator's model of the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A server restarts without waiting for its turn.
    IgnoredTurn,
    /// A server assumes that all voters are up.
    StaleVoters,
    /// A server never ends its turn.
    KeptTurn,
    /// The hub reports every revision as stable.
    AlwaysStable,
    /// Nodes also trust a key that is on the hub.
    KeyOnHub,
    /// A power cut undoes the last write of the record.
    UnsyncedRecord,
    /// The supervisor sets no deadline for a release to pass its trial.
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
    pub fn of(seed: u64) -> Plan {
        let random = SimRandom::new(!seed);
        let (servers, clients) = (random.pick(&[1, 3, 3, 5]), random.pick(&[0, 1, 2]));
        let episode = |_| {
            let faults = (0..random.pick(&[0, 1, 2, 5])).map(|_| {
                (time(&random, &[30 * SECOND, 3 * MINUTE, 20 * MINUTE]), random_fault(&random, servers + clients))
            });
            Episode { faults: faults.collect(), change: change(&random) }
        };
        let episodes = (0..5).map(episode).collect();
        Plan { servers, clients, timeout: random.pick(&[MINUTE, 3 * MINUTE, 10 * MINUTE]), episodes, bug: None }
    }
}

/// Picks one of `limits` at random, and returns a random duration up to that limit.
fn time(random: &SimRandom, limits: &[Duration]) -> Duration {
    Duration::from_millis(1 + random.below(random.pick(limits).as_millis() as u64))
}

fn change(random: &SimRandom) -> Change {
    use Forgery::{Altered, OtherSite, Replayed, RotatedKey, Unsigned, WrongKey};
    let parts: &[Part] = random.pick(&[&[Part::Agent], &[Part::Config], &Part::ALL]);
    let flaw = random.chance_per_mille(550).then(|| random.pick(&Flaw::ALL));
    // Allow a wait of up to 40 hours if nodes can give up on the release, because giving up takes a day.
    let can_give_up = flaw.is_some_and(|flaw| !flaw.shows_after_confirmation());
    let wait = time(random, &[30 * SECOND, 5 * MINUTE, HOUR, if can_give_up { 40 * HOUR } else { 2 * HOUR }]);
    let ending = random.pick(&[Ending::Gate, Ending::Gate, Ending::Unstaged, Ending::Undo, Ending::FixForward])(wait);
    // Rotate the key only in a release that has a config part. A node with a newer package skips a release that has
    // only binaries, and would therefore miss the new key.
    let rotates_key = flaw.is_none() && parts.contains(&Part::Config) && random.chance_per_mille(400);
    match random.below(12) {
        0 => Change::Withdraw,
        1..=3 => Change::Forge(parts[0], random.pick(&[Unsigned, Altered, WrongKey, RotatedKey, OtherSite, Replayed])),
        _ => Change::Release { parts, flaw, rotates_key, ending },
    }
}

fn random_fault(random: &SimRandom, nodes: usize) -> Fault {
    let (node, length) = (random.below(nodes as u64) as usize, time(random, &[20 * SECOND, 5 * MINUTE, HOUR]));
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
