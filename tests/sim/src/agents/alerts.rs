//! Tests that notifiers on three servers deliver their messages despite faults. The faults are uplink outages, crashes,
//! partitions, clock steps and a restore. The test also removes the notifiers in a rolling configuration change.
//!
//! An in-memory receiver takes the place of the notifier plugin. The receiver sometimes accepts a message without
//! acknowledging it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_cluster::notify::NotificationSender;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_monitor_rules::alert::queue::Queue;
use agent_monitor_rules::alert::repetition::RepeatAlertsResult;
use agent_monitor_rules::alert::settings::{
    AlertPolicy, CheckFilter, NotifierDeclarations, NotifierSettings, SensitivePluginConfig,
};
use agent_node_rules::plugin::notification::{DeliveryError, Event, Notification, RepeatedAlert};
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use serde_json::json;

use super::agent_process::AgentProcess;
use super::{Plan, World};
use crate::environment::SimRandom;
use crate::world::Report;

const SERVERS: usize = 3;

/// The notifier under test.
const OPS_NOTIFIER: &str = "ops";

/// A notifier whose receiver never responds. It must not delay the notifier under test.
const HANGING_NOTIFIER: &str = "hanging";

/// The notifiers' `flap_window`: how long a check must keep passing before its recovery is reported. It is longer than
/// an election, so that a flapping check does not seem to recover during a failover.
const FLAP_WINDOW: Duration = Duration::from_secs(15);

const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for each wait. It allows for an election and the longest backoff.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Inbox {
    is_offline: bool,
    /// The message IDs of all delivery attempts, including failed attempts.
    attempted: BTreeSet<String>,
    received: Vec<Notification>,
    /// The checks whose alerts were repeated. The leader periodically sends each open alert again, and each repetition
    /// adds the alert's `check` label here.
    repeated: Vec<String>,
}

struct Receiver {
    inbox: Mutex<Inbox>,
    random: SimRandom,
}

impl Receiver {
    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the events of one check in order of arrival, with consecutive duplicate messages removed.
    fn events(&self, check: &str) -> Vec<Event> {
        let mut received = self.inbox().received.clone();
        received.dedup();
        received.iter().filter(|message| message.labels["check"] == check).map(|message| message.event).collect()
    }
}

impl NotificationSender for Receiver {
    fn send<'a>(
        &'a self,
        name: &'a str,
        _: &'a NotifierSettings,
        notification: &'a Notification,
    ) -> BoxFuture<'a, Result<(), DeliveryError>> {
        Box::pin(async move {
            if name == HANGING_NOTIFIER {
                tokio::time::sleep(TIMEOUT * 10).await;
                return Err(DeliveryError::temporary("timed out"));
            }
            {
                let mut inbox = self.inbox();
                inbox.attempted.insert(notification.id.clone());
                if inbox.is_offline {
                    return Err(DeliveryError::temporary("the uplink is down"));
                }
                inbox.received.push(notification.clone());
            }
            tokio::time::sleep(Duration::from_millis(self.random.below(300))).await;
            if self.random.below(5) == 0 { Err(DeliveryError::temporary("the response was lost")) } else { Ok(()) }
        })
    }

    fn repeat<'a>(
        &'a self,
        _: &'a str,
        _: &'a NotifierSettings,
        alerts: &'a [RepeatedAlert],
    ) -> BoxFuture<'a, RepeatAlertsResult> {
        self.inbox().repeated.extend(alerts.iter().map(|alert| alert.labels["check"].clone()));
        Box::pin(std::future::ready(Ok(Some(REPEAT_INTERVAL))))
    }
}

fn notifier_declarations() -> NotifierDeclarations {
    let settings = NotifierSettings {
        plugin: "simulated".to_owned(),
        config: SensitivePluginConfig::default(),
        tls: None,
        filter: CheckFilter::compile("Node == device").expect("a valid filter"),
        sources: Default::default(),
        policy: AlertPolicy { delay: Duration::ZERO, flap_window: FLAP_WINDOW, ..AlertPolicy::default() },
    };
    [OPS_NOTIFIER, HANGING_NOTIFIER].map(|name| (name.to_owned(), settings.clone())).into()
}

