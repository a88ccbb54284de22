//! Distributed locks and semaphores, in the key layout that Consul's clients use.
//!
//! A lock is one key, held by a session. A semaphore consists of one key per contender and one shared key. The shared
//! key lists the holders as JSON and is updated by check-and-set. This module never modifies a key that is used for
//! another purpose.
//!
//! A session can end at any time, for example because gossip reports its node as failed. What keeps a successor away is
//! the lock delay, which starts no earlier than the last successful renewal. A holder therefore gives up when its
//! renewals have failed for most of that delay. A contender whose requests are slow asks for a longer delay, and so
//! does a holder whose link becomes slow later (`handover`).

mod handover;
mod session;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use self::session::{HOLD_TIME, LockSession, STOP_TIME, hold_time_for};
use crate::kv::{Condition, KvEntry};
use crate::session::{Behavior, NewSession};
use crate::{Client, Error, Request};

/// The KV flags that mark the key of a lock.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// The KV flags that mark the keys of a semaphore.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// The wait time of blocking queries.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(15);

/// The retry delay after a failed request, and when a lock is free but cannot be acquired, as during a lock delay.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The part of the hold time that must be left when the holder starts its work.
const RENEW_RESERVE: Duration = Duration::from_secs(6);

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
    /// The name and the behavior of the sessions.
    settings: NewSession,
    /// The session that acquires the lock.
    first_session: LockSession,
    /// The session that takes over if the link becomes slow.
    second_session: OnceLock<LockSession>,
    /// Whether the second session is known to have taken over.
    is_handed_over: AtomicBool,
    is_held: AtomicBool,
}

impl Lock {
    /// Creates a session called `name` for a lock, or for a semaphore if `limit` is above 1.
    ///
    /// # Errors
    /// Returns [`LockError::Session`] if the session cannot be created.
    pub async fn open(client: &Client, prefix: &str, limit: usize, name: &str) -> Result<Lock, LockError> {
        // Each contender for a semaphore creates its own key, which must be deleted when the session ends.
        let behavior = if limit > 1 { Behavior::Delete } else { Behavior::Release };
        let settings = NewSession { name: name.to_owned(), behavior, ..NewSession::default() };
        let mut session = LockSession::create(client, &settings, HOLD_TIME).await.map_err(LockError::Session)?;
        if !session.suits(session.creation_time) {
            // A session's times cannot change, so replace it. That also shows whether only one write was slow.
            let started = Instant::now();
            session.destroy().await.map_err(LockError::Session)?;
            let hold_time = hold_time_for(session.creation_time.min(started.elapsed()));
            session = LockSession::create(client, &settings, hold_time).await.map_err(LockError::Session)?;
        }
        Ok(Lock::with_session(client.clone(), prefix, limit, settings, session))
    }

    fn with_session(client: Client, prefix: &str, limit: usize, settings: NewSession, session: LockSession) -> Lock {
        Lock {
            client,
            prefix: prefix.trim_end_matches('/').to_owned(),
            limit,
            settings,
            first_session: session,
            second_session: OnceLock::new(),
            is_handed_over: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
        }
    }

    /// The key that records the holders.
    pub fn key(&self) -> String {
        format!("{}/.lock", self.prefix)
    }

    /// Renews the session for as long as the future is polled. Returns when the servers report that the session has
    /// ended, or when the lock is held and no renewal has succeeded for [`Lock::hold_time`].
    pub async fn keep_alive(&self) {
        tokio::select! {
            biased;
            () = self.wait_until_hold_time_ends() => {}
            () = self.renew_sessions() => {}
        }
    }

    /// How long the lock counts as held without a renewal: 24 seconds, or up to 54 seconds on a slow link.
    pub fn hold_time(&self) -> Duration {
        self.sessions().map(|session| session.hold_time).min().unwrap_or_default()
    }

    /// How long the protected work may still run after the lock is lost: 5 seconds, or less if this process was paused.
    pub fn time_to_stop(&self) -> Duration {
        (self.held_until() + STOP_TIME).saturating_duration_since(Instant::now()).min(STOP_TIME)
    }

    /// The sessions that may hold the lock, oldest first.
    fn sessions(&self) -> impl Iterator<Item = &LockSession> {
        let first = (!self.is_handed_over.load(Ordering::Acquire)).then_some(&self.first_session);
        first.into_iter().chain(self.second_session.get())
    }

