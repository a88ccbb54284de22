//! Clients that compete for one lock, hold it for a while, and sometimes die holding it.

use tokio::time::Instant;

use super::SharedClientState;
use super::session::{TTL, create, renew_session};
use crate::client::Client;
use crate::invariants::ttl::TrackedSession;

/// The key of the contended lock.
const LOCK_KEY: &str = "lock/one";

/// Competes for the lock until the run ends.
pub async fn run(scene: SharedClientState, number: u64) {
    let mut client = scene.client(&format!("lock{number}"));
    while Instant::now() < scene.ends {
        if let Some(mut left) = create(&scene, &mut client).await {
            contend_for_lock(&scene, &mut client, &mut left).await;
        }
        scene.pause(50, 500).await;
    }
}

/// Makes up to 10 attempts to acquire the lock with one session, then destroys the session.
async fn contend_for_lock(scene: &SharedClientState, client: &mut Client, left: &mut TrackedSession) {
    for _ in 0..10 {
        if Instant::now() > scene.ends {
            return;
        }
        let sent_at = Instant::now();
        let acquire = format!("/v1/kv/{LOCK_KEY}?acquire={}", left.session);
        match scene.write(client, &acquire, &left.session).await.as_deref().map(str::trim) {
            Some("true") => {
                let alive_until = left.renewal_sent_at + TTL;
                let verdict = scene.oracle.checkers().lock.record_acquired(
                    LOCK_KEY,
                    &left.session,
                    sent_at,
                    Instant::now(),
                    alive_until,
                );
                scene.oracle.record_violation(verdict);
                if !hold_lock(scene, client, left).await {
                    return;
                }
            }
            Some(_) => renew_session_and_record_expiry(scene, client, left).await,
            // The request failed, its outcome is unknown, or the session is gone. The client must not assume that it
            // holds the lock.
            None => break,
        }
        scene.pause(100, 800).await;
    }
    destroy_session(scene, client, left).await;
}

/// Holds the lock for a while. Returns whether the session is still usable.
async fn hold_lock(scene: &SharedClientState, client: &mut Client, left: &mut TrackedSession) -> bool {
    for _ in 0..scene.random.below(4) {
        scene.pause(100, 2_000).await;
        renew_session_and_record_expiry(scene, client, left).await;
    }
    match scene.random.below(4) {
        // Simulate a client crash: the lock stays held until the session expires.
        0 => false,
        1 => {
            destroy_session(scene, client, left).await;
            false
        }
        _ => {
            scene.oracle.checkers().lock.record_release_started(&left.session);
            let release = format!("/v1/kv/{LOCK_KEY}?release={}", left.session);
            scene.write(client, &release, "").await.is_some()
        }
    }
}

async fn renew_session_and_record_expiry(scene: &SharedClientState, client: &mut Client, left: &mut TrackedSession) {
    if renew_session(scene, client, left).await {
        scene.oracle.checkers().lock.record_renewal(&left.session, left.renewal_sent_at + TTL);
    }
}

async fn destroy_session(scene: &SharedClientState, client: &mut Client, left: &TrackedSession) {
    scene.oracle.checkers().lock.record_release_started(&left.session);
    // If the request fails, the session expires on its own.
    let _ = scene.write(client, &format!("/v1/session/destroy/{}", left.session), "").await;
}
