//! Abandoned sessions: they must live for their TTL, then expire and release their locks.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::SharedClientState;
use crate::client::Client;
use crate::invariants::ttl::TrackedSession;

/// The shortest TTL Consul allows.
pub const TTL: Duration = Duration::from_secs(10);

/// Creates a session, acquires a key, renews a few times, then watches the session expire.
pub async fn run(scene: SharedClientState, number: u64) {
    let mut client = scene.client(&format!("session{number}"));
    let key = format!("session/{number}");
    while Instant::now() < scene.writes_end {
        let Some(mut left) = create(&scene, &mut client).await else {
            scene.pause(50, 500).await;
            continue;
        };
        let acquire = format!("/v1/kv/{key}?acquire={}", left.session);
        let held = scene.write(&mut client, &acquire, "held").await.is_some_and(|answer| answer.trim() == "true");
        for _ in 0..scene.random.below(3) {
            scene.pause(100, 3_000).await;
            renew_session(&scene, &mut client, &mut left).await;
        }
        wait_for_expiry(&scene, &mut client, &left, held.then_some(key.as_str())).await;
    }
}

/// Creates a session. Returns `None` unless the creation is acknowledged.
pub(super) async fn create(scene: &SharedClientState, client: &mut Client) -> Option<TrackedSession> {
    let renewal_sent_at = Instant::now();
    let body = json!({ "TTL": "10s", "LockDelay": "1s" }).to_string();
    let answer = scene.write(client, "/v1/session/create", &body).await?;
    let answer: serde_json::Value = serde_json::from_str(&answer).ok()?;
    Some(TrackedSession {
        session: answer["ID"].as_str()?.to_owned(),
        ttl: TTL,
        renewal_sent_at,
        renewal_ended_at: Instant::now(),
    })
}

/// Renews the session. Returns whether the renewal was acknowledged; an unacknowledged renewal may still have applied.
pub(super) async fn renew_session(scene: &SharedClientState, client: &mut Client, left: &mut TrackedSession) -> bool {
    let sent_at = Instant::now();
    let renewed = scene.write(client, &format!("/v1/session/renew/{}", left.session), "").await.is_some();
    if renewed {
        left.renewal_sent_at = sent_at;
    }
    left.renewal_ended_at = Instant::now();
    renewed
}

async fn wait_for_expiry(scene: &SharedClientState, client: &mut Client, left: &TrackedSession, key: Option<&str>) {
    while Instant::now() < scene.ends {
        let sent_at = Instant::now();
        let info = client.request("GET", &format!("/v1/session/info/{}", left.session), "").await;
        let Some(info) = info.ok().filter(|info| info.status == 200) else {
            scene.pause(100, 500).await;
            continue;
        };
        let exists = info.json().as_array().is_some_and(|found| !found.is_empty());
        check_ttl(scene, left, sent_at, exists);
        if !exists {
            return check_lock_released(scene, client, left, key).await;
        }
        scene.pause(500, 1_500).await;
    }
}

fn check_ttl(scene: &SharedClientState, left: &TrackedSession, sent_at: Instant, exists: bool) {
    let checks = scene.oracle.checkers();
    let verdict = checks.ttl.check_lookup(left, checks.booted, sent_at, Instant::now(), exists);
    drop(checks);
    scene.oracle.record_violation(verdict);
}

async fn check_lock_released(scene: &SharedClientState, client: &mut Client, left: &TrackedSession, key: Option<&str>) {
    let Some(key) = key else { return };
    let Ok(response) = client.request("GET", &format!("/v1/kv/{key}"), "").await else { return };
    if response.json()[0]["Session"] == *left.session {
        scene.oracle.record_violation(Err(format!("ttl: session {} has ended and still holds {key}", left.session)));
    }
}
