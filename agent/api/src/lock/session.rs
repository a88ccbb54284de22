//! The session of a lock: its renewals, and the time for which they keep a successor away.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_runtime::silence::ordinary_pause;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::session::NewSession;
use crate::{Client, Error};

/// How often a session is renewed within its hold time.
const RENEWALS_PER_HOLD_TIME: u32 = 8;

/// Further renewals would only queue up on a slow link, and each holds one of the agent's connections.
const RENEWALS_IN_FLIGHT_MAX: usize = 2;

const RENEW_RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long the lock counts as held after a successful renewal was sent. It outlasts an election, and the three
/// round trips of a handover on a link that has become slow.
pub(super) const HOLD_TIME: Duration = Duration::from_secs(24);

/// If requests take this long, retransmissions or an election can outlast `HOLD_TIME`.
const SLOW_REQUEST_TIME: Duration = Duration::from_secs(1);

/// The hold time at the longest lock delay that servers apply, which is a minute.
pub(super) const HOLD_TIME_MAX: Duration = Duration::from_secs(54);

/// The time that a holder has to stop its work after the hold time.
pub(super) const STOP_TIME: Duration = Duration::from_secs(5);

/// A session expires after twice its TTL, which must be well after the hold time.
const TTL_MARGIN: Duration = Duration::from_secs(3);

/// Extends the session's lock delay, to allow for clocks that run at different rates.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// A session whose lock delay covers a hold time.
pub(super) struct LockSession {
    client: Client,
    pub id: String,
    /// How long the lock counts as held after a successful renewal was sent.
    pub hold_time: Duration,
    /// How long the servers took to create the session.
    pub creation_time: Duration,
    /// When the request that created the session was sent.
    opened: Instant,
    /// When the last successful renewal was sent, in milliseconds after `opened`.
    renewed_ms: AtomicU64,
    /// How long the last successful renewal took.
    renewal_time: watch::Sender<Duration>,
}

impl LockSession {
    /// Creates a session with the name and the behavior of `settings`.
    pub async fn create(client: &Client, settings: &NewSession, hold_time: Duration) -> Result<LockSession, Error> {
        let settings = NewSession {
            ttl: Some(hold_time / 2 + TTL_MARGIN),
            lock_delay: Some(hold_time + STOP_TIME + CLOCK_MARGIN),
            ..settings.clone()
        };
        let opened = Instant::now();
        let id = client.sessions().create(&settings).await?;
        Ok(LockSession::new(client.clone(), id, hold_time, opened))
    }

    /// A session that was requested at `opened`, and has just been confirmed.
    pub fn new(client: Client, id: String, hold_time: Duration, opened: Instant) -> LockSession {
        LockSession {
            client,
            id,
            hold_time,
            creation_time: opened.elapsed(),
            opened,
            renewed_ms: AtomicU64::new(0),
            renewal_time: watch::Sender::default(),
        }
    }

    /// When a lock of this session stops counting as held, unless a renewal succeeds.
    pub fn held_until(&self) -> Instant {
        self.opened + Duration::from_millis(self.renewed_ms.load(Ordering::Acquire)) + self.hold_time
    }

    /// Whether the hold time is enough for a link on which requests take `request_time`.
    pub fn suits(&self, request_time: Duration) -> bool {
        hold_time_for(request_time) <= self.hold_time
    }

    /// Returns when a later renewal has been too slow for the hold time.
    pub async fn next_slow_renewal(&self) {
        let mut times = self.renewal_time.subscribe();
        while times.changed().await.is_ok() && self.suits(*times.borrow()) {}
    }

    /// Renews the session until the servers report that it has ended.
    pub async fn keep_alive(&self) {
        // A renewal starts on time even if the previous one is still under way, so that one late response costs nothing.
        // The first one is due at once: the agent opens a connection for it, which a link that slows down would delay.
        let mut running = FuturesUnordered::new();
        let mut due = Instant::now();
        loop {
            tokio::select! {
                biased;
                Some(exists) = running.next() => match exists {
                    Some(true) => {}
                    Some(false) => return,
                    None => due = due.min(Instant::now() + RENEW_RETRY_DELAY),
                },
                () = sleep_until(due) => {
                    if running.len() < RENEWALS_IN_FLIGHT_MAX {
                        running.push(self.try_renew());
                    }
                    due = Instant::now() + self.hold_time / RENEWALS_PER_HOLD_TIME;
                }
            }
        }
    }

    /// Repeats a renewal until the servers respond. Returns whether the session exists.
    pub async fn renew(&self) -> bool {
        loop {
            match self.try_renew().await {
                Some(exists) => return exists,
                None => sleep(RENEW_RETRY_DELAY).await,
            }
        }
    }

    /// Ends the session.
    pub async fn destroy(&self) -> Result<(), Error> {
        self.client.sessions().destroy(&self.id).await
    }

    /// Sends one renewal. Returns whether the session exists, or `None` if the request has failed.
    async fn try_renew(&self) -> Option<bool> {
        let sent = Instant::now();
        let session = timeout(self.hold_time, self.client.sessions().renew(&self.id)).await.ok()?.ok()?;
        if session.is_some() {
            let sent_ms = u64::try_from((sent - self.opened).as_millis()).unwrap_or(u64::MAX);
            self.renewed_ms.fetch_max(sent_ms, Ordering::AcqRel);
            self.renewal_time.send_replace(sent.elapsed());
        }
        Some(session.is_some())
    }
}

/// The hold time for a link on which requests take `request_time`.
pub(super) fn hold_time_for(request_time: Duration) -> Duration {
    let slack = if request_time >= SLOW_REQUEST_TIME { ordinary_pause(request_time) } else { Duration::ZERO };
    Duration::from_secs((HOLD_TIME + slack).min(HOLD_TIME_MAX).as_secs())
}
