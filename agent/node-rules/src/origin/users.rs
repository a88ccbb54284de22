//! The `usable_by` setting of plugins and secrets.

use std::collections::BTreeSet;

use super::{DefinitionAuthor, Origin};

/// The `usable_by` keyword that allows all API callers.
const API_KEYWORD: &str = "api";

/// The prefix of `service:NAME` in a `usable_by` list. Such an entry lets API callers use the plugin or secret in
/// checks of the service NAME.
const SERVICE_NAME_PREFIX: &str = "service:";

const HUB_KEYWORD: &str = "hub";

/// The `usable_by` keyword that allows the checks of discovered services. Those checks are defined in `discover`
/// blocks.
const DISCOVER_KEYWORD: &str = "discover";

/// A parsed `usable_by` setting. It lists who may use a plugin or a secret in their checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedUsers(BTreeSet<String>);

/// Why a `usable_by` setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum AllowedUsersError {
    /// The `usable_by` list of a `plugin` block contains `hub`. The hub's access to plugins is set in
    /// `fleet.usable_plugins` instead.
    #[error("usable_by cannot list the hub for a plugin: use fleet.usable_plugins")]
    HubForPlugin,
    /// An entry is neither a valid `service:NAME` nor one of the keywords in `words`.
    #[error("usable_by: {entry:?} must be service:NAME with an exact name, or {}", .words.join(", "))]
    InvalidEntry { entry: String, words: &'static [&'static str] },
}

impl AllowedUsers {
    /// Parses the `usable_by` setting of a `plugin` block.
    ///
    /// # Errors
    /// An entry is invalid. The error names the first invalid entry.
    pub fn parse_for_plugin(entries: Vec<String>) -> Result<AllowedUsers, AllowedUsersError> {
        AllowedUsers::parse(entries, &[API_KEYWORD])
    }

    /// Parses the `usable_by` setting of a `secret` block.
    ///
    /// # Errors
    /// An entry is invalid. The error names the first invalid entry.
    pub fn parse_for_secret(entries: Vec<String>) -> Result<AllowedUsers, AllowedUsersError> {
        AllowedUsers::parse(entries, &[API_KEYWORD, HUB_KEYWORD, DISCOVER_KEYWORD])
    }

    fn parse(entries: Vec<String>, words: &'static [&'static str]) -> Result<AllowedUsers, AllowedUsersError> {
        let is_service = |entry: &str| {
            entry.strip_prefix(SERVICE_NAME_PREFIX).is_some_and(|name| !name.is_empty() && !name.contains('*'))
        };
        match entries.iter().find(|entry| !words.contains(&entry.as_str()) && !is_service(entry)) {
            None => Ok(AllowedUsers(entries.into_iter().collect())),
            Some(entry) if entry == HUB_KEYWORD => Err(AllowedUsersError::HubForPlugin),
            Some(entry) => Err(AllowedUsersError::InvalidEntry { entry: entry.clone(), words }),
        }
    }

    /// Returns the most specific entry that a `usable_by` list could contain to allow `author`, such as `service:web`.
    ///
    /// Returns `None` for a configuration file, which needs no entry. Also returns `None` for a container, which no
    /// entry can allow. A container chooses its own service name, so it could pose as any listed service.
    pub(super) fn narrowest_usable_by_entry(author: DefinitionAuthor<'_>) -> Option<String> {
        match author.origin {
            Origin::Administrator | Origin::Token if author.service.is_empty() => Some(API_KEYWORD.to_owned()),
            Origin::Administrator | Origin::Token => Some(format!("{SERVICE_NAME_PREFIX}{}", author.service)),
            Origin::Hub => Some(HUB_KEYWORD.to_owned()),
            Origin::Discoverer => Some(DISCOVER_KEYWORD.to_owned()),
            Origin::File | Origin::Container => None,
        }
    }

    pub(super) fn allows(&self, author: DefinitionAuthor<'_>) -> bool {
        matches!(author.origin, Origin::Administrator | Origin::Token) && self.0.contains(API_KEYWORD)
            || AllowedUsers::narrowest_usable_by_entry(author).is_some_and(|entry| self.0.contains(&entry))
    }
}
