//! Discards the plugin uploads that make no progress, because every server holds them in memory.
//!
//! The state has no times of uploads, so the leader measures them, and a new leader starts again. The commands are
//! those that all versions apply: a new one would need a feature level, and with it a new disk format.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Instant;
use crate::digest::Digest;
use crate::state::plugin::PluginFile;
use crate::state::tables::{Index, PluginVersion};
use crate::state::{Command, State};

/// How long an upload can be resumed or published.
const IDLE_TIME_MAX: Duration = Duration::from_secs(3600);

/// The same while the leader rejects new data for lack of memory. It outlasts the retries of `plugin push`, which would
/// otherwise start over forever.
const IDLE_TIME_MAX_IN_SHORTAGE: Duration = Duration::from_secs(60);

/// Starts the name under which a complete upload is published for its removal.
const DISCARDED_NAME_PREFIX: &str = "discarded-upload-";

/// Remembers since when each upload has been as it is.
#[derive(Debug, Default)]
pub struct UploadTimer {
    uploads: BTreeMap<Digest, (Progress, Instant)>,
}

#[derive(Debug, PartialEq, Eq)]
struct Progress {
    create_index: Index,
    chunks: usize,
}

impl UploadTimer {
    /// Returns the commands that discard the idle uploads, in order. Call this periodically. The state machine may
    /// reply to them with a refusal.
    pub fn step(&mut self, now: Instant, is_memory_short: bool, state: &State) -> Vec<Command> {
        let idle_time_max = if is_memory_short { IDLE_TIME_MAX_IN_SHORTAGE } else { IDLE_TIME_MAX };
        let mut before = std::mem::take(&mut self.uploads);
        let mut commands = finish_interrupted_discards(state);
        for (digest, file) in state.plugin_uploads() {
            let progress = Progress { create_index: file.create_index, chunks: file.chunks.len() };
            let mut since = before.remove(digest).filter(|(last, _)| *last == progress).map_or(now, |(_, since)| since);
            if now.saturating_since(since) >= idle_time_max {
                commands.extend(discard(state, *digest, file));
                since = now;
            }
            self.uploads.insert(*digest, (progress, since));
        }
        commands
    }
}

/// None of these commands removes a file that has been published meanwhile.
fn discard(state: &State, digest: Digest, file: &PluginFile) -> Vec<Command> {
    if !file.is_complete() {
        // A last chunk with the wrong digest discards an upload, even one that had announced another size.
        let byte = u8::from(digest == Digest::of(&[0]));
        return vec![Command::PluginChunk { digest, size: 1, offset: 0, bytes: [byte].into() }];
    }
    // A complete file goes with the last plugin that refers to it.
    let name = discarded_name(&digest);
    if state.plugins.contains_key(&name) {
        return Vec::new();
    }
    let version = String::new();
    let summary = String::new();
    let version = Box::new(PluginVersion { digest, version, summary, size: 0, signature: None, publish_index: 0 });
    vec![Command::PluginSet { name: name.clone(), version, cas: Some(0) }, Command::PluginRemove { name }]
}

fn finish_interrupted_discards(state: &State) -> Vec<Command> {
    let marked = state.plugins.values().filter(|plugin| plugin.name.starts_with(DISCARDED_NAME_PREFIX));
    let left = marked.filter(|plugin| plugin.versions.iter().all(|one| plugin.name == discarded_name(&one.digest)));
    left.map(|plugin| Command::PluginRemove { name: plugin.name.clone() }).collect()
}

fn discarded_name(digest: &Digest) -> String {
    format!("{DISCARDED_NAME_PREFIX}{}", &digest.hex()[..32])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::growth::StateGrowth;
    use crate::state::plugin::CHUNK_BYTES;
    use crate::state::test_harness::StateHarness;

    const COMPLETE: &[u8] = b"complete";

    fn partial_chunk(number: u64) -> Command {
        let bytes = vec![0; CHUNK_BYTES as usize].into();
        Command::PluginChunk { digest: Digest::of(&[0]), size: 3 * CHUNK_BYTES, offset: number * CHUNK_BYTES, bytes }
    }

    fn publish(name: &str) -> Command {
        let digest = Digest::of(COMPLETE);
        let version = String::new();
        let summary = String::new();
        let version = Box::new(PluginVersion { digest, version, summary, size: 0, signature: None, publish_index: 0 });
        Command::PluginSet { name: name.to_owned(), version, cas: None }
    }

    /// Returns a state with a partial and a complete upload, and a timer that has seen them at the start.
    fn two_uploads() -> (StateHarness, UploadTimer) {
        let mut trial = StateHarness::new();
        let mut timer = UploadTimer::default();
        trial.apply(partial_chunk(0));
        let digest = Digest::of(COMPLETE);
        let size = COMPLETE.len() as u64;
        trial.apply(Command::PluginChunk { digest, size, offset: 0, bytes: COMPLETE.into() });
        assert_eq!(timer.step(Instant::START, true, &trial.state), []);
        (trial, timer)
    }

    #[test]
    fn idle_uploads_are_discarded_after_an_hour_or_sooner_in_a_shortage() {
        for (is_short, seconds) in [(false, 3600), (true, 60)] {
            let (mut trial, mut timer) = two_uploads();
            let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
            assert_eq!(timer.step(at(seconds - 1), is_short, &trial.state), []);

            for command in timer.step(at(seconds), is_short, &trial.state) {
                assert!(
                    command.state_growth(&trial.state) < StateGrowth::Data && command.required_feature_level() == 0
                );
                trial.apply(command);
            }

            let State { plugin_files, plugins, kv, .. } = &trial.state;
            assert!(plugin_files.is_empty() && plugins.is_empty() && kv.is_empty());
        }
    }

    #[test]
    fn an_upload_that_advances_or_is_published_stays() {
        let (mut trial, mut timer) = two_uploads();
        trial.apply(partial_chunk(1));
        trial.apply(publish("redis"));

        assert_eq!(timer.step(Instant::START + IDLE_TIME_MAX, true, &trial.state), []);
    }

    #[test]
    fn a_file_that_is_published_during_its_discard_stays() {
        let (mut trial, mut timer) = two_uploads();
        let commands = timer.step(Instant::START + IDLE_TIME_MAX, false, &trial.state);

        trial.apply(publish("redis"));
        commands.into_iter().for_each(|command| _ = trial.apply(command));

        assert!(trial.state.plugin_files.keys().eq([&Digest::of(COMPLETE)]));
    }

    #[test]
    fn a_new_leader_finishes_an_interrupted_discard() {
        let (mut trial, _) = two_uploads();
        let name = discarded_name(&Digest::of(COMPLETE));
        trial.apply(publish(&name));
        trial.apply(publish("discarded-upload-of-the-operator"));

        let commands = UploadTimer::default().step(Instant::START, false, &trial.state);

        assert_eq!(commands, [Command::PluginRemove { name }]);
    }
}
