//! The hub's view of its maintenance windows. The rules are in [`agent_fleet_records::window`].

use std::sync::Arc;
use std::time::Duration;

use agent_api::rollout::WindowWaitView;
use agent_api::site::{SiteWindowView, timestamp};
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::Index;
use agent_fleet_records::registry::Site;
use agent_fleet_records::report::SiteOverview;
use agent_fleet_records::rollout::{Phase, Rollout, TargetRevisions};
use agent_fleet_records::window::{
    self, RestartPermission, SitesAwaitingWindow, WindowCalendar, WindowState, WindowStatus,
};
use agent_fleet_rules::release::RestartRules;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Fleet;
use crate::connections::Connections;
use crate::context::Context;
use crate::records::Registry;

const MINUTE_MS: u64 = 60_000;

/// Once a minute, the hub checks whether any maintenance window has opened or closed. The check runs this long after
/// the full minute. That gives other tasks time to finish if they are still computing a site's window status for the
/// previous minute.
const WINDOW_CHECK_DELAY_MS: u64 = 1000;

pub(crate) struct MaintenanceWindows {
    context: Arc<Context>,
    registry: Arc<Registry>,
    connections: Arc<Connections>,
    /// The cached schedule of all maintenance windows, with the index of the document that it was parsed from.
    calendar: Mutex<(Index, Arc<WindowCalendar>)>,
    /// The cached restart rules, with the value of `TargetRevisions::last_change_index` at which they were loaded.
    restart_rules: Mutex<(Index, Arc<RestartRules>)>,
    /// Signals that a window has opened or closed.
    pub transitions: watch::Sender<()>,
}

impl MaintenanceWindows {
    pub(crate) fn new(context: &Arc<Context>, registry: &Arc<Registry>, connections: &Arc<Connections>) -> Arc<Self> {
        Arc::new(MaintenanceWindows {
            context: Arc::clone(context),
            registry: Arc::clone(registry),
            connections: Arc::clone(connections),
            calendar: Mutex::default(),
            restart_rules: Mutex::default(),
            transitions: watch::Sender::default(),
        })
    }

    fn calendar(&self) -> Arc<WindowCalendar> {
        let mut cached = self.calendar.lock();
        self.context.store.read(|state| {
            if cached.0 != window::last_change_index(state) {
                *cached = (window::last_change_index(state), Arc::new(WindowCalendar::load(state)));
            }
        });
        Arc::clone(&cached.1)
    }

    fn restart_rules(&self) -> Arc<RestartRules> {
        let mut cached = self.restart_rules.lock();
        let state = self.context.store.snapshot();
        let index = TargetRevisions::last_change_index(&state);
        if cached.0 != index {
            let rules = Arc::new(cached.1.reloaded(&state));
            *cached = (index, rules);
        }
        Arc::clone(&cached.1)
    }

    /// Whether any maintenance window exists.
    pub(super) fn has_maintenance_windows(&self) -> bool {
        !self.calendar().is_empty()
    }

    /// Returns the maintenance window that controls when a site may be changed, or `None` if no window applies to the
    /// site.
    pub(super) fn window_status(&self, name: &str, site: &Site) -> Option<WindowStatus> {
        self.calendar().status(name, &site.labels, self.context.env.clock.wall_ms())
    }

    /// Returns the site's maintenance window if the site must wait for it before changing from revision `running` to
    /// revision `next`.
    pub(super) fn window_blocking_revision_change(
        &self,
        (name, site): (&str, &Site),
        rollout: &Rollout,
        running: RevisionId,
        next: RevisionId,
    ) -> Option<WindowStatus> {
        let closed = self.window_status(name, site).filter(WindowStatus::is_closed);
        closed.filter(|_| !rollout.is_exempt_from_windows(site, running, next))
    }

    /// Returns which nodes of a site may restart now, in order to run a release that `revision` assigns.
    pub(super) fn restart_permission(&self, name: &str, revision: RevisionId) -> RestartPermission {
        let is_closed = |site: &Arc<Site>| self.window_status(name, site).is_some_and(|window| window.is_closed());
        let Some(site) = self.registry.site(name).filter(is_closed) else { return RestartPermission::All };
        self.restart_rules().permission(name, &site, revision, self.context.env.clock.wall_ms())
    }

    /// Returns the closed window that prevents a site from receiving its desired revision.
    fn window_blocking_delivery(&self, site: &SiteOverview) -> Option<WindowStatus> {
        let desired = site.desired.filter(|_| site.is_behind_desired_revision())?;
        let targets = self.registry.current_target_revisions(&self.context.store.snapshot())?;
        let running = site.last_report().map_or(0, |report| report.applied);
        self.window_blocking_revision_change((&site.name, &site.record), targets.rollout(), running, desired)
    }

