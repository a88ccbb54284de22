//! Property tests for plugin commands, mixed with other commands.

use proptest::prelude::*;

use crate::digest::Digest;
use crate::state::command::{Command, KvOp, KvWrite};
use crate::state::plugin;
use crate::state::properties::{
    self, ExecutedQuery, any_byte_corruptions, any_plausible_modify_index, assert_corruption_does_not_panic,
    check_no_change_is_missed, one_of, to_comparable_result,
};
use crate::state::tables::{Index, PluginVersion, State};
use crate::watch::Topic;

const PLUGINS: [&str; 2] = ["p", "q"];

/// Generates commands for 1-byte files. Some chunks have the wrong content or declare the wrong size.
fn plugin_command() -> impl Strategy<Value = Command> {
    let letter = || prop::sample::select(vec![b'a', b'b', b'c', b'd', b'e']);
    let chunk = |(named, sent, size): (u8, Option<u8>, u64)| Command::PluginChunk {
        digest: Digest::of(&[named]),
        size,
        offset: 0,
        bytes: [sent.unwrap_or(named)].into(),
    };
    let set = |(name, letter, cas): (String, u8, Option<Index>)| {
        let digest = Digest::of(&[letter]);
        let version = "1".to_string();
        let summary = String::new();
        let version = PluginVersion { digest, version, summary, size: 0, signature: None, publish_index: 0 };
        Command::PluginSet { name, version: Box::new(version), cas }
    };
    let wanted = |(name, letter): (String, u8)| {
        let value = Digest::of(&[letter]).to_string().as_bytes().into();
        Command::Kv(KvOp::Set(KvWrite { key: plugin::plugin_version_key(&name), value, flags: 0 }))
    };
    let key = |name: String| Command::Kv(KvOp::Delete { key: plugin::plugin_version_key(&name) });
    prop_oneof![
        6 => (letter(), prop::option::weighted(0.1, letter()), prop_oneof![9 => Just(1), 1 => Just(2)]).prop_map(chunk),
        6 => (one_of(&PLUGINS), letter(), prop::option::weighted(0.1, any_plausible_modify_index())).prop_map(set),
        2 => (one_of(&PLUGINS), letter()).prop_map(wanted),
        1 => one_of(&PLUGINS).prop_map(key),
        2 => one_of(&PLUGINS).prop_map(|name| Command::PluginRemove { name }),
    ]
}

fn run_plugin_queries(state: &State) -> Vec<ExecutedQuery> {
    let one = |name: &str| ExecutedQuery {
        what: format!("plugin {name}"),
        topics: vec![Topic::plugin(name), Topic::KvKey(plugin::plugin_version_key(name))],
        seen: to_comparable_result(state.plugin(name)),
    };
    let topics = vec![Topic::PLUGINS, Topic::KvPrefix(plugin::KEY_PREFIX.to_string())];
    let list =
        ExecutedQuery { what: "plugin_list".to_string(), topics, seen: to_comparable_result(state.plugin_list()) };
    PLUGINS.map(one).into_iter().chain([list]).collect()
}

proptest! {
    #[test]
    fn every_plugin_change_is_visible_to_blocking_queries(
        commands in prop::collection::vec(prop_oneof![4 => plugin_command(), 1 => properties::command()], 1..40),
    ) {
        check_no_change_is_missed(commands, run_plugin_queries)?;
    }

    #[test]
    fn corrupt_plugin_commands_never_panic(command in plugin_command(), damage in any_byte_corruptions()) {
        assert_corruption_does_not_panic(command, &damage);
    }
}
