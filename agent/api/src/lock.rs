//! Distributed locks and semaphores, in the key layout that Consul's clients use.
//!
//! A lock is one key, held by a session. A semaphore consists of one key per contender and one shared key. The shared
//! key lists the holders as JSON and is updated by check-and-set. This module never modifies a key that is used for
//! another purpose.
//!
//! A session can end at any time, for example because gossip reports its node as failed. What keeps a successor away is
//! the lock delay, which starts no earlier than the last successful renewal. A holder therefore gives up when its
//! renewals have failed for most of that delay. A contender whose requests are slow asks for a longer delay.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use agent_runtime::silence::ordinary_pause;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::kv::{Condition, KvEntry};
use crate::session::{Behavior, NewSession};
use crate::{Client, Error, Request};

/// The KV flags that mark the key of a lock.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// The KV flags that mark the keys of a semaphore.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// The wait time of blocking queries.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(15);

/// The retry delay when a lock is free but cannot be acquired, for example during a lock delay.
const ACQUIRE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the session is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// The part of the hold time that must be left when the holder starts its work.
const RENEW_RESERVE: Duration = Duration::from_secs(6);

/// Enough to start a renewal on time throughout `HOLD_TIME`.
const RENEWALS_IN_FLIGHT_MAX: usize = 7;

const RENEW_RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long the lock counts as held after a successful renewal was sent. It outlasts an election.
const HOLD_TIME: Duration = Duration::from_secs(14);

/// If writes take this long, retransmissions or an election can outlast `HOLD_TIME`.
const SLOW_WRITE_TIME: Duration = Duration::from_secs(1);

/// The hold time at the longest lock delay that servers apply, which is a minute.
const HOLD_TIME_MAX: Duration = Duration::from_secs(54);

/// The time that a holder has to stop its work after that.
const STOP_TIME: Duration = Duration::from_secs(5);

