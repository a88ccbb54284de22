//! The episodes of a run, derived from its seed.

use std::time::Duration;

use super::SITES;
use crate::fleet::{Restore, SiteClock};
use crate::outside::SimRandom;

const EPISODES: u64 = 2;

const CLOCKS: [SiteClock; 5] =
    [SiteClock::Correct, SiteClock::In1970, SiteClock::HoursBehind(5), SiteClock::Ahead(1), SiteClock::Ahead(7300)];

/// What is wrong with a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The check of every till is critical.
    BreaksTills,
    /// A shop has no uplink while its server runs the revision.
    CutsUplink,
    /// A shop's server crashes whenever it runs the revision.
    CrashesServer,
    /// A till crashes whenever it runs the revision.
    CrashesTill,
}

/// Selects the sites in the first stage of a rollout. The second stage contains all other sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stages {
    /// All sites get the revision at once.
    None,
    /// This site goes first.
    Site(usize),
    /// Any one site goes first.
    AnySite,
}

/// What the operator does in an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Rolls out a new revision. If the revision is flawed and was rolled out without stages, the operator undoes it.
    Rollout {
        /// What is wrong with the revision.
        flaw: Option<Flaw>,
        /// The stages.
        stages: Stages,
    },
    /// Relabels a site, so that different items of the revision apply to the site.
    Relabel(usize),
    /// Takes a backup, applies a new revision, restores the backup, and later confirms the backup's revision.
    Restore(Restore),
}

/// How and when tills are switched off.
#[derive(Clone, Copy, Debug)]
pub enum TillShutdown {
    /// The tills lose power this long before the change. If the time is short, the sites have not noticed the power
    /// loss when the change starts.
    PowerCut(Duration),
    /// The tills leave their sites and stop, this long before the change.
    Shutdown(Duration),
    /// The tills leave their sites this long after the change, while they are still testing the new revision.
    LaterShutdown(Duration),
}

/// Tills that are switched off.
#[derive(Clone, Copy, Debug)]
pub struct TillDowntime {
    /// The only site whose till stays on.
    pub except: Option<usize>,
    /// How and when the tills are switched off.
    pub start: TillShutdown,
    /// How long the tills stay off after the change.
    pub length: Duration,
}

/// The part of the fleet that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageKind {
    /// A site's uplink.
    Uplink(usize),
    /// A site's power.
    Power(usize),
    /// The power of all hub servers.
    Hub,
}

/// An outage that has nothing to do with the change.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// The part that is down.
    pub kind: OutageKind,
    /// The delay from the change to the outage. If the delay is zero and the outage affects a site, the outage starts
    /// just before the change.
    pub delay: Duration,
    /// The length of the outage.
    pub length: Duration,
}

/// A period of a few minutes in which a site's maintenance window is closed.
#[derive(Clone, Copy, Debug)]
pub struct WindowClosure {
    /// The site.
    pub site: usize,
    /// The site's time zone, and its offset from UTC in January, in minutes.
    pub zone: (&'static str, i64),
    /// Whether the window closes at the next full minute, instead of being closed already.
    pub starts_later: bool,
}

/// A jump of a site's wall clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockStep {
    /// The site.
    pub site: usize,
    /// The time from the change to the jump.
    pub delay: Duration,
    /// The clock after the jump.
    pub clock: SiteClock,
}

/// A change and the events that overlap with it. Afterwards, all sites must run the stable revision.
#[derive(Clone, Copy, Debug)]
pub struct Episode {
    /// The operator's change.
    pub change: Change,
    /// Whether the operator first waits until all sites have confirmed the previous change.
    pub starts_confirmed: bool,
    /// The tills that are switched off.
    pub absence: Option<TillDowntime>,
    /// The unrelated outage.
    pub outage: Option<Outage>,
    /// The closed maintenance window.
    pub closure: Option<WindowClosure>,
    /// The jump of a site's clocks.
    pub clock_step: Option<ClockStep>,
    /// The site that gets a new label during a rollout.
    pub relabeled: Option<usize>,
}

/// A planted bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A site treats its server as a till.
    ServerCountsAsTill,
    /// A site waits an hour before it reverts.
    LateRevert,
    /// An agent forgets its crashes.
    ForgottenCrashes,
    /// After a restore, the hub resumes delivering revisions without the operator's confirmation.
    EarlyConfirmation,
    /// The hub acknowledges a new label and lists the site as behind, but later forgets the label.
    LostLabel,
    /// The hub lists a site as behind only if its revision number differs.
    BehindByNumberOnly,
    /// A window ignores the site's time zone.
    IgnoredTimeZone,
    /// A window is shifted by the error of the site's clock.
    WindowShiftedBySiteClock,
    /// A restarted agent forgets which files it has created.
    ForgottenFiles,
}

/// The topology and the history of a run.
#[derive(Clone, Debug, Default)]
pub struct StrandingPlan {
    /// Whether the hub has three servers instead of one.
    pub hub_is_cluster: bool,
    /// The wall clock of each site.
    pub clocks: [SiteClock; SITES],
    /// The episodes.
    pub episodes: Vec<Episode>,
    /// The planted bug.
    pub bug: Option<Bug>,
}

