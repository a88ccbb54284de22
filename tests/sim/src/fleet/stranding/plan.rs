//! The plan of a run, derived from its seed. A plan is a series of episodes: each is one action of the operator, and
//! the events that overlap with it.

use std::time::Duration;

use super::SITE_COUNT;
use crate::environment::SimRandom;
use crate::fleet::{RestoreTarget, SiteClock};

const EPISODE_COUNT: u64 = 2;

const CLOCKS: [SiteClock; 5] =
    [SiteClock::Correct, SiteClock::In1970, SiteClock::HoursBehind(5), SiteClock::Ahead(1), SiteClock::Ahead(7300)];

/// What is wrong with a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionFlaw {
    /// The revision gives every client agent a health check that is critical.
    BreaksTills,
    /// A site has no uplink while its server runs the revision.
    CutsUplink,
    /// A site's server crashes whenever it runs the revision.
    CrashesServer,
    /// A site's client agent (the till) crashes whenever it runs the revision.
    CrashesTill,
}

/// Selects the sites in the first stage of a rollout. The second stage contains all other sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRolloutStage {
    /// All sites get the revision at once.
    None,
    /// The first stage contains only this site.
    Site(usize),
    /// The first stage contains one site, which the hub chooses.
    AnySite,
}

/// An action of the operator at the hub. Each `Episode` has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorAction {
    /// Rolls out a new revision. If the revision is flawed and was rolled out without stages, the operator undoes it.
    Rollout {
        /// What is wrong with the revision.
        flaw: Option<RevisionFlaw>,
        /// How the rollout is divided into stages.
        stages: FirstRolloutStage,
    },
    /// Relabels a site, so that different items of the revision apply to the site.
    Relabel(usize),
    /// Restores an outdated backup of the hub.
    ///
    /// The operator takes a backup, applies a new revision, and restores the backup. Later, the operator confirms the
    /// backup's stable revision, so that the hub resumes delivery.
    Restore(RestoreTarget),
}

/// How and when the client agents are switched off. Times are relative to the operator's action (`OperatorAction`).
#[derive(Clone, Copy, Debug)]
pub enum ClientAgentShutdown {
    /// The client agents lose power this long before the operator acts. If this time is short, the sites have not yet
    /// noticed the power loss.
    PowerCut(Duration),
    /// The client agents shut down gracefully, this long before the operator acts.
    Shutdown(Duration),
    /// The client agents begin a graceful shutdown this long after the operator acts. This interrupts them while they
    /// are testing the new revision.
    LaterShutdown(Duration),
}

/// A period in which the sites' client agents are switched off.
#[derive(Clone, Copy, Debug)]
pub struct ClientAgentDowntime {
    /// The site, if any, whose client agent is not switched off.
    pub except: Option<usize>,
    /// How and when the client agents are switched off.
    pub start: ClientAgentShutdown,
    /// How long the client agents stay off. The time counts from their stop or from the operator's action, whichever is
    /// later.
    pub length: Duration,
}

/// The part of the fleet that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageKind {
    /// A site's uplink.
    Uplink(usize),
    /// A site has no power.
    Power(usize),
    /// All hub servers have no power.
    Hub,
}

/// An outage that overlaps with the operator's action, but is not caused by it.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// The kind of outage, which specifies the part of the fleet that is down.
    pub kind: OutageKind,
    /// The delay from the operator's action to the outage. As a special case, a site outage with zero delay starts just
    /// before the action.
    pub delay: Duration,
    /// The length of the outage.
    pub length: Duration,
}

/// A period of a few minutes in which a site's maintenance window is closed.
#[derive(Clone, Copy, Debug)]
pub struct ClosedMaintenanceWindow {
    /// The site.
    pub site: usize,
    /// The site's time zone, and its offset from UTC in January, in minutes.
    pub zone: (&'static str, i64),
    /// Whether the closed period starts later, at the next full minute. If false, the period has already started.
    pub starts_later: bool,
}

/// A jump of a site's wall clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockStep {
    /// The site.
    pub site: usize,
    /// The time from the operator's action until the clocks jump.
    pub delay: Duration,
    /// The clock after the jump.
    pub clock: SiteClock,
}