/// Extends the session's TTL and lock delay, to allow for clocks that run at different rates.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// Why a lock operation failed. Messages match those of Consul's Go client.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The session could not be created.
    #[error("failed to create session: {0}")]
    Session(Error),
    /// A request failed, other than the request that creates the session.
    #[error(transparent)]
    Request(#[from] Error),
    /// The key exists, but is used for another purpose. The field names the expected use: `lock` or `semaphore`.
    #[error("Existing key does not match {0} use")]
    KeyConflict(&'static str),
    /// The semaphore exists with another limit.
    #[error("semaphore limit conflict (lock: {stored}, local: {requested})")]
    LimitConflict {
        /// The limit that is stored in the semaphore's shared key.
        stored: usize,
        /// The limit that this contender requested.
        requested: usize,
    },
    /// The semaphore's key has an invalid value.
    #[error("lock decoding failed: {0}")]
    Decode(#[from] serde_json::Error),
}

/// The value of a semaphore's key.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SemaphoreHolders {
    limit: usize,
    holders: BTreeMap<String, bool>,
}

impl SemaphoreHolders {
    /// The holders whose sessions have ended.
    fn without_session(&self, keys: &[KvEntry]) -> Vec<String> {
        self.holders
            .keys()
            .filter(|session| keys.iter().all(|entry| entry.session.as_ref() != Some(session)))
            .cloned()
            .collect()
    }
}

/// The outcome of one attempt to acquire the lock.
enum AcquireOutcome {
    Acquired,
    /// The lock is taken. Another attempt can succeed only after the lock's keys change.
    Contended,
    /// The lock was free, but the attempt to acquire it failed, for example because of a lock delay. A lock delay ends
    /// without any key changing, so the caller should retry after a pause instead of waiting for a change.
    Delayed,
}

/// A contender for a lock or semaphore. Poll [`Lock::keep_alive`] while acquiring and holding the lock.
///
/// When that method or [`Lock::lost`] returns, stop the protected work within [`Lock::time_to_stop`].
pub struct Lock {
    client: Client,
    prefix: String,
    limit: usize,
    session: String,
    /// How long the lock counts as held after a successful renewal was sent.
    hold_time: Duration,
    /// When the request that created the session was sent.
    opened: Instant,
    /// When the last successful renewal was sent, in milliseconds after `opened`.
    renewed_ms: AtomicU64,
    is_held: AtomicBool,
}

impl Lock {
    /// Creates a session called `name` for a lock, or for a semaphore if `limit` is above 1.
    ///
    /// # Errors
    /// Returns [`LockError::Session`] if the session cannot be created.
    pub async fn open(client: &Client, prefix: &str, limit: usize, name: &str) -> Result<Lock, LockError> {
        let mut lock = Lock::without_session(client.clone(), prefix, limit);
        lock.create_session(name).await?;
        let first_write = lock.opened.elapsed();
        if first_write >= SLOW_WRITE_TIME {
            // A session's times cannot change, so replace it. That also shows whether only one write was slow.
            let started = Instant::now();
            lock.client.sessions().destroy(&lock.session).await.map_err(LockError::Session)?;
            lock.hold_time = hold_time_for(first_write.min(started.elapsed()));
            lock.create_session(name).await?;
        }
        Ok(lock)
    }

    fn without_session(client: Client, prefix: &str, limit: usize) -> Lock {
        Lock {
            client,
            prefix: prefix.trim_end_matches('/').to_owned(),
            limit,
            session: String::new(),
            hold_time: HOLD_TIME,
            opened: Instant::now(),
            renewed_ms: AtomicU64::new(0),
            is_held: AtomicBool::new(false),
        }
    }

    async fn create_session(&mut self, name: &str) -> Result<(), LockError> {
        // Each contender for a semaphore creates its own key, which must be deleted when the session ends.
        let behavior = if self.limit > 1 { Behavior::Delete } else { Behavior::Release };
        let session = NewSession {
            name: name.to_owned(),
            ttl: Some(self.hold_time + CLOCK_MARGIN),
            lock_delay: Some(self.hold_time + STOP_TIME + CLOCK_MARGIN),
            behavior,
            ..NewSession::default()
        };
        self.opened = Instant::now();
        self.session = self.client.sessions().create(&session).await.map_err(LockError::Session)?;
        Ok(())
    }

    /// The key that records the holders.
    pub fn key(&self) -> String {
        format!("{}/.lock", self.prefix)
    }

    /// Renews the session for as long as the future is polled. Returns when the servers report that the session has
    /// ended, or when the lock is held and no renewal has succeeded for 14 seconds. That time is up to 54 seconds if
    /// writes were slow when the session was created.
    pub async fn keep_alive(&self) {
        // A renewal starts on time even if the previous one is still under way, so that one late response costs nothing.
        // The first one is due at once: the agent opens a connection for it, which a link that slows down would delay.
        let renewals = async {
            let (mut running, mut due) = (FuturesUnordered::new(), Instant::now());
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
                        due = Instant::now() + RENEW_INTERVAL;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = self.wait_until_hold_time_ends() => {}
            () = renewals => {}
        }
    }

    /// How long the protected work may still run after the lock is lost: 5 seconds, or less if this process was paused.
    pub fn time_to_stop(&self) -> Duration {
        (self.hold_time + STOP_TIME).saturating_sub(self.renewed_at().elapsed()).min(STOP_TIME)
    }

    fn renewed_at(&self) -> Instant {
        self.opened + Duration::from_millis(self.renewed_ms.load(Ordering::Acquire))
    }

    /// Repeats a renewal until the servers respond. Returns whether the session exists.
    async fn renew(&self) -> bool {
        loop {
            match self.try_renew().await {
                Some(exists) => return exists,
                None => sleep(RENEW_RETRY_DELAY).await,
            }
        }
    }

    /// Sends one renewal. Returns whether the session exists, or `None` if the request has failed.
    async fn try_renew(&self) -> Option<bool> {
        let sent_ms = u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX);
        let session = timeout(self.hold_time, self.client.sessions().renew(&self.session)).await.ok()?.ok()?;
        if session.is_some() {
            self.renewed_ms.fetch_max(sent_ms, Ordering::AcqRel);
        }
        Some(session.is_some())
    }

    async fn wait_until_hold_time_ends(&self) {
        loop {
            match (self.is_held.load(Ordering::Acquire), self.hold_time.saturating_sub(self.renewed_at().elapsed())) {
                (true, Duration::ZERO) => return,
                (true, left) => sleep(left).await,
                (false, _) => sleep(RENEW_INTERVAL).await,
            }
        }
    }

    /// Starts holding the lock. The reply that granted it may be old, so this needs a recent renewal.
    async fn start_holding(&self) -> Result<(), LockError> {
        while self.renewed_at().elapsed() > self.hold_time - RENEW_RESERVE {
            if !self.renew().await {
                return Err(Error::Transport("the lock's session expired or was destroyed".to_owned()).into());
            }
        }
        self.is_held.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until the lock is acquired. Once it is waiting, it outlasts an outage of the agent or the servers, unless its
    /// session ends.
    ///
    /// # Errors
    /// A request failed, or the existing key has another use, a different semaphore limit or an invalid value.
    pub async fn acquire(&self) -> Result<(), LockError> {
        if self.limit > 1 {
            self.kv_put_request(&self.contender_key(), Vec::new(), Condition::Acquire(&self.session)).await?;
        }
        let mut query = self.list_entries_request().watch().wait(BLOCKING_QUERY_WAIT).backoff(|_| ACQUIRE_RETRY_DELAY);
        let mut is_waiting = false;
        loop {
            let attempt = match query.next_response().await {
                Ok(keys) if self.limit == 1 => self.try_lock(&keys.value).await,
                Ok(keys) => self.try_acquire_semaphore(&keys.value).await,
                Err(error) => Err(error.into()),
            };
            match attempt {
                Ok(AcquireOutcome::Acquired) => return self.start_holding().await,
                Ok(AcquireOutcome::Contended) => {}
                Ok(AcquireOutcome::Delayed) => query.retry(),
                Err(LockError::Request(error)) if is_waiting && is_outage(&error) && self.renew().await => {
                    query.retry()
                }
                Err(error) => return Err(error),
            }
            is_waiting = true;
        }
    }

    /// Returns when the lock is lost. Tolerates `retries` consecutive failed queries, one second apart.
    /// Also returns when renewals have failed for as long as [`Lock::keep_alive`] allows, whatever `retries` is.
    pub async fn lost(&self, retries: u32) {
        tokio::select! {
            biased;
            () = self.wait_until_hold_time_ends() => {}
            () = self.watch_holder(retries) => {}
        }
    }

    async fn watch_holder(&self, retries: u32) {
        let mut query =
            self.list_entries_request().watch().wait(BLOCKING_QUERY_WAIT).backoff(|_| Duration::from_secs(1));
        while query.failures() <= retries {
            if query.next_response().await.is_ok_and(|keys| !self.is_held_by_this_session(&keys.value)) {
                return;
            }
        }
    }

    /// Gives up acquiring the lock and ends the session. Also releases the lock, in case it has just been acquired.
    ///
    /// # Errors
    /// A request failed. The session then expires by its TTL.
    pub async fn abandon(&self) -> Result<(), LockError> {
        match self.release().await {
            // A key with another use or an invalid value cannot have been acquired.
            Err(LockError::KeyConflict(_) | LockError::Decode(_)) => Ok(()),
            released => released,
        }
    }

    /// Releases the lock and ends the session.
    ///
    /// # Errors
    /// A request failed, or the key is being used for another purpose. After a failed request, the lock is freed when
    /// the session expires.
    pub async fn release(&self) -> Result<(), LockError> {
        let released = if self.limit == 1 { self.release_lock().await } else { self.leave_semaphore().await };
        released.and(self.end_session().await)
    }

    /// Deletes the lock's key if the lock has no holder. Returns whether the key is gone.
    ///
    /// # Errors
    /// A request failed, or the key is being used for another purpose.
    pub async fn clean_up(&self) -> Result<bool, LockError> {
        let keys = self.list_entries_request().await?;
        let Some(entry) = self.find_lock_entry(&keys)? else { return Ok(true) };
        let is_in_use = match self.limit {
            1 => entry.session.is_some(),
            _ => !self.decode_semaphore_holders(&keys)?.holders.is_empty(),
        };
        Ok(!is_in_use && self.client.kv().delete_cas(&entry.key, entry.modify_index).await?)
    }

    /// Releases the lock's key. Has no effect unless this session holds the lock.
    async fn release_lock(&self) -> Result<(), LockError> {
        self.kv_put_request(&self.key(), Vec::new(), Condition::Release(&self.session)).await?;
        Ok(())
    }

    async fn end_session(&self) -> Result<(), LockError> {
        Ok(self.client.sessions().destroy(&self.session).await?)
    }

    async fn try_lock(&self, keys: &[KvEntry]) -> Result<AcquireOutcome, LockError> {
        if let Some(holder) = self.find_lock_entry(keys)?.and_then(|entry| entry.session.as_ref()) {
            return Ok(if *holder == self.session { AcquireOutcome::Acquired } else { AcquireOutcome::Contended });
        }
        let is_acquired = self.kv_put_request(&self.key(), Vec::new(), Condition::Acquire(&self.session)).await?;
        Ok(if is_acquired { AcquireOutcome::Acquired } else { AcquireOutcome::Delayed })
    }

    async fn try_acquire_semaphore(&self, keys: &[KvEntry]) -> Result<AcquireOutcome, LockError> {
        let mut holders = self.decode_semaphore_holders(keys)?;
        if holders.limit != 0 && holders.limit != self.limit {
            return Err(LockError::LimitConflict { stored: holders.limit, requested: self.limit });
        }
        // An earlier attempt may have succeeded without a response.
        if self.is_held_by_this_session(keys) {
            return Ok(AcquireOutcome::Acquired);
        }
        let mut is_delayed = false;
        for session in holders.without_session(keys) {
            if self.has_lock_delay_ended(&session).await? {
                holders.holders.remove(&session);
            } else {
                is_delayed = true;
            }
        }
        if holders.holders.len() >= self.limit {
            return Ok(if is_delayed { AcquireOutcome::Delayed } else { AcquireOutcome::Contended });
        }
        holders.limit = self.limit;
        holders.holders.insert(self.session.clone(), true);
        Ok(if self.write_semaphore_holders(keys, &holders).await? {
            AcquireOutcome::Acquired
        } else {
            AcquireOutcome::Contended
        })
    }

    async fn leave_semaphore(&self) -> Result<(), LockError> {
        loop {
            let keys = self.list_entries_request().await?;
            let mut holders = self.decode_semaphore_holders(&keys)?;
            if holders.holders.remove(&self.session).is_none() || self.write_semaphore_holders(&keys, &holders).await? {
                break;
            }
        }
        self.client.kv().delete(&self.contender_key()).await?;
        Ok(())
    }

    async fn write_semaphore_holders(&self, keys: &[KvEntry], holders: &SemaphoreHolders) -> Result<bool, LockError> {
        let index = find_entry(keys, &self.key()).map_or(0, |entry| entry.modify_index);
        Ok(self.kv_put_request(&self.key(), serde_json::to_vec(holders)?, Condition::Cas(index)).await?)
    }

    fn is_held_by_this_session(&self, keys: &[KvEntry]) -> bool {
        if self.limit == 1 {
            return find_entry(keys, &self.key()).is_some_and(|entry| entry.session.as_ref() == Some(&self.session));
        }
        find_entry(keys, &self.contender_key()).is_some_and(|entry| entry.session.as_ref() == Some(&self.session))
            && self.decode_semaphore_holders(keys).is_ok_and(|holders| holders.holders.contains_key(&self.session))
    }

    /// Whether a former holder of the semaphore has had time to stop. The end of its session has put its own key under a
    /// lock delay, so the test is to lock that key.
    async fn has_lock_delay_ended(&self, session: &str) -> Result<bool, LockError> {
        let key = format!("{}/{session}", self.prefix);
        let has_ended = self.kv_put_request(&key, Vec::new(), Condition::Acquire(&self.session)).await?;
        if has_ended {
            self.client.kv().delete(&key).await?;
        }
        Ok(has_ended)
    }

    fn decode_semaphore_holders(&self, keys: &[KvEntry]) -> Result<SemaphoreHolders, LockError> {
        match self.find_lock_entry(keys)? {
            Some(entry) if !entry.value.is_empty() => Ok(serde_json::from_slice(&entry.value)?),
            _ => Ok(SemaphoreHolders::default()),
        }
    }

    /// Returns the entry of the key that records the holders. Fails if the key is used for another purpose.
    fn find_lock_entry<'k>(&self, keys: &'k [KvEntry]) -> Result<Option<&'k KvEntry>, LockError> {
        match find_entry(keys, &self.key()) {
            Some(entry) if entry.flags != self.kv_flags() => {
                Err(LockError::KeyConflict(if self.limit == 1 { "lock" } else { "semaphore" }))
            }
            found => Ok(found),
        }
    }

    fn kv_flags(&self) -> u64 {
        if self.limit == 1 { LOCK_FLAGS } else { SEMAPHORE_FLAGS }
    }

    fn contender_key(&self) -> String {
        format!("{}/{}", self.prefix, self.session)
    }

    fn kv_put_request(&self, key: &str, value: Vec<u8>, condition: Condition<'_>) -> Request<bool> {
        self.client.kv().put_with(key, value, self.kv_flags(), condition)
    }

    fn list_entries_request(&self) -> Request<Vec<KvEntry>> {
        self.client.kv().list(&format!("{}/", self.prefix)).consistent()
    }
}

