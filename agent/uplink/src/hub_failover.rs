//! Detects a dead hub server sooner than QUIC's idle timer does.
//!
//! QUIC restarts that timer when a packet arrives, and again when the next packet is sent. After a server dies, the
//! site's next keepalive therefore restarts the timer, and the whole idle timeout still has to pass.

use std::pin::Pin;
use std::time::Duration;

use agent_runtime::silence;
use agent_wan_rules::failover::{Action, Failover};
use tokio::time::{sleep, timeout};

use crate::Uplink;
use crate::connection::SILENCE_CLOSE_REASON;

/// The close reason of a connection that was opened only to test the path, and so has had no handshake of its own.
pub const UPLINK_TEST_CLOSE_REASON: &str = "the site only tested its uplink";

/// How long a keepalive may stay unanswered. QUIC retransmits the keepalive several times during this period.
const KEEPALIVE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Uplink {
    /// Waits until the site must switch to another hub server, then closes this connection and returns the new one.
    ///
    /// Whenever a keepalive goes unanswered, this method calls `search`, passing the number of searches so far.
    /// `search` connects to another server and authenticates it, but does not start using the connection. It returns
    /// `None` if it fails. [`Failover`] decides whether and when to switch.
    ///
    /// `keep_alive` is the keepalive interval that was requested when dialing.
    pub async fn fail_over_when_silent<T, F>(&self, keep_alive: Duration, search: impl Fn(usize) -> F) -> (Uplink, T)
    where
        F: Future<Output = Option<(Uplink, T)>>,
    {
        let mut failover = Failover::new(self.effective_keep_alive_interval(keep_alive));
        let mut received = self.traffic_counters().bytes_received;
        let mut searching: Option<Pin<Box<F>>> = None;
        let mut found: Option<(Uplink, T)> = None;
        loop {
            let delay = failover.time_until_next_check(self.shared.connection.rtt());
            let finished = match &mut searching {
                Some(dialing) => timeout(delay, dialing).await.ok(),
                None => {
                    sleep(delay).await;
                    None
                }
            };
            if let Some(result) = finished {
                failover.record_dial_result(result.is_some());
                (searching, found) = (None, result);
            }
            let before = std::mem::replace(&mut received, self.traffic_counters().bytes_received);
            match failover.next_action(received != before) {
                Action::Stay => {
                    searching = None;
                    if let Some((unused, _)) = found.take() {
                        unused.close(UPLINK_TEST_CLOSE_REASON);
                    }
                }
                Action::Wait => {}
                Action::SendKeepAlive => self.send_keep_alive(),
                Action::DialOtherServer(number) => searching = Some(Box::pin(search(number))),
                Action::Move => {
                    if let Some(replacement) = found.take() {
                        self.close(SILENCE_CLOSE_REASON);
                        return replacement;
                    }
                }
            }
        }
    }

    /// Closes the connection once a keepalive goes unanswered, and returns the close reason. `keep_alive` is the
    /// interval that the connection was dialed with.
    pub async fn close_when_silent(&self, keep_alive: Duration) -> String {
        let interval = self.effective_keep_alive_interval(keep_alive);
        let mut received = self.traffic_counters().bytes_received;
        let mut silence = Duration::ZERO;
        while silence < interval + KEEPALIVE_RESPONSE_TIMEOUT.max(silence::ordinary_pause(self.rtt())) {
            sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut received, self.traffic_counters().bytes_received);
            silence = if received == before { silence + CHECK_INTERVAL } else { Duration::ZERO };
        }
        self.close(SILENCE_CLOSE_REASON);
        self.closed().await
    }
}
