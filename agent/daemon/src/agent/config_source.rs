//! Reads a running agent's configuration again, and compares it with the settings that are in effect.
//!
//! Nothing is applied here. `main_loop` reloads the result, and `unit_control` tells `lictor grant` whether a reload is
//! enough.

use std::sync::Arc;

use agent_cluster::gossip::GossipHandle;
use agent_compat::goflag::ParsedFlags;
use agent_gossip::Key;
use agent_runtime::interfaces;
use agent_runtime::task::spawn_blocking;
use parking_lot::Mutex;

use crate::config::restart::{GossipKeyChange, PendingChanges, StartupSettings};
use crate::config::{self, Config, ConfigError, LoadedConfig};

/// The flags of a running agent, and the settings with which it has started.
pub(super) struct ConfigSource {
    pub given: ParsedFlags,
    startup: StartupSettings,
    /// The last value of `encrypt` that required no action. A later rotation may have removed it from the keyring.
    accepted_key: Mutex<Option<Key>>,
}

/// The current content of the configuration files.
pub(super) struct CurrentConfig {
    pub loaded: LoadedConfig,
    pub pending: PendingChanges,
    /// Whether `encrypt` has a new value that not even a restart would apply.
    pub is_gossip_key_ignored: bool,
}

impl ConfigSource {
    pub fn new(given: ParsedFlags, startup: StartupSettings, config: &Config) -> Arc<ConfigSource> {
        Arc::new(ConfigSource { given, startup, accepted_key: Mutex::new(config.gossip.key.clone()) })
    }

    /// # Errors
    /// The configuration is invalid. The message can quote its values.
    pub async fn read(self: &Arc<Self>, gossip: &GossipHandle) -> Result<CurrentConfig, String> {
        let installed = gossip.inspect(|machine| Vec::from_iter(machine.keys().keys().cloned())).await;
        let installed = installed.map_err(|error| format!("could not read the gossip keyring: {error}"))?;
        let source = Arc::clone(self);
        spawn_blocking(move || source.load_and_compare(&installed))
            .await
            .map_err(|error| format!("could not read the configuration: {error}"))?
            .map_err(|error| error.message_with_hints())
    }

    fn load_and_compare(&self, installed_keys: &[Key]) -> Result<CurrentConfig, ConfigError> {
        let loaded = config::load(&self.given)?;
        let mut pending = self.startup.changes_to(&loaded.startup, &interfaces::all());
        let mut accepted_key = self.accepted_key.lock();
        let key_change = GossipKeyChange::of(accepted_key.as_ref(), installed_keys, &loaded.config);
        match key_change {
            GossipKeyChange::None => accepted_key.clone_from(&loaded.config.gossip.key),
            GossipKeyChange::NeedsRestart => pending.restrictions.push("encrypt"),
            GossipKeyChange::NeedsKeyringCommand => {}
        }
        Ok(CurrentConfig { loaded, pending, is_gossip_key_ignored: key_change == GossipKeyChange::NeedsKeyringCommand })
    }
}
