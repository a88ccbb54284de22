//! A notifier with the replicated state and a receiver, on virtual time. The tests of a hub's alerts use it too.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::{DocumentOp, Status, UnixMs};
use agent_core::state::test_harness::{StateHarness, health_check, node, registration, service};
use agent_core::state::{Command, Reply};
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RepeatedAlert, RetryTiming};

use super::queue::Queue;
use super::repetition::RepeatAlertsResult;
use super::settings::{AlertPolicy, AlertSources, CheckFilter, NotifierSettings, SensitivePluginConfig};
use super::{AlertSource, Notifier};

pub const NOTIFIER_NAME: &str = "ops";
pub const ALERT_DELAY_S: u64 = 30;
pub const FLAP_WINDOW_S: u64 = 120;

pub struct NotifierHarness<S> {
    pub trial: StateHarness,
    pub settings: NotifierSettings,
    pub notifier: Notifier<S>,
    pub now: Instant,
    pub wall_ms: UnixMs,
    pub is_online: bool,
    /// When to retry a delivery that failed because the receiver is offline.
    pub retry: RetryTiming,
    /// The result that the fake receiver returns for each batch of repeated alerts. If `None`, the harness does not
    /// repeat alerts.
    pub repeat_result: Option<RepeatAlertsResult>,
    pub repeated: Vec<Vec<RepeatedAlert>>,
    pub received: Vec<Notification>,
    pub attempts: usize,
    pub writes: usize,
}

impl<S: AlertSource> NotifierHarness<S> {
    pub fn new(filter: &str, delay_s: u64, queue_size: u64) -> Self {
        let policy = AlertPolicy {
            delay: Duration::from_secs(delay_s),
            flap_window: Duration::from_secs(FLAP_WINDOW_S),
            queue_size,
            ..AlertPolicy::default()
        };
        let filter = CheckFilter::compile(filter).expect("the filter is valid");
        let settings = NotifierSettings {
            plugin: "webhook".into(),
            config: SensitivePluginConfig::default(),
            tls: None,
            sources: AlertSources::default(),
            filter,
            policy,
        };
        NotifierHarness {
            trial: StateHarness::new(),
            notifier: Notifier::new(NOTIFIER_NAME, "dc1", &settings, 0),
            settings,
            now: Instant::START,
            wall_ms: 1_800_000_000_000,
            is_online: true,
            retry: RetryTiming::Soon,
            repeat_result: None,
            repeated: Vec::new(),
            received: Vec::new(),
            attempts: 0,
            writes: 0,
        }
    }

    pub fn with_default_settings() -> Self {
        NotifierHarness::new("", ALERT_DELAY_S, 1000)
    }

    /// Registers the service `name` on `n1`, with a check of the same name that has `status`.
    pub fn set_service_status(&mut self, name: &str, status: Status) {
        self.trial.register_successfully(registration(
            node("n1"),
            Some(service(name, name)),
            vec![health_check(name, name, status)],
        ));
        self.run_until_idle();
    }

    pub fn set_check(&mut self, id: &str, service: &str, status: Status) {
        self.trial.register_successfully(registration(node("n1"), None, vec![health_check(id, service, status)]));
        self.run_until_idle();
    }

    pub fn deregister_check(&mut self, id: &str) {
        self.trial.deregister("n1", None, Some(id));
        self.run_until_idle();
    }

    pub fn elect_new_leader(&mut self) {
        self.notifier = Notifier::new(NOTIFIER_NAME, "dc1", &self.settings, self.trial.index << 32);
        self.run_until_idle();
    }

    pub fn write(&mut self, ops: Vec<DocumentOp>) {
        self.writes += 1;
        assert_eq!(self.trial.apply(Command::Documents(ops)), Reply::Bool(true));
    }

    pub fn run_until_idle(&mut self) {
        loop {
            let ops = self.notifier.plan_alert_updates(self.now, self.wall_ms, &self.trial.state);
            if !ops.is_empty() {
                self.write(ops);
                continue;
            }
            let Some(message) = self.notifier.start_delivery(self.now, &self.trial.state) else {
                let Some(result) = self.repeat_result.clone() else { return };
                let Some(alerts) = self.notifier.start_alert_repetition(self.now, &self.trial.state) else { return };
                self.repeated.push(alerts);
                self.notifier.finish_alert_repetition(self.now, result);
                continue;
            };
            self.attempts += 1;
            self.received.extend(self.is_online.then_some(message));
            let error = DeliveryError { message: "offline".into(), retry: self.retry };
            self.notifier.finish_delivery(self.now, if self.is_online { Ok(()) } else { Err(error) });
        }
    }

    /// Advances the time by `seconds`. Runs the notifier only at its deadlines, as the agent does.
    pub fn wait(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            let next = self.notifier.deadline().map_or(end, |deadline| deadline.min(end));
            assert!(next > self.now, "the deadline has passed, so the agent would spin");
            self.wall_ms += next.saturating_since(self.now).as_millis() as u64;
            self.now = next;
            if self.notifier.deadline() == Some(next) {
                self.run_until_idle();
            }
        }
    }

    pub fn queue(&self) -> Queue<'_> {
        Queue::new(&self.trial.state, NOTIFIER_NAME)
    }
}
