//! Moves a held lock to a session with the longest hold time, when its link becomes slow.
//!
//! A session's times cannot change. One transaction therefore passes the lock from the first session to a second one, so
//! that no contender sees it free. Until the outcome is known, either session may hold it, and both are renewed.

use std::pin::pin;
use std::sync::atomic::Ordering;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::session::{HOLD_TIME_MAX, LockSession};
use super::{Lock, LockError, RETRY_DELAY, find_entry};
use crate::Call;

impl Lock {
    /// Renews the sessions that may hold the lock, until one of them has ended.
    pub(super) async fn renew_sessions(&self) {
        let mut first_renewals = Box::pin(self.first_session.keep_alive());
        let second = tokio::select! {
            biased;
            second = self.second_session_when_needed() => second,
            () = &mut first_renewals => return,
        };
        let mut second_renewals = pin!(second.keep_alive());
        tokio::select! {
            biased;
            () = self.hand_over(second) => {}
            () = first_renewals => return,
            () = &mut second_renewals => return,
        }
        // The first session holds no key anymore, and is left to expire.
        second_renewals.await;
    }

    async fn second_session_when_needed(&self) -> &LockSession {
        loop {
            if let Some(second) = self.second_session.get() {
                return second;
            }
            self.first_session.next_slow_renewal().await;
            if !self.is_held.load(Ordering::Acquire) {
                continue;
            }
            // After a failure, the next slow renewal tries again.
            let Ok(second) = LockSession::create(&self.client, &self.settings, HOLD_TIME_MAX).await else { continue };
            if !self.first_session.suits(second.creation_time) {
                return self.second_session.get_or_init(|| second);
            }
            // The delay has passed, as that of an election does. A session that is not destroyed expires.
            let _ = second.destroy().await;
        }
    }

    async fn hand_over(&self, second: &LockSession) {
        while !self.is_handed_over.load(Ordering::Acquire) {
            if self.try_hand_over(second).await.is_ok() {
                self.is_handed_over.store(true, Ordering::Release);
                return;
            }
            // The transaction may have taken effect without a response.
            if let Ok(keys) = self.list_entries_request().await {
                self.confirm_holder(&keys);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Sends the transaction. It takes effect only while the first session holds the lock, and so at most once.
    async fn try_hand_over(&self, second: &LockSession) -> Result<(), LockError> {
        let first = &self.first_session;
        let operations = match self.limit {
            1 => vec![self.operation("unlock", &self.key(), first), self.operation("lock", &self.key(), second)],
            _ => self.semaphore_operations(second).await?,
        };
        let body = operations.into_iter().map(|operation| json!({"KV": operation})).collect();
        self.client.send(Call::new("PUT", "/v1/txn").json(&body)).await?.ok()?;
        Ok(())
    }

    async fn semaphore_operations(&self, second: &LockSession) -> Result<Vec<Value>, LockError> {
        let first = &self.first_session;
        let keys = self.list_entries_request().await?;
        let mut holders = self.decode_semaphore_holders(&keys)?;
        if holders.holders.remove(&first.id).is_some() {
            holders.holders.insert(second.id.clone(), true);
        }
        let replace_holders = json!({
            "Verb": "cas",
            "Key": self.key(),
            "Index": find_entry(&keys, &self.key()).map_or(0, |entry| entry.modify_index),
            "Value": STANDARD.encode(serde_json::to_vec(&holders)?),
            "Flags": self.kv_flags(),
        });
        Ok(vec![
            self.operation("unlock", &self.contender_key(first), first),
            self.operation("delete", &self.contender_key(first), first),
            self.operation("lock", &self.contender_key(second), second),
            replace_holders,
        ])
    }

    fn operation(&self, verb: &str, key: &str, session: &LockSession) -> Value {
        json!({"Verb": verb, "Key": key, "Session": session.id, "Flags": self.kv_flags()})
    }
}