    fn held_until(&self) -> Instant {
        self.sessions().map(LockSession::held_until).min().expect("a handover needs a second session")
    }

    async fn wait_until_hold_time_ends(&self) {
        while !self.is_held.load(Ordering::Acquire) {
            sleep(RETRY_DELAY).await;
        }
        while Instant::now() < self.held_until() {
            sleep_until(self.held_until()).await;
        }
    }

    /// Starts holding the lock. The reply that granted it may be old, so this needs a recent renewal.
    async fn start_holding(&self) -> Result<(), LockError> {
        while self.held_until() < Instant::now() + RENEW_RESERVE {
            if !self.session().renew().await {
                return Err(Error::Transport("the lock's session expired or was destroyed".to_owned()).into());
            }
        }
        self.is_held.store(true, Ordering::Release);
        Ok(())
    }

    /// The session with which the lock is acquired.
    fn session(&self) -> &LockSession {
        self.sessions().next().expect("a handover needs a second session")
    }

    /// Waits until the lock is acquired. Once it is waiting, it outlasts an outage of the agent or the servers, unless its
    /// session ends.
    ///
    /// # Errors
    /// A request failed, or the existing key has another use, a different semaphore limit or an invalid value.
    pub async fn acquire(&self) -> Result<(), LockError> {
        if self.limit > 1 {
            self.acquire_key(&self.contender_key(self.session())).await?;
        }
        let mut query = self.list_entries_request().watch().wait(BLOCKING_QUERY_WAIT).backoff(|_| RETRY_DELAY);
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
                Err(LockError::Request(error)) if is_waiting && is_outage(&error) && self.session().renew().await => {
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
        let mut query = self.list_entries_request().watch().wait(BLOCKING_QUERY_WAIT).backoff(|_| RETRY_DELAY);
        while query.failures() <= retries {
            if query.next_response().await.is_ok_and(|keys| !self.confirm_holder(&keys.value)) {
                return;
            }
        }
    }

    /// Whether `keys` show this contender as a holder. Notes a handover that they show.
    fn confirm_holder(&self, keys: &[KvEntry]) -> bool {
        if self.second_session.get().is_some_and(|second| self.is_held_by(second, keys)) {
            self.is_handed_over.store(true, Ordering::Release);
            return true;
        }
        // The keys may have been read before a handover that is known by now.
        self.is_held_by(&self.first_session, keys)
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
        // Once the first session has let go, a handover that is still under way cannot succeed.
        let mut result = Ok(());
        for session in self.sessions() {
            let released =
                if self.limit == 1 { self.release_lock(session).await } else { self.leave_semaphore(session).await };
            let ended = session.destroy().await.map_err(LockError::Request);
            result = result.and(released).and(ended);
        }
        result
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

    /// Releases the lock's key. Has no effect unless `session` holds the lock.
    async fn release_lock(&self, session: &LockSession) -> Result<(), LockError> {
        self.kv_put_request(&self.key(), Vec::new(), Condition::Release(&session.id)).await?;
        Ok(())
    }

    fn acquire_key(&self, key: &str) -> Request<bool> {
        self.kv_put_request(key, Vec::new(), Condition::Acquire(&self.session().id))
    }

    async fn try_lock(&self, keys: &[KvEntry]) -> Result<AcquireOutcome, LockError> {
        if let Some(holder) = self.find_lock_entry(keys)?.and_then(|entry| entry.session.as_ref()) {
            return Ok(if *holder == self.session().id { AcquireOutcome::Acquired } else { AcquireOutcome::Contended });
        }
        let is_acquired = self.acquire_key(&self.key()).await?;
        Ok(if is_acquired { AcquireOutcome::Acquired } else { AcquireOutcome::Delayed })
    }

    async fn try_acquire_semaphore(&self, keys: &[KvEntry]) -> Result<AcquireOutcome, LockError> {
        let mut holders = self.decode_semaphore_holders(keys)?;
        if holders.limit != 0 && holders.limit != self.limit {
            return Err(LockError::LimitConflict { stored: holders.limit, requested: self.limit });
        }
        // An earlier attempt may have succeeded without a response.
        if self.is_held_by(self.session(), keys) {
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
        holders.holders.insert(self.session().id.clone(), true);
        Ok(if self.write_semaphore_holders(keys, &holders).await? {
            AcquireOutcome::Acquired
        } else {
            AcquireOutcome::Contended
        })
    }

    async fn leave_semaphore(&self, session: &LockSession) -> Result<(), LockError> {
        loop {
            let keys = self.list_entries_request().await?;
            let mut holders = self.decode_semaphore_holders(&keys)?;
            if holders.holders.remove(&session.id).is_none() || self.write_semaphore_holders(&keys, &holders).await? {
                break;
            }
        }
        self.client.kv().delete(&self.contender_key(session)).await?;
        Ok(())
    }

    async fn write_semaphore_holders(&self, keys: &[KvEntry], holders: &SemaphoreHolders) -> Result<bool, LockError> {
        let index = find_entry(keys, &self.key()).map_or(0, |entry| entry.modify_index);
        Ok(self.kv_put_request(&self.key(), serde_json::to_vec(holders)?, Condition::Cas(index)).await?)
    }

    fn is_held_by(&self, session: &LockSession, keys: &[KvEntry]) -> bool {
        let holds = |key: &str| find_entry(keys, key).is_some_and(|entry| entry.session.as_ref() == Some(&session.id));
        if self.limit == 1 {
            return holds(&self.key());
        }
        holds(&self.contender_key(session))
            && self.decode_semaphore_holders(keys).is_ok_and(|holders| holders.holders.contains_key(&session.id))
    }

    /// Whether a former holder of the semaphore has had time to stop. The end of its session has put its own key under a
    /// lock delay, so the test is to lock that key.
    async fn has_lock_delay_ended(&self, session: &str) -> Result<bool, LockError> {
        let key = format!("{}/{session}", self.prefix);
        let has_ended = self.acquire_key(&key).await?;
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

    fn contender_key(&self, session: &LockSession) -> String {
        format!("{}/{}", self.prefix, session.id)
    }

    fn kv_put_request(&self, key: &str, value: Vec<u8>, condition: Condition<'_>) -> Request<bool> {
        self.client.kv().put_with(key, value, self.kv_flags(), condition)
    }

    fn list_entries_request(&self) -> Request<Vec<KvEntry>> {
        self.client.kv().list(&format!("{}/", self.prefix)).consistent()
    }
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
    use tokio::time::timeout;

    use super::*;
    use crate::{Call, RawResponse, Transport};

    const LOCK_DELAY: Duration = Duration::from_secs(30);

    struct OfflineTransport;

    impl Transport for OfflineTransport {
        fn send(&self, _: Call) -> BoxFuture<'_, Result<RawResponse, Error>> {
            Box::pin(async { Err(Error::Connect("offline".to_owned())) })
        }
    }

    fn lock_with_unreachable_agent(limit: usize) -> Lock {
        let client = Client::new(OfflineTransport);
        let session = LockSession::new(client.clone(), "ours".to_owned(), HOLD_TIME, Instant::now());
        Lock::with_session(client, "jobs", limit, NewSession::default(), session)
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
        assert_eq!(seconds, [24, 40, 54, 54]);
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
        let opened = Instant::now();
        let lock = lock_with_unreachable_agent(1);
        lock.is_held.store(true, Ordering::Release);
        timeout(LOCK_DELAY, async { tokio::join!(lock.lost(u32::MAX), lock.keep_alive()) }).await.unwrap();
        assert_eq!((opened.elapsed(), lock.time_to_stop()), (HOLD_TIME, STOP_TIME));
        sleep_until(opened + LOCK_DELAY).await;
        assert_eq!(lock.time_to_stop(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_contender_keeps_trying_to_renew() {
        assert!(timeout(10 * LOCK_DELAY, lock_with_unreachable_agent(1).keep_alive()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_longer_hold_time_counts_only_once_the_handover_is_known() {
        let lock = lock_with_unreachable_agent(1);
        let second = LockSession::new(lock.client.clone(), "second".to_owned(), 2 * HOLD_TIME, Instant::now());
        lock.second_session.get_or_init(|| second);
        let held_by = |id: &str| [KvEntry { session: Some(id.to_owned()), ..kv_entry_with_flags("jobs/.lock", 0) }];

        assert!(lock.confirm_holder(&held_by("ours")));
        assert_eq!(lock.held_until(), Instant::now() + HOLD_TIME);
        assert!(lock.confirm_holder(&held_by("second")));
        assert!(lock.confirm_holder(&held_by("ours")), "an earlier read can arrive later");
        assert_eq!(lock.held_until(), Instant::now() + 2 * HOLD_TIME);
        assert!(!lock.confirm_holder(&held_by("rival")));
    }
}