    /// Returns the site's maintenance window if it is closed and keeps some nodes from restarting with a new release.
    fn window_blocking_restart(&self, site: &SiteOverview) -> Option<WindowStatus> {
        let report = site.last_report()?;
        let now_ms = self.context.env.clock.wall_ms();
        let closed = self.window_status(&site.name, &site.record).filter(WindowStatus::is_closed);
        closed.filter(|_| self.restart_rules().is_site_waiting_to_restart(&site.name, &site.record, report, now_ms))
    }

    /// Returns the site's maintenance window if the site is waiting for it to open. A site waits either to receive a
    /// revision or to restart with a new release.
    fn window_blocking_site(&self, site: &SiteOverview) -> Option<WindowStatus> {
        self.window_blocking_delivery(site).or_else(|| self.window_blocking_restart(site))
    }

    /// Describes the maintenance window of an admitted site.
    pub(super) fn maintenance_window_view(&self, site: &SiteOverview) -> Option<SiteWindowView> {
        let status = self.window_status(&site.name, &site.record).filter(|_| site.record.is_target())?;
        Some(SiteWindowView {
            opens: status.next_opening_ms().map(timestamp),
            waiting: self.window_blocking_site(site).is_some(),
            error: if let WindowState::Invalid(problem) = status.state { Some(problem) } else { None },
            name: status.name,
        })
    }

    /// When a maintenance window opens or closes, wakes the rollout controller and the tasks that send bundles to
    /// sites. One timer serves all sites. The timer fires each minute while windows exist, so a jump of the system
    /// clock is noticed too.
    pub(super) async fn signal_window_transitions(&self) {
        let mut edited = self.context.store.watch(&[window::maintenance_windows_topic()]);
        let mut before_ms = self.context.env.clock.wall_ms();
        loop {
            let delay = Duration::from_millis(MINUTE_MS - before_ms % MINUTE_MS + WINDOW_CHECK_DELAY_MS);
            tokio::select! {
                biased;
                () = &mut edited => {}
                () = sleep(delay), if self.has_maintenance_windows() => {}
            }
            let now_ms = self.context.env.clock.wall_ms();
            if self.calendar().can_status_differ_between(before_ms, now_ms) {
                self.transitions.send_replace(());
                self.connections.signal_change();
            }
            before_ms = now_ms;
        }
    }
}

impl Fleet {
    /// Returns the site's maintenance window if the active rollout must wait for it to open.
    ///
    /// The rollout waits either to deliver its revision to the site, or to restart the site's remaining nodes with a
    /// new release.
    pub(super) fn window_blocking_rollout(&self, name: &str, site: &Site) -> Option<WindowStatus> {
        let closed = self.windows.window_status(name, site).filter(WindowStatus::is_closed)?;
        let targets = self.registry.current_target_revisions(&self.context.store.snapshot())?;
        let rollout = targets.rollout();
        let now_ms = self.context.env.clock.wall_ms();
        let waits = match self.reports.report(name).map(|stored| stored.report) {
            Some(report) if report.applied == rollout.to => {
                self.windows.restart_rules().is_site_waiting_to_restart(name, site, &report, now_ms)
            }
            report => !rollout.is_exempt_from_windows(site, report.map_or(0, |report| report.applied), rollout.to),
        };
        (waits && rollout.phase.is_active()).then_some(closed)
    }

    /// Summarizes the sites that are waiting for their maintenance windows.
    ///
    /// While `rollout` is running, counts the sites that hold up the rollout. Otherwise counts the sites that still
    /// need their desired revision, or a restart with a new release.
    pub fn summarize_sites_awaiting_window(&self, rollout: &Rollout) -> Option<WindowWaitView> {
        let wait = match rollout.phase {
            _ if !self.windows.has_maintenance_windows() => None,
            Phase::Running => rollout.window_wait,
            _ => {
                let sites = self.bundles.sites_affected_by_revision_change(
                    self.reports.site_overviews(),
                    rollout.from,
                    rollout.to,
                );
                let windows = sites.into_iter().filter_map(|site| self.windows.window_blocking_site(&site));
                SitesAwaitingWindow::from_opening_times(windows.map(|window| window.next_opening_ms()))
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
        if !self.windows.has_maintenance_windows() {
            return 0;
        }
        let is_counted = |(name, site): &(String, Arc<Site>)| {
            self.reports.report(name).is_some_and(|stored| stored.report.applied == revision)
                && self.windows.window_status(name, site).is_some_and(|window| window.is_closed())
        };
        self.registry.all_site_records().into_iter().filter(is_counted).count()
    }
}
