//! ACLs in a cluster: bootstrapping while the leader is killed, and upgrading to the release that introduces ACLs.

use std::time::Duration;

use agent_core::acl::record::{MANAGEMENT_POLICY_ID, Record};
use agent_core::state::tables::Collection;

use super::agent_process::AgentProcess;
use super::clients::{self, request_with_timeout};
use super::hosts::Host;
use super::{Plan, World};
use crate::world::Report;

/// The timeout for the cluster to reach an expected state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the test keeps checking that no second management token appears.
const DUPLICATE_TOKEN_CHECK_DURATION: Duration = Duration::from_secs(2);

const MANAGEMENT_TOKEN: &str = "5c1f0c1e-7d0b-4f5a-9a57-0d6c2f1b8e11";

/// How long each leader gets to add a server by mistake.
const STRANGER_WAIT: Duration = Duration::from_secs(15);

fn world_with_acls(seed: u64) -> World {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 0, ..Plan::from_seed(seed) });
    world.hosts.iter_mut().for_each(Host::enable_acls);
    world
}

/// Kills the leader while a client bootstraps ACLs. The client retries until it gets a response. Call outside a
/// runtime.
///
/// # Panics
/// When a client panics.
pub fn simulate_acl_bootstrap(seed: u64) -> Report {
    let mut world = world_with_acls(seed);
    if world.boot_cluster() {
        let verdict = world.bootstrap_while_the_leader_dies();
        world.scene.record_violation(verdict);
    }
    world.report()
}

/// Lets a server join a bootstrapped cluster without a token while leaders crash, and then with one. Call outside a
/// runtime.
pub fn simulate_server_admission(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 1, ..Plan::from_seed(seed) });
    world.hosts.iter_mut().for_each(Host::enable_acls);
    world.hosts[0].set_management_token(MANAGEMENT_TOKEN);
    let verdict = world.admit_additional_server();
    world.scene.record_violation(verdict);
    world.report()
}

/// Returns the number of management tokens in a server's state.
fn management_token_count(host: &Host) -> Option<usize> {
    let state = host.life.as_ref().and_then(AgentProcess::store)?.snapshot();
    let tokens = Record::all(&state, Collection::AclToken);
    Some(tokens.iter().filter(|token| token.string_list_field("Policies").any(|id| id == MANAGEMENT_POLICY_ID)).count())
}

impl World {
    fn spawn_retrying_request(
        &self,
        method: &'static str,
        path: &'static str,
        statuses: &'static [u16],
    ) -> tokio::task::JoinHandle<String> {
        let scene = self.scene.clone();
        self.people.spawn(async move {
            loop {
                let (_, mut client) = scene.random_client("operator");
                let answer =
                    request_with_timeout(&mut client, method, path, String::new(), clients::REQUEST_TIMEOUT).await;
                if let Some(answer) = answer.filter(|answer| statuses.contains(&answer.status)) {
                    return format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body));
                }
                scene.pause(5, 200).await;
            }
        })
    }

    fn admit_additional_server(&mut self) -> Result<(), String> {
        (0..3).for_each(|place| self.boot(place));
        if !self.run_until(WAIT_TIMEOUT, |world| world.servers().all(|host| management_token_count(host) == Some(1))) {
            return Err("access: ACLs are not bootstrapped".to_owned());
        }
        self.hosts[3].run_as_additional_server();
        self.boot(3);
        for _ in 0..2 {
            self.run_for(STRANGER_WAIT);
            let leader = (0..3).find(|place| self.scene.considers_itself_leader(*place)).unwrap_or_default();
            self.crash(leader, true);
            self.run_for(STRANGER_WAIT);
            self.boot(leader);
        }
        if management_token_count(&self.hosts[3]) != Some(0) {
            return Err("access: a server without a credential has the tokens".to_owned());
        }
        self.crash(3, false);
        self.hosts[3].set_management_token(MANAGEMENT_TOKEN);
        self.boot(3);
        match self.run_until(WAIT_TIMEOUT, |world| management_token_count(&world.hosts[3]) == Some(1)) {
            true => Ok(()),
            false => Err("access: a server with a credential is not added".to_owned()),
        }
    }

    fn bootstrap_while_the_leader_dies(&mut self) -> Result<(), String> {
        let asked = self.spawn_retrying_request("PUT", "/v1/acl/bootstrap", &[200, 403]);
        let moment = Duration::from_millis(self.random.below(40));
        self.run_for(moment);
        let leads = |place: &usize| self.scene.considers_itself_leader(*place);
        let leader = (0..3).find(leads).unwrap_or_default();
        let power_failed = self.random.below(2) == 0;
        self.crash(leader, power_failed);
        let away = Duration::from_millis(self.random.below(4_000));
        self.run_for(away);
        self.boot(leader);
        if !self.run_until(WAIT_TIMEOUT, |_| asked.is_finished()) {
            return Err("access: nobody says whether there is a token".to_owned());
        }
        let is_one = |world: &mut World| world.servers().all(|host| management_token_count(host) == Some(1));
        if !self.run_until(WAIT_TIMEOUT, is_one) {
            return Err("access: there is no token on some server".to_owned());
        }
        self.run_for(DUPLICATE_TOKEN_CHECK_DURATION);
        if is_one(self) { Ok(()) } else { Err("access: there is a second token".to_owned()) }
    }
}
