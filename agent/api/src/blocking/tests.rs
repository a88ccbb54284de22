//! Blocking queries against a scripted agent, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{Call, Client, RawResponse, Request, Transport};

/// A fake agent that responds immediately with the next index in its list, or fails if that entry is `None`. The
/// response body echoes the request's path and query. Each response reports that the last contact with the leader was 5
/// s ago.
struct ScriptedAgent(Vec<Option<u64>>, AtomicUsize);

impl Transport for ScriptedAgent {
    fn send(&self, call: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
        Box::pin(async move {
            let index = self.0[self.1.fetch_add(1, Ordering::Relaxed)].ok_or(Error::Connect("refused".to_owned()))?;
            let mut raw =
                RawResponse { status: 200, body: format!("{:?}", call.target()).into(), ..RawResponse::default() };
            raw.headers.insert("x-consul-index", index.into());
            raw.headers.insert("x-consul-lastcontact", 5000.into());
            Ok(raw)
        })
    }
}

fn scripted_request(indexes: impl IntoIterator<Item = Option<u64>>) -> Request<String> {
    Client::new(ScriptedAgent(indexes.into_iter().collect(), AtomicUsize::new(0))).json(Call::get("/"))
}

/// Waits for the next result. Returns the elapsed milliseconds, and the request target or the error.
async fn timed_next_result(query: &mut BlockingQuery<String>) -> String {
    let started = Instant::now();
    let outcome = query.next().await.map_or_else(String::from, |response| response.value);
    format!("{} {outcome}", started.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn a_watch_continues_from_the_returned_index_even_if_the_index_decreased() {
    let mut query = scripted_request([9, 3, 4].map(Some)).watch();
    for expected in ["0 /", "0 /?index=9&wait=300000ms", "0 /?index=3&wait=300000ms"] {
        assert_eq!(timed_next_result(&mut query).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_polls_slowly_if_the_agent_does_not_block() {
    let mut query = scripted_request([0, 0, 7, 7, 7, 8].map(Some)).watch().wait(Duration::ZERO);
    for expected in ["0 /", "10000 /", "10000 /", "2000 /?index=7&wait=300000ms"] {
        assert_eq!(timed_next_result(&mut query).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_backs_off_and_resets_its_index_after_an_error() {
    let mut query = scripted_request([Some(5)].into_iter().chain([None; 9]).chain([Some(5), None, Some(5)])).watch();
    assert_eq!(timed_next_result(&mut query).await, "0 /");
    for delay in [0, 250, 500, 1000, 2000, 4000, 8000, 16_000, 30_000] {
        assert_eq!(timed_next_result(&mut query).await, format!("{delay} refused"));
    }
    assert!(tokio::time::timeout(Duration::from_secs(10), query.next()).await.is_err());
    assert_eq!(timed_next_result(&mut query).await, "20000 /", "cancellation neither skips nor restarts the backoff");
    assert_eq!(timed_next_result(&mut query).await, "0 refused");
    assert_eq!(timed_next_result(&mut query).await, "250 /");
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_rate_limited_after_a_burst_of_changes() {
    let mut query = scripted_request((1..=151).map(Some)).watch();
    let started = Instant::now();
    for (requests, seconds) in [(51, 0), (100, 2)] {
        for _ in 0..requests {
            query.next().await.unwrap();
        }
        assert_eq!(started.elapsed(), Duration::from_secs(seconds));
    }
}

#[tokio::test]
async fn a_request_is_resent_to_the_leader_if_the_response_is_too_stale() {
    for (limit, target) in [(5, "/?stale="), (4, "/"), (0, "/")] {
        assert_eq!(scripted_request([Some(1); 2]).max_stale(Duration::from_secs(limit)).await.unwrap(), target);
    }
}
