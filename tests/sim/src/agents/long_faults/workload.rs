//! The clients of the simulation with long faults. They reach every agent, and their clock is true.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::require;
use crate::agents::clients::request_with_timeout;
use crate::agents::shared_client_state::SharedClientState;
use crate::client::Response;

/// The ID of a TTL check whose output is the number of its updates.
pub(super) const COUNTER_CHECK: &str = "counter";

const MANAGEMENT_TOKEN: &str = "5e1f0c3a-0000-4000-8000-000000000001";

/// Twice the sessions' TTL, and their lock delay, on a clock that runs 5% fast.
const SESSION_LIFETIME: Duration = Duration::from_millis(19_000);
const LOCK_DELAY: Duration = Duration::from_millis(4_750);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a request that waits for the end of a fault.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

/// The records that exist before the first fault.
pub(super) struct Fixtures {
    pub renewed_session: String,
    pub abandoned_session: String,
    /// The accessor ID of a token that expires in an hour.
    pub expiring_token: String,
}

#[derive(Default)]
struct LockRecord {
    holder: String,
    /// The time until which the holder may rely on the lock.
    safe_until: Option<Instant>,
    acquisitions: usize,
}

#[derive(Clone)]
pub(super) struct Workload {
    scene: SharedClientState,
    agents: usize,
    lock: Arc<Mutex<LockRecord>>,
}

fn text_field(response: &Response, name: &str) -> String {
    response.json()[name].as_str().unwrap_or_default().to_owned()
}

impl Workload {
    pub(super) fn new(scene: SharedClientState, agents: usize) -> Self {
        Workload { scene, agents, lock: Arc::default() }
    }

    pub(super) fn has_passed_the_lock_on(&self) -> bool {
        self.lock_record().acquisitions > 1
    }

    /// Creates the fixtures, and spawns the clients.
    pub(super) async fn start(self) -> Fixtures {
        let secret = json!({"BootstrapSecret": MANAGEMENT_TOKEN});
        while self.send(0, "PUT", "/v1/acl/bootstrap", &secret).await.is_none_or(|response| response.status >= 500) {
            self.scene.pause(100, 300).await;
        }
        for agent in 0..self.agents {
            self.send(agent, "PUT", "/v1/agent/token/agent", &json!({"Token": MANAGEMENT_TOKEN})).await;
        }
        self.put("/v1/catalog/register", json!({"Node": "outside", "Address": "192.0.2.1"})).await;
        self.put("/v1/kv/unchanged", json!(1)).await;
        let expiring_token = text_field(&self.put("/v1/acl/token", json!({"ExpirationTTL": "1h"})).await, "AccessorID");
        let renewed_session = self.create_session().await;
        let abandoned_session = self.create_session().await;
        for agent in 0..self.agents {
            tokio::spawn(self.clone().keep_renewing(agent, renewed_session.clone()));
        }
        for agent in [0, self.agents - 1] {
            tokio::spawn(self.clone().count_in_check(agent));
            tokio::spawn(self.clone().contend());
        }
        tokio::spawn(self.delete_tokens());
        Fixtures { renewed_session, abandoned_session, expiring_token }
    }

    pub(super) async fn block_on_unchanged_key(self, agent: usize) {
        let index = self.send(agent, "GET", "/v1/kv/unchanged", &Value::Null).await.and_then(|response| response.index);
        let path = format!("/v1/kv/unchanged?wait=10m&index={}", index.unwrap_or_default());
        let mut client = self.scene.client("watcher", agent).with_token(MANAGEMENT_TOKEN);
        request_with_timeout(&mut client, "GET", &path, "", LONG_TIMEOUT).await;
    }

    async fn keep_renewing(self, agent: usize, session: String) {
        loop {
            self.send(agent, "PUT", &format!("/v1/session/renew/{session}"), &Value::Null).await;
            self.scene.pause(4_000, 5_000).await;
        }
    }

    async fn count_in_check(self, agent: usize) {
        let mut client = self.scene.client("counter", agent).with_token(MANAGEMENT_TOKEN);
        let check = json!({"Name": COUNTER_CHECK, "TTL": "24h"}).to_string();
        request_with_timeout(&mut client, "PUT", "/v1/agent/check/register", check, LONG_TIMEOUT).await;
        let path = format!("/v1/agent/check/update/{COUNTER_CHECK}");
        for (count, status) in ["passing", "warning", "critical"].iter().cycle().enumerate() {
            let update = json!({"Status": status, "Output": count.to_string()}).to_string();
            request_with_timeout(&mut client, "PUT", &path, update, LONG_TIMEOUT).await;
            self.scene.pause(2_000, 3_000).await;
        }
    }