/// One round of a run: an action of the operator, and the faults and other events that overlap with it. Afterwards, all
/// sites must run the stable revision.
#[derive(Clone, Copy, Debug)]
pub struct Episode {
    /// The operator's change.
    pub change: OperatorAction,
    /// Whether the operator first waits until all sites have confirmed the previous change.
    pub starts_confirmed: bool,
    /// The period in which client agents are switched off, if any.
    pub absence: Option<ClientAgentDowntime>,
    /// An outage that overlaps with `change` but is not caused by it, if any.
    pub outage: Option<Outage>,
    /// The period in which one site's maintenance window is closed, if any.
    pub closure: Option<ClosedMaintenanceWindow>,
    /// The jump of a site's clocks.
    pub clock_step: Option<ClockStep>,
    /// The site that gets a new label during a rollout.
    pub relabeled: Option<usize>,
}

/// An injected bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Each site's server is misconfigured with the role `till`, which belongs to the client agent. The server
    /// therefore runs the definitions that are meant for the client agent.
    ServerCountsAsTill,
    /// A site waits an hour before it reverts.
    LateRevert,
    /// An agent forgets its crashes.
    ForgottenCrashes,
    /// After a restore, the hub resumes delivering revisions without the operator's confirmation.
    EarlyConfirmation,
    /// The hub acknowledges a site's new label and reports the site as `Behind` (not up to date), but later forgets the
    /// label.
    LostLabel,
    /// The hub compares only revision numbers to decide whether a site is behind. It therefore overlooks a site that
    /// lacks the items for its new label.
    BehindByNumberOnly,
    /// A window ignores the site's time zone.
    IgnoredTimeZone,
    /// A maintenance window follows the site's wrong clock instead of the correct time.
    WindowShiftedBySiteClock,
    /// A restarted agent forgets which files it has created.
    ForgottenFiles,
}

/// The topology of a simulation run, and the events that happen in it.
#[derive(Clone, Debug, Default)]
pub struct StrandingPlan {
    /// Whether the hub has three servers instead of one.
    pub hub_is_cluster: bool,
    /// The wall clock of each site.
    pub clocks: [SiteClock; SITE_COUNT],
    /// The rounds of the run, in order. Each has one action of the operator.
    pub episodes: Vec<Episode>,
    /// How much longer than usual an agent survives a crashing revision.
    pub crash_delay: Duration,
    /// The injected bug.
    pub bug: Option<InjectedBug>,
}

impl StrandingPlan {
    /// Derives a plan from a seed. `seed % 8` selects the operator's first action, so any 8 consecutive seeds cover all
    /// kinds of action.
    pub fn from_seed(seed: u64) -> StrandingPlan {
        let random = SimRandom::new(seed ^ 0x5712_a4d1);
        let kind = |number| if number == 0 { seed } else { random.below(8) };
        StrandingPlan {
            hub_is_cluster: seed % 7 == 6,
            clocks: std::array::from_fn(|_| random.pick(&CLOCKS)),
            episodes: (0..EPISODE_COUNT).map(|number| Episode::random(kind(number), &random)).collect(),
            crash_delay: Duration::ZERO,
            bug: None,
        }
    }
}

impl Episode {
    /// Returns an episode that has only this change, and no overlapping events.
    pub fn from_action(change: OperatorAction) -> Episode {
        Episode {
            change,
            starts_confirmed: false,
            absence: None,
            outage: None,
            closure: None,
            clock_step: None,
            relabeled: None,
        }
    }

    /// Whether the hub may blame a good revision for an unrelated event in this episode, and undo the rollout. There
    /// are two such events:
    /// - An outage makes a site stop responding.
    /// - A client agent loses power just before the rollout. The site notices this only during the rollout, so the
    ///   revision seems to be the cause.
    pub(super) fn can_make_good_rollout_fail(&self) -> bool {
        let is_unnoticed = |absence: ClientAgentDowntime| matches!(absence.start, ClientAgentShutdown::PowerCut(lead) if lead < Duration::from_secs(120));
        self.outage.is_some() || self.absence.is_some_and(is_unnoticed)
    }

