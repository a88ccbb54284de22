//! The episodes of a run, derived from its seed.

use std::time::Duration;

use super::SITES;
use crate::fleet::{Restore, SiteClock};
use crate::outside::SimRandom;

const EPISODES: u64 = 2;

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

/// The first stage of a rollout. The second stage has all other sites.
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
    /// Rolls out a new revision. The operator undoes a flawed revision that had no stages.
    Rollout {
        /// What is wrong with the revision.
        flaw: Option<Flaw>,
        /// The stages.
        stages: Stages,
    },
    /// Gives a site a label that selects other items.
    Relabel(usize),
    /// Applies a new revision, restores the backup from before it, and later confirms the backup's revision.
    Restore(Restore),
}

/// Tills that are switched off before the change.
#[derive(Clone, Copy, Debug)]
pub struct Absence {
    /// The only site whose till stays on.
    pub except: Option<usize>,
    /// Whether the tills leave their sites, instead of losing power.
    pub is_graceful: bool,
    /// The time until the change. If it is short, the sites have not noticed a loss of power yet.
    pub lead: Duration,
    /// How long after the change the tills return.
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
    /// The time from the change to the outage. Zero starts the outage of a site before the change.
    pub delay: Duration,
    /// The length of the outage.
    pub length: Duration,
}

/// Some minutes in which a site's maintenance window is closed.
#[derive(Clone, Copy, Debug)]
pub struct Closure {
    /// The site.
    pub site: usize,
    /// The site's time zone, and its offset from UTC in January, in minutes.
    pub zone: (&'static str, i64),
    /// Whether the window closes at the next full minute, instead of being closed already.
    pub starts_later: bool,
}

/// A change and the events that overlap with it. Afterwards, all sites must run the stable revision.
#[derive(Clone, Copy, Debug)]
pub struct Episode {
    /// The operator's change.
    pub change: Change,
    /// The tills that are switched off.
    pub absence: Option<Absence>,
    /// The unrelated outage.
    pub outage: Option<Outage>,
    /// The closed maintenance window.
    pub closure: Option<Closure>,
}

/// A planted bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A site takes its server for a till.
    ServerCountsAsTill,
    /// A site waits an hour before it reverts.
    LateRevert,
    /// An agent forgets its crashes.
    ForgottenCrashes,
    /// The hold on delivery after a restore ends without the operator.
    EarlyConfirmation,
    /// A new label has no effect.
    LostLabel,
    /// A window ignores the site's time zone.
    IgnoredTimeZone,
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
    /// Derives the plan of a seed. The first episodes of 8 consecutive seeds cover all kinds of change.
    pub fn of(seed: u64) -> StrandingPlan {
        let random = SimRandom::new(seed ^ 0x5712_a4d1);
        let clocks = [SiteClock::Correct, SiteClock::In1970, SiteClock::Ahead(1), SiteClock::Ahead(7300)];
        let kind = |number| if number == 0 { seed } else { random.below(8) };
        StrandingPlan {
            hub_is_cluster: seed % 7 == 6,
            clocks: std::array::from_fn(|_| random.pick(&clocks)),
            episodes: (0..EPISODES).map(|number| Episode::random(kind(number), &random)).collect(),
            bug: None,
        }
    }
}

impl Episode {
    /// An episode in which nothing else happens.
    pub fn of(change: Change) -> Episode {
        Episode { change, absence: None, outage: None, closure: None }
    }

    /// Whether a hub may blame the revision for another event: a silent site, or a till whose loss of power is noticed
    /// only after the change.
    pub(super) fn may_fail_a_harmless_rollout(&self) -> bool {
        let is_unnoticed = |absence: Absence| !absence.is_graceful && absence.lead < Duration::from_secs(120);
        self.outage.is_some() || self.absence.is_some_and(is_unnoticed)
    }

    fn random(kind: u64, random: &SimRandom) -> Episode {
        let site = || random.below(SITES as u64) as usize;
        let seconds = |choices: &[u64]| Duration::from_secs(random.pick(choices));
        let stages = random.pick(&[Stages::None, Stages::Site(site()), Stages::Site(site()), Stages::AnySite]);
        let rollout = |flaw| Change::Rollout { flaw, stages };
        let change = match kind % 8 {
            0 => rollout(Some(Flaw::CutsUplink)),
            1 => Change::Restore(random.pick(&[Restore::InPlace, Restore::NewServers])),
            2 => rollout(Some(Flaw::CrashesTill)),
            3 => Change::Relabel(site()),
            4 => rollout(Some(Flaw::BreaksTills)),
            5 => rollout(Some(Flaw::CrashesServer)),
            _ => rollout(None),
        };
        // The site that the change reaches first is the most likely to show a defect.
        let focus = || match (change, stages) {
            (Change::Relabel(focus), _) | (_, Stages::Site(focus)) if random.chance_per_mille(700) => focus,
            _ => site(),
        };
        let absence = Absence {
            except: random.chance_per_mille(400).then(site),
            is_graceful: random.chance_per_mille(500),
            lead: seconds(&[0, 5, 120]),
            length: seconds(&[20, 90, 200]),
        };
        let kinds = [OutageKind::Uplink(focus()), OutageKind::Power(focus()), OutageKind::Hub];
        let outage = Outage {
            // The operator of a restore needs the hub.
            kind: random.pick(&kinds[..if matches!(change, Change::Restore(_)) { 2 } else { 3 }]),
            delay: Duration::from_millis(random.pick(&[0, 1]) * random.below(40_000)),
            length: seconds(&[5, 40, 100, 200]),
        };
        let zone = random.pick(&[("UTC", 0), ("Asia/Kolkata", 330), ("America/New_York", -300)]);
        let closure = Closure { site: focus(), zone, starts_later: random.chance_per_mille(500) };
        Episode {
            change,
            absence: random.chance_per_mille(400).then_some(absence),
            outage: random.chance_per_mille(500).then_some(outage),
            closure: random.chance_per_mille(350).then_some(closure),
        }
    }
}