    /// Takes the lock again and again. Each time, it destroys its session or lets the session expire.
    async fn contend(self) {
        loop {
            let mut renewed = Instant::now();
            let session = self.create_session().await;
            let mut rounds_to_hold = 2;
            while rounds_to_hold > 0 {
                self.scene.pause(700, 1_700).await;
                let sent = Instant::now();
                let agent = self.scene.random_below(self.agents);
                match self
                    .send(agent, "PUT", &format!("/v1/session/renew/{session}"), &Value::Null)
                    .await
                    .map(|response| response.status)
                {
                    Some(200) => renewed = sent,
                    Some(404) => {
                        self.require(renewed.elapsed() >= SESSION_LIFETIME, "session: it ended soon after a renewal");
                        break;
                    }
                    _ => continue,
                }
                let attempt = self.send(agent, "PUT", &format!("/v1/kv/lock?acquire={session}"), &Value::Null).await;
                if attempt.is_some_and(|response| response.json() == true) {
                    self.record_holder(&session, renewed + SESSION_LIFETIME + LOCK_DELAY);
                    rounds_to_hold -= 1;
                }
            }
            if rounds_to_hold == 0 && self.scene.random_below(4) > 0 {
                self.record_holder(&session, Instant::now() + LOCK_DELAY);
                self.put(&format!("/v1/session/destroy/{session}"), Value::Null).await;
            }
        }
    }

    fn record_holder(&self, session: &str, safe_until: Instant) {
        let mut lock = self.lock_record();
        if lock.holder != session {
            self.require(
                lock.safe_until < Some(Instant::now()),
                "lock: it was granted while held, or during its delay",
            );
            lock.acquisitions += 1;
        }
        (lock.holder, lock.safe_until) = (session.to_owned(), Some(safe_until));
    }

    /// Deletes one token after another, and then tries it at every agent.
    async fn delete_tokens(self) {
        loop {
            let token = self.put("/v1/acl/token", json!({"Policies": [{"Name": "global-management"}]})).await;
            self.scene.pause(5_000, 7_000).await;
            let path = format!("/v1/acl/token/{}", text_field(&token, "AccessorID"));
            let deleted = self.send(self.scene.random_below(self.agents), "DELETE", &path, &Value::Null).await;
            for agent in (0..self.agents).filter(|_| deleted.as_ref().is_some_and(|response| response.status == 200)) {
                let (method, path) =
                    [("PUT", "/v1/kv/late"), ("GET", "/v1/kv/unchanged?consistent")][self.scene.random_below(2)];
                let this = self.clone();
                let mut client = self.scene.client("deleted", agent).with_token(&text_field(&token, "SecretID"));
                tokio::spawn(async move {
                    let response = request_with_timeout(&mut client, method, path, "", LONG_TIMEOUT).await;
                    this.require(
                        response.is_none_or(|response| response.status != 200),
                        &format!("token: {method} works after its deletion"),
                    );
                });
            }
        }
    }

    async fn create_session(&self) -> String {
        let session = json!({"Node": "outside", "Checks": [], "TTL": "10s", "LockDelay": "5s"});
        text_field(&self.put("/v1/session/create", session).await, "ID")
    }

    /// Repeats a write at random agents until it succeeds.
    async fn put(&self, path: &str, body: Value) -> Response {
        loop {
            match self.send(self.scene.random_below(self.agents), "PUT", path, &body).await {
                Some(response) if response.status == 200 => return response,
                _ => self.scene.pause(500, 1_000).await,
            }
        }
    }

    async fn send(&self, agent: usize, method: &str, path: &str, body: &Value) -> Option<Response> {
        let mut client = self.scene.client(&format!("at{agent}"), agent).with_token(MANAGEMENT_TOKEN);
        request_with_timeout(&mut client, method, path, body.to_string(), REQUEST_TIMEOUT).await
    }

    fn require(&self, holds: bool, violation: &str) {
        self.scene.record_violation(require(holds, || violation.to_owned()));
    }

    fn lock_record(&self) -> MutexGuard<'_, LockRecord> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
