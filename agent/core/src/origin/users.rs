//! The `usable_by` setting of plugins and secrets.

use std::collections::BTreeSet;

use super::{Author, Origin};

/// The `usable_by` entry for every API caller.
const USABLE_BY_API: &str = "api";

/// The prefix of the `usable_by` entry `service:NAME`. Such an entry applies to API callers that register checks for
/// the service NAME.
const SERVICE_ENTRY_PREFIX: &str = "service:";

const USABLE_BY_HUB: &str = "hub";

/// The `usable_by` entry for the checks of `discover` blocks.
const USABLE_BY_DISCOVER: &str = "discover";

/// The authors that may use a plugin or a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsableBy(BTreeSet<String>);

/// Why a `usable_by` setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum UsableByError {
    /// The setting of a plugin lists the hub.
    #[error("usable_by cannot list the hub for a plugin: use fleet.usable_plugins")]
    HubForPlugin,
    /// An entry is neither a valid `service:NAME` nor one of the keywords in `words`.
    #[error("usable_by: {entry:?} must be service:NAME with an exact name, or {}", .words.join(", "))]
    InvalidEntry { entry: String, words: &'static [&'static str] },
}

impl UsableBy {
    /// Parses the `usable_by` setting of a `plugin` block.
    ///
    /// # Errors
    /// An entry is invalid. The error names the first invalid entry.
    pub fn of_plugin(entries: Vec<String>) -> Result<UsableBy, UsableByError> {
        UsableBy::parse(entries, &[USABLE_BY_API])
    }

    /// Parses the `usable_by` setting of a `secret` block.
    ///
    /// # Errors
    /// An entry is invalid. The error names the first invalid entry.
    pub fn of_secret(entries: Vec<String>) -> Result<UsableBy, UsableByError> {
        UsableBy::parse(entries, &[USABLE_BY_API, USABLE_BY_HUB, USABLE_BY_DISCOVER])
    }

    fn parse(entries: Vec<String>, words: &'static [&'static str]) -> Result<UsableBy, UsableByError> {
        let is_service = |entry: &str| {
            entry.strip_prefix(SERVICE_ENTRY_PREFIX).is_some_and(|name| !name.is_empty() && !name.contains('*'))
        };
        match entries.iter().find(|entry| !words.contains(&entry.as_str()) && !is_service(entry)) {
            None => Ok(UsableBy(entries.into_iter().collect())),
            Some(entry) if entry == USABLE_BY_HUB => Err(UsableByError::HubForPlugin),
            Some(entry) => Err(UsableByError::InvalidEntry { entry: entry.clone(), words }),
        }
    }

    /// Returns the narrowest `usable_by` entry that covers an author. Returns `None` for a configuration file. Also
    /// returns `None` for a container, because a container chooses its own service name.
    pub(super) fn entry_for(author: Author<'_>) -> Option<String> {
        match author.origin {
            Origin::Administrator | Origin::Token if author.service.is_empty() => Some(USABLE_BY_API.to_owned()),
            Origin::Administrator | Origin::Token => Some(format!("{SERVICE_ENTRY_PREFIX}{}", author.service)),
            Origin::Hub => Some(USABLE_BY_HUB.to_owned()),
            Origin::Discoverer => Some(USABLE_BY_DISCOVER.to_owned()),
            Origin::File | Origin::Container => None,
        }
    }

    pub(super) fn includes_author(&self, author: Author<'_>) -> bool {
        matches!(author.origin, Origin::Administrator | Origin::Token) && self.0.contains(USABLE_BY_API)
            || UsableBy::entry_for(author).is_some_and(|entry| self.0.contains(&entry))
    }
}
