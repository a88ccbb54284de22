//! Starts ACLs on a server: records the ACL state found after an upgrade, installs the configured management token, and
//! logs reminders while the datacenter does not enforce ACLs. The rules are in [`agent_core::acl::enforcement`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_core::acl::enforcement::{bootstrap_disabled_at_index, command_to_record_enforcement};
use agent_core::level::ACLS_LEVEL;
use agent_core::watch::Topic;
use agent_endpoints::ServerApi;
use agent_endpoints::acl::{WanPrimaryClient, close_bootstrap_after_salvage, create_initial_management_token};
use agent_endpoints::read::{Consistency, barrier};
use agent_http::message::ApiError;
use agent_runtime::durable_file::replace_secret;
use agent_runtime::task::spawn_blocking;
use tokio::time::sleep;

/// An empty file in the data directory. Its absence identifies the first start after an upgrade from 0.6 or earlier.
const ACL_UPGRADE_MARKER_FILE: &str = "acl-upgrade-done";

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the server logs that the datacenter does not enforce ACLs.
const BOOTSTRAP_REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The ACL startup steps that need a Raft leader.
pub(super) struct AclInitializer {
    /// The path of `ACL_UPGRADE_MARKER_FILE`, if that file still has to be written.
    ///
    /// This is the case after an upgrade from version 0.6 or earlier. The file is written only after the server has
    /// recorded in the replicated state whether the datacenter enforced ACLs.
    pending_marker: Option<PathBuf>,
}

impl AclInitializer {
    /// Detects whether this is the first start after an upgrade from version 0.6 or earlier. Call this before any
    /// request is served. `is_member` is whether the server already belongs to a cluster.
    pub(super) async fn prepare(access: &AccessControl, is_member: bool) -> AclInitializer {
        let mut pending_marker = None;
        if let Some(marker) = access.settings.data_dir.as_ref().map(|directory| directory.join(ACL_UPGRADE_MARKER_FILE))
            && tokio::fs::try_exists(&marker).await.is_ok_and(|exists| !exists)
        {
            match is_member && access.settings.may_leave_acls_unenforced() {
                true => pending_marker = Some(marker),
                false => write_acl_upgrade_marker(marker).await,
            }
        }
        access.set_detecting_acl_enforcement(pending_marker.is_some());
        AclInitializer { pending_marker }
    }

    /// Installs the configured management token at startup, and again after each snapshot restore. Never returns if
    /// ACLs are enabled.
    ///
    /// On the first start after an upgrade from version 0.6 or earlier, it begins by recording whether the datacenter
    /// enforced ACLs.
    pub(super) async fn run(self, api: Arc<ServerApi>) {
        if !api.access.settings.enabled {
            return;
        }
        api.access.set_primary(Box::new(WanPrimaryClient(Arc::downgrade(&api))));
        if let Some(marker) = self.pending_marker {
            while let Err(error) = record_acl_state_after_upgrade(&api).await {
                tracing::debug!(%error, "could not migrate the ACL state after the upgrade; retrying");
                sleep(RETRY_DELAY).await;
            }
            api.access.set_detecting_acl_enforcement(false);
            write_acl_upgrade_marker(marker).await;
        }
        api.levels.request_level(ACLS_LEVEL);
        while let Err(error) = close_bootstrap_after_salvage(&api).await {
            tracing::debug!(%error, "could not record that the Raft log was salvaged; retrying");
            sleep(RETRY_DELAY).await;
        }
        loop {
            // Watch for snapshot restores, which change `Topic::Everything`. A restored snapshot may be from before
            // ACLs were enabled, so the management token must then be installed again.
            let restored = api.store.watch(&[Topic::Everything]);
            while let Err(error) = create_initial_management_token(&api).await {
                tracing::debug!(%error, "could not install the initial management token; retrying");
                sleep(RETRY_DELAY).await;
            }
            log_bootstrap_reminders(&api).await;
            restored.await;
        }
    }
}

async fn record_acl_state_after_upgrade(api: &ServerApi) -> Result<(), ApiError> {
    barrier(api, Consistency::Default).await?;
    if let Some(command) = api.store.read(command_to_record_enforcement) {
        api.write(command).await?;
        barrier(api, Consistency::Default).await?;
    }
    Ok(())
}

/// Logs reminders to bootstrap ACLs. Returns once ACLs are enforced.
async fn log_bootstrap_reminders(api: &ServerApi) {
    while !api.access.enforces_acls(&api.store) {
        tracing::error!(
            "ACLs are enabled but NOT enforced: this datacenter was upgraded from an older version and has no \
             bootstrap token. Run \
             `lictor acl bootstrap` to start enforcing them"
        );
        sleep(BOOTSTRAP_REMINDER_INTERVAL).await;
    }
    let settings = &api.access.settings;
    if settings.primary.is_empty() && api.store.read(bootstrap_disabled_at_index).is_none() {
        tracing::warn!(
            "ACLs are not bootstrapped: run `lictor acl bootstrap` now, because any caller can run it to get a \
             management token"
        );
    } else if !settings.first_secret.0.is_empty()
        && api.access.resolve_cached(&api.store, &settings.first_secret.0).is_err()
    {
        tracing::warn!("acl.tokens.initial_management is ignored because ACLs are already bootstrapped");
    }
}

async fn write_acl_upgrade_marker(path: PathBuf) {
    if let Ok(Err(error)) = spawn_blocking(move || replace_secret(&path, b"")).await {
        tracing::warn!(%error, "could not write the ACL upgrade marker file {ACL_UPGRADE_MARKER_FILE} in the data directory");
    }
}
