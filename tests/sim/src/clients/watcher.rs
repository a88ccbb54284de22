//! Blocking queries: one writer, and the watchers that wait for its changes.

use std::time::Duration;

use tokio::time::Instant;

use super::SharedClientState;
use crate::invariants::query_wakeup::BlockingQuery;

/// The target of a watcher's queries.
#[derive(Clone, Copy, Debug)]
pub struct WatchTarget {
    /// The name under which the invariant checker records this target's changes.
    pub name: &'static str,
    /// The query.
    pub query: &'static str,
    /// Additional query parameters, each prefixed with `&`.
    pub parameters: &'static str,
}

/// One key, changed by [`change_watched_key`].
pub const KEY_TARGET: WatchTarget = WatchTarget { name: "key", query: "/v1/kv/watch/key", parameters: "" };
/// The target for watching all keys under a prefix. [`change_watched_key`] changes one of these keys.
pub const PREFIX_TARGET: WatchTarget = WatchTarget { name: "key", query: "/v1/kv/watch/", parameters: "&recurse" };
/// The target for watching the service `web`, which [`super::catalog::run`] keeps changing.
pub const SERVICE_TARGET: WatchTarget =
    WatchTarget { name: "service", query: "/v1/health/service/web", parameters: "" };
/// Watch targets that no client changes. They reveal blocking queries that wake up for no reason.
pub const UNCHANGING_TARGETS: [WatchTarget; 3] = [
    WatchTarget { name: "quiet key", query: "/v1/kv/quiet/key", parameters: "" },
    WatchTarget { name: "absent key", query: "/v1/kv/quiet/absent", parameters: "" },
    WatchTarget { name: "quiet service", query: "/v1/health/service/quiet", parameters: "" },
];

/// Changes the watched key at random intervals.
pub async fn change_watched_key(scene: SharedClientState) {
    let mut client = scene.client("changer");
    let mut number = 0;
    while Instant::now() < scene.writes_end {
        number += 1;
        let sent_at = Instant::now();
        if scene.write(&mut client, "/v1/kv/watch/key", &number.to_string()).await.is_some() {
            scene.oracle.checkers().wake.record_change("key", sent_at, Instant::now());
        }
        scene.pause(50, 2_500).await;
    }
}

/// Repeats blocking queries on `subject`. `quiet` means that the subject never changes.
pub async fn watch(scene: SharedClientState, number: u64, subject: WatchTarget, quiet: bool) {
    let mut client = scene.client(&format!("watch{number}"));
    let mut known: Option<(u64, Instant)> = None;
    while Instant::now() < scene.ends {
        let wait = Duration::from_millis(1_000 + scene.random.below(7_000));
        let wait = wait.min(scene.ends.saturating_duration_since(Instant::now()) + Duration::from_millis(1));
        let blocking = match known {
            Some((index, _)) => format!("?index={index}&wait={}ms{}", wait.as_millis(), subject.parameters),
            None => format!("?wait=1s{}", subject.parameters),
        };
        let sent_at = Instant::now();
        let response = scene.read(&mut client, subject.query, &blocking).await;
        let now = Instant::now();
        match response {
            Ok(response) if matches!(response.status, 200 | 404) => {
                if let Some((_, known_at)) = known {
                    let wait = Duration::from_millis(u64::try_from(wait.as_millis()).expect("seconds"));
                    check_wakeup(&scene, &BlockingQuery { subject: subject.name, known_at, sent_at, wait }, now, quiet);
                }
                known = response.index.map(|index| (index, now));
            }
            // Retry with the same index. That index remains valid, so the retry returns any missed changes immediately.
            Ok(_) | Err(_) => scene.pause(20, 200).await,
        }
    }
}

fn check_wakeup(scene: &SharedClientState, query: &BlockingQuery<'_>, now: Instant, quiet: bool) {
    let checks = scene.oracle.checkers();
    let verdict = if quiet {
        checks.wake.check_no_spurious_wakeup(query, now)
    } else {
        checks.wake.check_timely_wakeup(query, now)
    };
    drop(checks);
    scene.oracle.record_violation(verdict);
}

/// Starts blocking queries and disconnects while the queries are pending.
pub async fn abandon_blocking_queries(scene: SharedClientState) {
    while Instant::now() < scene.ends {
        let mut client = scene.client("leaver");
        let patience = Duration::from_millis(scene.random.below(1_500));
        // The result is irrelevant: the client and its connection are dropped either way.
        let _ = tokio::time::timeout(patience, client.request("GET", "/v1/kv/watch/?recurse&index=99999999", "")).await;
        scene.pause(10, 500).await;
    }
}