fn hold_time_for(write_time: Duration) -> Duration {
    let slack = if write_time >= SLOW_WRITE_TIME { ordinary_pause(write_time) } else { Duration::ZERO };
    Duration::from_secs((HOLD_TIME + slack).min(HOLD_TIME_MAX).as_secs())
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Connect(_) | Error::Transport(_) | Error::Status { status: 429 | 500.., .. })
}

fn find_entry<'k>(keys: &'k [KvEntry], key: &str) -> Option<&'k KvEntry> {
    keys.iter().find(|entry| entry.key == key)
}

#[cfg(test)]
mod tests {
    use agent_runtime::env::BoxFuture;

    use super::*;
    use crate::{Call, RawResponse, Transport};

    const LOCK_DELAY: Duration = Duration::from_secs(20);

    struct OfflineTransport;

    impl Transport for OfflineTransport {
        fn send(&self, _: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
            Box::pin(async { Err(Error::Connect("offline".to_owned())) })
        }
    }

    fn lock_with_unreachable_agent(limit: usize) -> Lock {
        Lock { session: "ours".to_owned(), ..Lock::without_session(Client::new(OfflineTransport), "jobs", limit) }
    }

    fn kv_entry_with_flags(key: &str, flags: u64) -> KvEntry {
        KvEntry { key: key.to_owned(), flags, ..KvEntry::default() }
    }