impl StrandingPlan {
    /// Derives a plan from a seed. The seed selects the kind of change in the first episode, so any 8 consecutive seeds
    /// cover all kinds.
    pub fn of(seed: u64) -> StrandingPlan {
        let random = SimRandom::new(seed ^ 0x5712_a4d1);
        let kind = |number| if number == 0 { seed } else { random.below(8) };
        StrandingPlan {
            hub_is_cluster: seed % 7 == 6,
            clocks: std::array::from_fn(|_| random.pick(&CLOCKS)),
            episodes: (0..EPISODES).map(|number| Episode::random(kind(number), &random)).collect(),
            bug: None,
        }
    }
}

impl Episode {
    /// Returns an episode that has only this change, and no overlapping events.
    pub fn of(change: Change) -> Episode {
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

    /// Whether the hub may blame the revision for an unrelated event. This can happen if an outage silences a site, or
    /// if a till's power loss is noticed only after the change.
    pub(super) fn may_fail_a_harmless_rollout(&self) -> bool {
        let is_unnoticed = |absence: TillDowntime| matches!(absence.start, TillShutdown::PowerCut(lead) if lead < Duration::from_secs(120));
        self.outage.is_some() || self.absence.is_some_and(is_unnoticed)
    }

    fn random(kind: u64, random: &SimRandom) -> Episode {
        let change = Change::random(kind, random);
        // Prefer the site that the change reaches first, because that site is the most likely to show a defect.
        let focus = || match change {
            Change::Relabel(site) | Change::Rollout { stages: Stages::Site(site), .. }
                if random.chance_per_mille(700) =>
            {
                site
            }
            _ => random_site(random),
        };
        let zone = random.pick(&[("UTC", 0), ("Asia/Kolkata", 330), ("America/New_York", -300)]);
        let closure = WindowClosure { site: focus(), zone, starts_later: random.chance_per_mille(500) };
        let clock_step = ClockStep { site: focus(), delay: random_delay(random), clock: random.pick(&CLOCKS) };
        let is_rollout = matches!(change, Change::Rollout { .. });
        Episode {
            change,
            starts_confirmed: random.chance_per_mille(500),
            absence: random.chance_per_mille(400).then(|| TillDowntime::random(random)),
            outage: random.chance_per_mille(500).then(|| Outage::random(change, focus(), random)),
            closure: random.chance_per_mille(350).then_some(closure),
            clock_step: random.chance_per_mille(350).then_some(clock_step),
            relabeled: (is_rollout && random.chance_per_mille(200)).then(focus),
        }
    }
}

impl Change {
    fn random(kind: u64, random: &SimRandom) -> Change {
        let site = random_site(random);
        let stages = random.pick(&[Stages::None, Stages::Site(site), Stages::Site(site), Stages::AnySite]);
        let rollout = |flaw| Change::Rollout { flaw, stages };
        match kind % 8 {
            0 => rollout(Some(Flaw::CutsUplink)),
            1 => Change::Restore(random.pick(&[Restore::InPlace, Restore::NewServers])),
            2 => rollout(Some(Flaw::CrashesTill)),
            3 => Change::Relabel(site),
            4 => rollout(Some(Flaw::BreaksTills)),
            5 => rollout(Some(Flaw::CrashesServer)),
            _ => rollout(None),
        }
    }
}

impl TillDowntime {
    fn random(random: &SimRandom) -> TillDowntime {
        let lead = random_seconds(random, &[0, 5, 120]);
        let delay = random_seconds(random, &[2, 10, 20]);
        TillDowntime {
            except: random.chance_per_mille(400).then(|| random_site(random)),
            start: random.pick(&[
                TillShutdown::PowerCut(lead),
                TillShutdown::Shutdown(lead),
                TillShutdown::LaterShutdown(delay),
            ]),
            length: random_seconds(random, &[20, 90, 200]),
        }
    }
}

impl Outage {
    fn random(change: Change, site: usize, random: &SimRandom) -> Outage {
        let kinds = [OutageKind::Uplink(site), OutageKind::Power(site), OutageKind::Hub];
        // If a revision was rolled out without stages, a site reverts it only during a long outage. The outage below
        // has one of two lengths. The shorter outage ends so soon after the revert that the site blames the revision
        // for the outage.
        if change == (Change::Rollout { flaw: None, stages: Stages::None }) && random.chance_per_mille(700) {
            let delay = Duration::from_secs(1) + random_delay(random);
            return Outage {
                kind: random.pick(&[kinds[0], kinds[2]]),
                delay,
                length: random_seconds(random, &[700, 1300]),
            };
        }
        Outage {
            // Do not pick a hub outage for a restore, because the operator needs the hub to restore the backup.
            kind: random.pick(&kinds[..if matches!(change, Change::Restore(_)) { 2 } else { 3 }]),
            delay: random_delay(random) * random.pick(&[0, 1]),
            length: random_seconds(random, &[5, 40, 100, 200]),
        }
    }
}

fn random_site(random: &SimRandom) -> usize {
    random.below(SITES as u64) as usize
}

fn random_seconds(random: &SimRandom, choices: &[u64]) -> Duration {
    Duration::from_secs(random.pick(choices))
}

/// Returns a random delay after a change. The delay is so short that no site has confirmed the change yet.
fn random_delay(random: &SimRandom) -> Duration {
    Duration::from_millis(random.below(40_000))
}
