//! The hub's view of its maintenance windows. The rules are in [`agent_core::fleet::window`].

use std::sync::Arc;
use std::time::Duration;

use agent_api::rollout::WindowWaitView;
use agent_api::site::{SiteWindowView, timestamp};
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::registry::Site;
use agent_core::fleet::report::SiteState;
use agent_core::fleet::rollout::{Phase, Rollout, Targets};
use agent_core::fleet::window::{
    self, Calendar, RestartPermission, RestartRules, WindowState, WindowStatus, WindowWait,
};
use agent_core::state::tables::Index;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Fleet;

const MINUTE_MS: u64 = 60_000;

/// The delay between each full minute and the check for windows that have opened or closed. The delay lets evaluations
/// from the previous minute finish.
const TRANSITION_CHECK_DELAY_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct MaintenanceWindows {
    /// The calendar, with the index of the document that it was parsed from.
    calendar: Mutex<(Index, Arc<Calendar>)>,
    /// The cached restart rules, with the index that the sites' target revisions had when the rules were loaded.
    restart_rules: Mutex<(Index, Arc<RestartRules>)>,
    /// Signals that a window has opened or closed.
    pub transitions: watch::Sender<()>,
}

impl Fleet {
    fn calendar(&self) -> Arc<Calendar> {
        let mut cached = self.windows.calendar.lock();
        self.deps.store.read(|state| {
            if cached.0 != window::index(state) {
                *cached = (window::index(state), Arc::new(Calendar::load(state)));
            }
        });
        Arc::clone(&cached.1)
    }

    fn restart_rules(&self) -> Arc<RestartRules> {
        let mut cached = self.windows.restart_rules.lock();
        let state = self.deps.store.snapshot();
        let index = Targets::index(&state);
        if cached.0 != index {
            let rules = Arc::new(cached.1.reloaded(&state));
            *cached = (index, rules);
        }
        Arc::clone(&cached.1)
    }

    /// Whether any maintenance window exists.
    pub(super) fn has_windows(&self) -> bool {
        !self.calendar().is_empty()
    }

    /// Returns the maintenance window that controls when a site may be changed, or `None` if no window applies to the
    /// site.
    pub(super) fn window_status(&self, name: &str, site: &Site) -> Option<WindowStatus> {
        self.calendar().status(name, &site.labels, self.env.clock.wall_ms())
    }

    /// Returns the closed window that delays a site's change from the revision `running` to the revision `next`.
    pub(super) fn window_delaying_revision_change(
        &self,
        (name, site): (&str, &Site),
        rollout: &Rollout,
        running: RevisionId,
        next: RevisionId,
    ) -> Option<WindowStatus> {
        let closed = self.window_status(name, site).filter(WindowStatus::is_closed);
        closed.filter(|_| !rollout.is_exempt_from_windows(site, running, next))
    }

    /// Which nodes of a site may restart now for the releases of `revision`.
    pub(super) fn restart_permission(&self, name: &str, revision: RevisionId) -> RestartPermission {
        let is_closed = |site: &Arc<Site>| self.window_status(name, site).is_some_and(|window| window.is_closed());
        let Some(site) = self.site(name).filter(is_closed) else { return RestartPermission::All };
        self.restart_rules().permission(name, &site, revision, self.env.clock.wall_ms())
    }

    /// Returns a site's closed window if that window holds up the active rollout. The window may delay either the
    /// delivery of the rollout's revision, or the restarts of the site's remaining nodes.
    pub(super) fn window_delaying_rollout(&self, name: &str, site: &Site) -> Option<WindowStatus> {
        let closed = self.window_status(name, site).filter(WindowStatus::is_closed)?;
        let targets = self.current_targets(&self.deps.store.snapshot())?;
        let (rollout, now_ms) = (targets.rollout(), self.env.clock.wall_ms());
        let waits = match self.report(name).map(|stored| stored.report) {
            Some(report) if report.applied == rollout.to => {
                self.restart_rules().waits_to_restart(name, site, &report, now_ms)
            }
            report => !rollout.is_exempt_from_windows(site, report.map_or(0, |report| report.applied), rollout.to),
        };
        (waits && rollout.phase.is_active()).then_some(closed)
    }