    #[test]
    fn a_key_with_the_wrong_flags_cannot_be_used_as_a_lock_or_semaphore() {
        let cases = [
            (1, LOCK_FLAGS, Ok(true)),
            (1, SEMAPHORE_FLAGS, Err("Existing key does not match lock use".to_owned())),
            (1, 0, Err("Existing key does not match lock use".to_owned())),
            (2, SEMAPHORE_FLAGS, Ok(true)),
            (2, LOCK_FLAGS, Err("Existing key does not match semaphore use".to_owned())),
            (2, 0, Err("Existing key does not match semaphore use".to_owned())),
        ];
        for (limit, flags, expected) in cases {
            let found = lock_with_unreachable_agent(limit)
                .find_lock_entry(&[kv_entry_with_flags("jobs/.lock", flags)])
                .map(|entry| entry.is_some());
            assert_eq!(found.map_err(|error| error.to_string()), expected, "limit {limit}, flags {flags:#x}");
        }
        assert_eq!(lock_with_unreachable_agent(1).find_lock_entry(&[]).unwrap(), None);
    }

    #[test]
    fn the_hold_time_grows_with_slow_writes_as_far_as_a_lock_delay_can_cover_it() {
        let seconds = [999, 1_000, 2_100, 60_000].map(|ms| hold_time_for(Duration::from_millis(ms)).as_secs());
        assert_eq!(seconds, [14, 30, 47, 54]);
    }

