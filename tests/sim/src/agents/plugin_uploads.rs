//! Abandoned plugin uploads: a later leader that is short of memory removes them from every server.

use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::state::Command;
use agent_core::state::plugin::CHUNK_BYTES;

use super::agent_process::AgentProcess;
use super::hosts::Host;
use super::{Plan, World};
use crate::world::Report;

const SERVERS: usize = 3;

/// Allows for an election, and for the idle time of an upload.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Runs the scenario for `seed`. Call outside a runtime.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: SERVERS, clients: 0, ..Plan::from_seed(seed) });
    if world.form_cluster() {
        let result = world.abandon_uploads();
        world.scene.record_violation(result);
    }
    world.report()
}

fn plugin_file_count(host: &Host) -> Option<usize> {
    Some(host.life.as_ref()?.store()?.read(|state| state.plugin_files.len()))
}

impl World {
    fn abandon_uploads(&mut self) -> Result<(), String> {
        let life = self.hosts[0].life.as_ref().ok_or("uploads: the first server is down")?;
        let consensus = life.consensus().ok_or("uploads: the first server has not started")?;
        life.spawn(async move {
            let partial = (Digest::of(b"partial"), 2 * CHUNK_BYTES, vec![0; CHUNK_BYTES as usize]);
            for (digest, size, bytes) in [partial, (Digest::of(b"complete"), 8, b"complete".to_vec())] {
                let chunk = Command::PluginChunk { digest, size, offset: 0, bytes: bytes.into() };
                while consensus.write(chunk.clone()).await.is_err() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        });
        self.wait_for_plugin_files(2, false)?;
        (0..SERVERS).for_each(|place| self.crash(place, true));
        self.heal();
        self.wait_for_plugin_files(2, true)?;
        self.wait_for_plugin_files(0, true)
    }

    fn wait_for_plugin_files(&mut self, count: usize, is_memory_short: bool) -> Result<(), String> {
        let is_reached = self.run_until(TIMEOUT, |world| {
            let running = world.servers().filter_map(|host| host.life.as_ref().and_then(AgentProcess::consensus));
            running.for_each(|consensus| consensus.set_memory_shortage(is_memory_short));
            world.servers().all(|host| plugin_file_count(host) == Some(count))
        });
        is_reached.then_some(()).ok_or(format!("uploads: not every server has {count} plugin files"))
    }
}