    /// Returns the closed window that prevents a site from receiving its desired revision.
    fn window_delaying_delivery(&self, site: &SiteState) -> Option<WindowStatus> {
        let desired = site.desired.filter(|_| site.is_behind_desired_revision())?;
        let targets = self.current_targets(&self.deps.store.snapshot())?;
        let running = site.last_report().map_or(0, |report| report.applied);
        self.window_delaying_revision_change((&site.name, &site.record), targets.rollout(), running, desired)
    }

    /// Returns the closed window that prevents a site's nodes from restarting into the releases of the applied
    /// revision.
    fn window_delaying_restart(&self, site: &SiteState) -> Option<WindowStatus> {
        let (report, now_ms) = (site.last_report()?, self.env.clock.wall_ms());
        let closed = self.window_status(&site.name, &site.record).filter(WindowStatus::is_closed);
        closed.filter(|_| self.restart_rules().waits_to_restart(&site.name, &site.record, report, now_ms))
    }

    /// Returns the closed window that a site is waiting for, either to receive its revision or to restart into a
    /// release.
    fn awaited_window(&self, site: &SiteState) -> Option<WindowStatus> {
        self.window_delaying_delivery(site).or_else(|| self.window_delaying_restart(site))
    }

    /// Describes the window of an admitted site.
    pub(super) fn window_view(&self, site: &SiteState) -> Option<SiteWindowView> {
        let status = self.window_status(&site.name, &site.record).filter(|_| site.record.device.is_some())?;
        Some(SiteWindowView {
            opens: status.opens_ms().map(timestamp),
            waiting: self.awaited_window(site).is_some(),
            error: if let WindowState::Invalid(problem) = status.state { Some(problem) } else { None },
            name: status.name,
        })
    }

    /// Summarizes the sites that are waiting for their windows. During a running rollout, these are the sites that the
    /// rollout needs. Otherwise they are the sites that have yet to receive their desired revision or to restart for
    /// it.
    pub fn window_wait(&self, rollout: &Rollout) -> Option<WindowWaitView> {
        let wait = match rollout.phase {
            _ if !self.has_windows() => None,
            Phase::Running => rollout.window_wait,
            _ => {
                let sites = self.without_unaffected_sites(self.site_states(), rollout.from, rollout.to);
                let windows = sites.into_iter().filter_map(|site| self.awaited_window(&site));
                WindowWait::of(windows.map(|window| window.opens_ms()))
            }
        }?;
        Some(WindowWaitView {
            sites: wait.sites,
            invalid: wait.invalid,
            next_opening: wait.next_opening_ms.map(timestamp),
        })
    }

    /// Counts the sites that run `revision`, and whose windows are closed.
    pub fn count_sites_outside_window(&self, revision: RevisionId) -> usize {
        if !self.has_windows() {
            return 0;
        }
        let is_counted = |(name, site): &(String, Arc<Site>)| {
            self.report(name).is_some_and(|stored| stored.report.applied == revision)
                && self.window_status(name, site).is_some_and(|window| window.is_closed())
        };
        self.all_records().into_iter().filter(is_counted).count()
    }

    /// Wakes the deliveries and the rollout controller when a window opens or closes. One timer serves all sites. The
    /// timer fires each minute while windows exist, so a jump of the system clock is noticed too.
    pub(super) async fn signal_window_transitions(&self) {
        let mut edited = self.deps.store.watch(&[window::topic()]);
        let mut before_ms = self.env.clock.wall_ms();
        loop {
            let delay = Duration::from_millis(MINUTE_MS - before_ms % MINUTE_MS + TRANSITION_CHECK_DELAY_MS);
            tokio::select! {
                biased;
                () = &mut edited => {}
                () = sleep(delay), if self.has_windows() => {}
            }
            let now_ms = self.env.clock.wall_ms();
            if self.calendar().differs_between(before_ms, now_ms) {
                self.windows.transitions.send_replace(());
                self.connections.signal_change();
            }
            before_ms = now_ms;
        }
    }
}