    #[test]
    fn a_semaphore_holder_without_a_session_is_recognized() {
        let value = br#"{"Limit":2,"Holders":{"dead":true,"ours":true}}"#.to_vec();
        let found = [
            KvEntry { value, ..kv_entry_with_flags("jobs/.lock", SEMAPHORE_FLAGS) },
            KvEntry { session: Some("ours".to_owned()), ..kv_entry_with_flags("jobs/ours", SEMAPHORE_FLAGS) },
        ];
        let holders = lock_with_unreachable_agent(2).decode_semaphore_holders(&found).unwrap();
        assert_eq!((holders.limit, holders.without_session(&found)), (2, vec!["dead".to_owned()]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_is_reported_as_lost_after_all_retries_fail() {
        let started = tokio::time::Instant::now();
        lock_with_unreachable_agent(1).lost(3).await;
        assert_eq!(started.elapsed(), Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_cannot_renew_stops_within_the_lock_delay() {
        let lock = lock_with_unreachable_agent(1);
        lock.is_held.store(true, Ordering::Release);
        timeout(LOCK_DELAY, async { tokio::join!(lock.lost(u32::MAX), lock.keep_alive()) }).await.unwrap();
        assert_eq!((lock.opened.elapsed(), lock.time_to_stop()), (HOLD_TIME, STOP_TIME));
        sleep_until(lock.opened + LOCK_DELAY).await;
        assert_eq!(lock.time_to_stop(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_contender_keeps_trying_to_renew() {
        assert!(timeout(10 * LOCK_DELAY, lock_with_unreachable_agent(1).keep_alive()).await.is_err());
    }
}
