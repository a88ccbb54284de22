//! Kills the leader during a snapshot restore. The restore must be atomic and identical on every server.

use std::time::Duration;

use agent_core::state::State;
use bytes::Bytes;

use super::agent_process::AgentProcess;
use super::clients::{self, request_with_timeout};
use super::hosts::Host;
use super::{Plan, World};
use crate::world::Report;

/// The timeout for the cluster to reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of keys. Each value is `VALUE_BYTES` long, so the snapshot spans several chunks.
const KEY_COUNT: usize = 50;
const VALUE_BYTES: usize = 20_000;

/// Restores a snapshot while the leader dies. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn simulate_snapshot_restore(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 0, ..Plan::from_seed(seed) });
    if world.boot_cluster() {
        let verdict = world.restore_while_the_leader_dies();
        world.scene.record_violation(verdict);
    }
    world.report()
}

/// Summarizes a server's KV values as a string of letters. For example, `"a"` means that every value starts with `a`.
///
/// Each key contributes the first letter of its value, or `-` if the key is missing. Consecutive duplicates are
/// removed.
fn first_letters_of_kv_values(host: &Host) -> Option<String> {
    let state = host.life.as_ref().and_then(AgentProcess::store)?.snapshot();
    let value = |number| {
        state.kv.get(&snapshot_key_name(number)).and_then(|entry| entry.value.first().copied().map(char::from))
    };
    let mut found: Vec<char> = (0..KEY_COUNT).map(|number| value(number).unwrap_or('-')).collect();
    found.dedup();
    Some(found.into_iter().collect())
}

fn snapshot_key_name(number: usize) -> String {
    format!("snapshot/{number:02}")
}

impl World {
    /// Retries a request until it succeeds, and returns the response body.
    pub(super) fn request_until_ok(
        &mut self,
        method: &'static str,
        path: String,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let scene = self.scene.clone();
        let what = path.clone();
        let asked = self.people.spawn(async move {
            loop {
                let (_, mut client) = scene.random_client("operator");
                let answer =
                    request_with_timeout(&mut client, method, &path, body.clone(), clients::REQUEST_TIMEOUT).await;
                if let Some(answer) = answer.filter(|answer| answer.status == 200) {
                    return answer.body;
                }
                scene.pause(5, 200).await;
            }
        });
        match self.run_until(TIMEOUT, |_| asked.is_finished()) {
            true => Ok(self.people.block_on(asked).expect("clients do not panic")),
            false => Err(format!("snapshot: nobody answers {method} {what}")),
        }
    }

    fn fill_keys_with_letter(&mut self, letter: &str) -> Result<(), String> {
        for number in 0..KEY_COUNT {
            let value = letter.repeat(VALUE_BYTES).into();
            self.request_until_ok("PUT", format!("/v1/kv/{}", snapshot_key_name(number)), value)?;
        }
        Ok(())
    }

    fn restore_while_the_leader_dies(&mut self) -> Result<(), String> {
        self.fill_keys_with_letter("a")?;
        let saved = self.request_until_ok("GET", "/v1/snapshot".to_owned(), Bytes::new())?;
        self.fill_keys_with_letter("b")?;
        let indexes = |world: &mut World| -> Vec<u64> {
            let index = |host: &Host| {
                host.life
                    .as_ref()
                    .and_then(AgentProcess::store)
                    .map_or(0, |store| store.read(|state: &State| state.index))
            };
            world.servers().map(index).collect()
        };
        let before = indexes(self);

        let scene = self.scene.clone();
        let asked = self.people.spawn(async move {
            let (_, mut client) = scene.random_client("operator");
            request_with_timeout(&mut client, "PUT", "/v1/snapshot", saved, TIMEOUT).await.map(|answer| answer.status)
        });
        let moment = Duration::from_millis(self.random.below(60));
        self.run_for(moment);
        let leader = (0..3).find(|place| self.scene.considers_itself_leader(*place)).unwrap_or_default();
        let power_failed = self.random.below(2) == 0;
        self.crash(leader, power_failed);
        let away = Duration::from_millis(self.random.below(4_000));
        self.run_for(away);
        self.boot(leader);
        if !self.run_until(TIMEOUT * 2, |_| asked.is_finished()) {
            return Err("snapshot: nobody says whether it was restored".to_owned());
        }
        let status = self.people.block_on(asked).expect("clients do not panic");

        // Write a marker key and wait for it. Once the marker is on every server, all earlier writes are on every
        // server too.
        self.request_until_ok("PUT", "/v1/kv/last".to_owned(), "1".into())?;
        let has_last = |host: &Host| {
            host.life
                .as_ref()
                .and_then(AgentProcess::store)
                .is_some_and(|store| store.read(|state| state.kv.get("last").is_some()))
        };
        if !self.run_until(TIMEOUT, |world| world.servers().all(has_last)) {
            return Err("snapshot: a server does not follow any more".to_owned());
        }
        let found: Vec<Option<String>> = self.servers().map(first_letters_of_kv_values).collect();
        let is = |letter: &str| found.iter().all(|values| values.as_deref() == Some(letter));
        let went_back = indexes(self).iter().zip(&before).any(|(now, before)| now < before);
        match status {
            _ if went_back => Err("snapshot: an index went back".to_owned()),
            Some(200) if is("a") => Ok(()),
            Some(200) => Err(format!("snapshot: it was restored, and there is {found:?}")),
            _ if is("a") || is("b") => Ok(()),
            _ => Err(format!("snapshot: after {status:?} there is {found:?}")),
        }
    }
}