/// Runs all scenarios in one cluster. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: SERVERS, clients: 0, ..Plan::from_seed(seed) });
    let receiver = Arc::new(Receiver { inbox: Mutex::default(), random: SimRandom::new(!seed) });
    world.hosts.iter_mut().for_each(|host| host.set_notifiers(notifier_declarations(), receiver.clone()));
    if world.boot_cluster() {
        let verdict = ScenarioRunner { world: &mut world, receiver }.run();
        world.scene.record_violation(verdict);
    }
    world.report()
}

struct ScenarioRunner<'a> {
    world: &'a mut World,
    receiver: Arc<Receiver>,
}

impl ScenarioRunner<'_> {
    fn run(&mut self) -> Result<(), String> {
        self.check_delivery_after_leader_loss()?;
        self.check_flapping()?;
        self.check_recovery_after_restore()?;
        self.check_notifier_removal()?;
        let inbox = self.receiver.inbox();
        let received: BTreeSet<String> = inbox.received.iter().map(|message| message.id.clone()).collect();
        match received == inbox.attempted {
            true => Ok(()),
            false => Err(format!("alerts: attempted the IDs {:?}, but delivered {received:?}", inbox.attempted)),
        }
    }

    fn check_delivery_after_leader_loss(&mut self) -> Result<(), String> {
        self.receiver.inbox().is_offline = true;
        self.set_check_status("pump", "critical")?;
        self.wait_until("the failure is queued", |this| this.queued_message_count() == Some(1))?;
        let leader = self.leader().ok_or("alerts: there is no leader")?;
        let power_failed = self.world.random.below(2) == 0;
        self.world.crash(leader, power_failed);
        self.set_check_status("pump", "passing")?;
        self.wait_until("the recovery is queued", |this| this.queued_message_count() == Some(2))?;
        self.world.boot(leader);
        self.receiver.inbox().is_offline = false;
        self.wait_until("a message arrives", |this| !this.receiver.events("pump").is_empty())?;
        self.crash_or_isolate_leader();
        self.wait_for_events("pump", &[Event::Failure, Event::Recovery])
    }

    fn check_flapping(&mut self) -> Result<(), String> {
        self.set_check_status("link", "critical")?;
        self.wait_until("the first failure arrives", |this| !this.receiver.events("link").is_empty())?;
        let fault_at = self.world.random.below(200);
        for flap in 0..200 {
            for status in ["passing", "critical"] {
                self.set_check_status("link", status)?;
            }
            if flap == fault_at {
                self.crash_or_isolate_leader();
            }
        }
        self.wait_for_events("link", &[Event::Failure])?;
        // The check has stopped flapping, and now keeps failing. The leader then sends its alert again periodically.
        // These repetitions must not write to the stored alerts. A jump of the wall clock must not cause a write
        // either, so also set all clocks back by a day.
        self.receiver.inbox().repeated.clear();
        let index = |this: &Self| this.read_leader_state(|state| state.last_document_change_index(Collection::Alert));
        let before = index(self);
        self.world.hosts.iter().for_each(|host| host.wall.set_offset_ms(-86_400_000));
        self.world.run_for(FLAP_WINDOW + Duration::from_secs(2));
        self.wait_until("the new leader repeats the alert", |this| {
            this.receiver.inbox().repeated.iter().any(|check| check == "link")
        })?;
        if index(self) != before {
            return Err("alerts: a steady failure changed the replicated state".to_owned());
        }
        self.set_check_status("link", "passing")?;
        self.wait_for_events("link", &[Event::Failure, Event::Recovery])
    }

    /// Takes a backup, makes a check fail, and then restores the backup. Verifies that the receiver still gets the
    /// recovery notification.
    fn check_recovery_after_restore(&mut self) -> Result<(), String> {
        let backup = self.world.request_until_ok("GET", "/v1/snapshot".to_owned(), Bytes::new())?;
        self.set_check_status("fan", "critical")?;
        self.wait_for_events("fan", &[Event::Failure])?;
        self.world.request_until_ok("PUT", "/v1/snapshot".to_owned(), backup)?;
        self.wait_for_events("fan", &[Event::Failure, Event::Recovery])
    }

    fn check_notifier_removal(&mut self) -> Result<(), String> {
        self.receiver.inbox().is_offline = true;
        self.set_check_status("door", "critical")?;
        self.wait_until("the failure is queued", |this| this.queued_message_count() == Some(1))?;
        let leader = self.leader().ok_or("alerts: there is no leader")?;
        self.world.hosts[leader].set_notifiers(NotifierDeclarations::new(), self.receiver.clone());
        self.world.run_for(Duration::from_secs(3));
        self.receiver.inbox().is_offline = false;
        self.world.crash(leader, false);
        self.wait_for_events("door", &[Event::Failure])?;
        self.world.boot(leader);
        for host in &mut self.world.hosts {
            host.set_notifiers(NotifierDeclarations::new(), self.receiver.clone());
        }
        let is_empty = |state: &State| state.document_list(Collection::Alert).value.is_empty();
        self.wait_until("the state of the removed notifiers is deleted", |this| {
            this.read_leader_state(is_empty) == Some(true)
        })
    }

    /// Crashes or isolates the leader, waits until another server becomes the leader, and then heals the fault.
    fn crash_or_isolate_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        let ip = self.world.hosts[leader].ip;
        match self.world.random.below(2) {
            0 => self.world.crash(leader, true),
            _ => self.world.ground.net.set_partitions(&self.world.ips(), |from, to| from == ip || to == ip),
        }
        self.world.run_until(TIMEOUT, |world| {
            (0..SERVERS).any(|other| other != leader && world.scene.considers_itself_leader(other))
        });
        self.world.heal();
    }

    fn set_check_status(&mut self, check: &str, status: &str) -> Result<(), String> {
        let body = json!({"Node": "device", "Address": "10.8.0.1", "Check": {"Name": check, "Status": status}});
        self.world.request_until_ok("PUT", "/v1/catalog/register".to_owned(), body.to_string().into()).map(drop)
    }

    /// The leader with the highest term.
    fn leader(&self) -> Option<usize> {
        let leadership = |place: usize| Some(self.world.hosts[place].life.as_ref()?.consensus()?.leadership());
        let terms =
            (0..SERVERS).filter_map(|place| Some((leadership(place).filter(|found| found.is_self)?.term, place)));
        terms.max().map(|(_, place)| place)
    }

    fn read_leader_state<T>(&self, query: impl FnOnce(&State) -> T) -> Option<T> {
        Some(self.world.hosts[self.leader()?].life.as_ref().and_then(AgentProcess::store)?.read(query))
    }

    fn queued_message_count(&self) -> Option<u64> {
        self.read_leader_state(|state| Queue::new(state, OPS_NOTIFIER).length())
    }

    fn wait_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline = self.world.ground.clock.deadline_us(TIMEOUT);
        while !is_done(self) {
            if self.world.ground.clock.elapsed_us() > deadline {
                return Err(format!("alerts: timed out before {what}"));
            }
            self.world.run_for(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Waits until the queue is empty and the receiver has exactly these events of `check`.
    fn wait_for_events(&mut self, check: &str, expected: &[Event]) -> Result<(), String> {
        let waited = self.wait_until(&format!("{check} has the events {expected:?}"), |this| {
            this.queued_message_count() == Some(0) && this.receiver.events(check) == expected
        });
        waited.map_err(|error| format!("{error}; it has {:?}", self.receiver.events(check)))
    }
}
