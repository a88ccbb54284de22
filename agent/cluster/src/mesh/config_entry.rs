//! Stores and deletes config entries without breaking a discovery chain.

use std::time::Duration;

use agent_compat::go::format_time;
use agent_compat::sort::CompactSort;
use agent_core::state::tables::Index;
use agent_http::message::ApiError;
use agent_mesh_rules::{Entry, Kind, chain, check_entry, intention, report};
use serde_json::Value;

use crate::{Server, ServerError};

/// The retry interval while there is no leader.
const NO_LEADER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a config entry was not changed.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// A discovery chain would no longer compile.
    #[error(transparent)]
    BrokenChain(chain::ChainError),
    /// The write failed.
    #[error(transparent)]
    Server(#[from] ServerError),
}

impl From<EntryError> for ApiError {
    fn from(error: EntryError) -> ApiError {
        match error {
            EntryError::BrokenChain(why) => ApiError::internal(why.to_string()),
            EntryError::Server(error) => error.into(),
        }
    }
}

/// Stores a validated entry. Returns false if `cas` does not match.
///
/// # Errors
/// See [`EntryError`].
pub async fn put(server: Server<'_>, mut entry: Entry, cas: Option<Index>) -> Result<bool, EntryError> {
    if entry.kind == Kind::ServiceIntentions {
        let before = server.read(|state| Entry::find(state, entry.kind, &entry.name));
        let now_ms = i64::try_from(server.env.clock.wall_ms()).unwrap_or(i64::MAX);
        let now = format_time(now_ms, "2006-01-02T15:04:05.999Z07:00");
        intention::assign_source_ids(&mut entry, before.as_ref(), &now, || server.env.uuid());
    }
    validate_discovery_chains(server, &entry, Some(&entry))?;
    let is_written = server.write_documents(vec![entry.put_op(cas)]).await?;
    if is_written {
        log_warnings(server, &entry);
    }
    Ok(is_written)
}

/// Returns a warning for each part of a config entry that will not have its configured effect.
pub fn entry_warnings(server: Server<'_>, entry: &Entry) -> Vec<String> {
    let mut warnings = server.read(|state| report::all_entry_warnings(entry, state));
    let validity =
        (entry.kind == Kind::InlineCertificate).then(|| agent_tls::validity_of(entry.string_field("Certificate")));
    if validity.flatten().is_some_and(|(from_ms, until_ms)| !(from_ms..until_ms).contains(&server.env.clock.wall_ms()))
    {
        warnings.push("Certificate has expired or is not valid yet, so clients reject it".to_owned());
    }
    warnings
}

/// Deletes an entry. Returns false if `cas` does not match.
///
/// # Errors
/// See [`EntryError`].
pub async fn delete(server: Server<'_>, kind: Kind, name: &str, cas: Option<Index>) -> Result<bool, EntryError> {
    let entry = server.read(|state| Entry::find(state, kind, name)).unwrap_or_else(|| Entry::new(kind, name));
    validate_discovery_chains(server, &entry, None)?;
    Ok(server.write_documents(vec![entry.delete_op(cas)]).await?)
}

/// Creates each entry of `config_entries.bootstrap` that does not exist yet.
pub async fn create_bootstrap_entries(server: Server<'_>, configured: &[Value]) {
    if configured.is_empty() {
        return;
    }
    // Skip invalid entries silently, because they were already reported when the configuration was loaded.
    let read =
        |written| Entry::decode(written).ok().and_then(|mut entry| check_entry(&mut entry).is_ok().then_some(entry));
    let mut entries: Vec<Entry> = configured.iter().filter_map(read).collect();
    // Store the proxy and service defaults first, because they set the protocol that all other entries depend on. Store
    // resolvers before the routers and splitters that depend on them.
    let rank = |entry: &Entry| chain::CHAIN_ENTRY_KINDS.iter().position(|kind| *kind == entry.kind);
    entries
        .compact_sort_by_key(|entry| (!matches!(entry.kind, Kind::ProxyDefaults | Kind::ServiceDefaults), rank(entry)));
    for entry in entries {
        while let Err(error) = create_if_missing(server, &entry).await {
            if server.consensus.has_leader() {
                tracing::warn!(kind = entry.kind.name(), name = entry.name, %error, "could not write a config entry from config_entries.bootstrap");
                break;
            }
            tokio::time::sleep(NO_LEADER_RETRY_INTERVAL).await;
        }
    }
}

async fn create_if_missing(server: Server<'_>, entry: &Entry) -> Result<(), EntryError> {
    server.barrier().await?;
    if server.read(|state| Entry::find(state, entry.kind, &entry.name)).is_none() {
        put(server, entry.clone(), Some(0)).await?;
    }
    Ok(())
}

/// Waits until this server's state is current, and then logs a warning for each stored entry with unsupported fields.
pub async fn warn_about_unsupported_fields(server: Server<'_>) {
    while server.barrier().await.is_err() {
        tokio::time::sleep(NO_LEADER_RETRY_INTERVAL).await;
    }
    server.read(|state| Entry::list(state, None)).iter().for_each(|entry| log_warnings(server, entry));
}

fn log_warnings(server: Server<'_>, entry: &Entry) {
    for problem in entry_warnings(server, entry) {
        tracing::warn!(kind = entry.kind.name(), name = entry.name, "config entry: {problem}");
    }
}

fn validate_discovery_chains(
    server: Server<'_>,
    changed: &Entry,
    replacement: Option<&Entry>,
) -> Result<(), EntryError> {
    let checked = server.read(|state| chain::check_chains_after_change(state, changed, replacement, server.datacenter));
    checked.map_err(EntryError::BrokenChain)
}