    fn random(kind: u64, random: &SimRandom) -> Episode {
        let change = OperatorAction::random(kind, random);
        // Choose the site for each overlapping event, such as an outage or a clock jump. Usually take the site that is
        // being relabeled, or the site of the rollout's first stage. That site is the most likely to show a defect.
        let focus = || match change {
            OperatorAction::Relabel(site) | OperatorAction::Rollout { stages: FirstRolloutStage::Site(site), .. }
                if random.chance_per_mille(700) =>
            {
                site
            }
            _ => random_site(random),
        };
        let zone = random.pick(&[("UTC", 0), ("Asia/Kolkata", 330), ("America/New_York", -300)]);
        let closure = ClosedMaintenanceWindow { site: focus(), zone, starts_later: random.chance_per_mille(500) };
        let clock_step = ClockStep { site: focus(), delay: random_delay(random), clock: random.pick(&CLOCKS) };
        let is_rollout = matches!(change, OperatorAction::Rollout { .. });
        Episode {
            change,
            starts_confirmed: random.chance_per_mille(500),
            absence: random.chance_per_mille(400).then(|| ClientAgentDowntime::random(random)),
            outage: random.chance_per_mille(500).then(|| Outage::random(change, focus(), random)),
            closure: random.chance_per_mille(350).then_some(closure),
            clock_step: random.chance_per_mille(350).then_some(clock_step),
            relabeled: (is_rollout && random.chance_per_mille(200)).then(focus),
        }
    }
}

impl OperatorAction {
    fn random(kind: u64, random: &SimRandom) -> OperatorAction {
        let site = random_site(random);
        let stages = random.pick(&[
            FirstRolloutStage::None,
            FirstRolloutStage::Site(site),
            FirstRolloutStage::Site(site),
            FirstRolloutStage::AnySite,
        ]);
        let rollout = |flaw| OperatorAction::Rollout { flaw, stages };
        match kind % 8 {
            0 => rollout(Some(RevisionFlaw::CutsUplink)),
            1 => OperatorAction::Restore(random.pick(&[RestoreTarget::InPlace, RestoreTarget::NewServers])),
            2 => rollout(Some(RevisionFlaw::CrashesTill)),
            3 => OperatorAction::Relabel(site),
            4 => rollout(Some(RevisionFlaw::BreaksTills)),
            5 => rollout(Some(RevisionFlaw::CrashesServer)),
            _ => rollout(None),
        }
    }
}

impl ClientAgentDowntime {
    fn random(random: &SimRandom) -> ClientAgentDowntime {
        let lead = random_seconds(random, &[0, 5, 120]);
        let delay = random_seconds(random, &[2, 10, 20]);
        ClientAgentDowntime {
            except: random.chance_per_mille(400).then(|| random_site(random)),
            start: random.pick(&[
                ClientAgentShutdown::PowerCut(lead),
                ClientAgentShutdown::Shutdown(lead),
                ClientAgentShutdown::LaterShutdown(delay),
            ]),
            length: random_seconds(random, &[20, 90, 200]),
        }
    }
}

impl Outage {
    fn random(change: OperatorAction, site: usize, random: &SimRandom) -> Outage {
        let kinds = [OutageKind::Uplink(site), OutageKind::Power(site), OutageKind::Hub];
        // After a rollout without stages, a site reverts only if it cannot reach the hub for `REVERT_TIMEOUT` (600
        // seconds). To cover that case, usually choose an outage of 700 or 1300 seconds. With 700 seconds, the
        // connection returns soon after the revert. The revert then seems to have fixed the outage, so the site blames
        // a good revision.
        if change == (OperatorAction::Rollout { flaw: None, stages: FirstRolloutStage::None })
            && random.chance_per_mille(700)
        {
            let delay = Duration::from_secs(1) + random_delay(random);
            return Outage {
                kind: random.pick(&[kinds[0], kinds[2]]),
                delay,
                length: random_seconds(random, &[700, 1300]),
            };
        }
        Outage {
            // For a restore, exclude the last kind, `OutageKind::Hub`. The operator needs a running hub to restore the
            // backup.
            kind: random.pick(&kinds[..if matches!(change, OperatorAction::Restore(_)) { 2 } else { 3 }]),
            delay: random_delay(random) * random.pick(&[0, 1]),
            length: random_seconds(random, &[5, 40, 100, 200]),
        }
    }
}

fn random_site(random: &SimRandom) -> usize {
    random.below(SITE_COUNT as u64) as usize
}

fn random_seconds(random: &SimRandom, choices: &[u64]) -> Duration {
    Duration::from_secs(random.pick(choices))
}

/// Returns a random delay after a change. The delay is so short that no site has confirmed the change yet.
fn random_delay(random: &SimRandom) -> Duration {
    Duration::from_millis(random.below(40_000))
}
