//! The permitted names and sizes of items, bundles and revisions.
//!
//! A site stores the content of its bundle twice: once as blobs, and once as KV keys and plugin files. While the site
//! changes to another revision, it also holds two bundles. The bundle limits keep the total within the memory of a 256
//! MB device.

use agent_core::labels::is_valid_name;
use agent_core::state::blob::{BLOB_BYTES_MAX, BlobRef};
use agent_core::state::kv::VALUE_BYTES_MAX;
use agent_core::state::plugin::{InvalidPluginName, check_name};

use super::plugin_scope::declared_plugin;
use super::{ItemKind, Items};

/// The KV prefix of lictor's own keys, such as plugin versions and reload locks.
pub const RESERVED_KV_PREFIX: &str = "lictor/";

/// The maximum length of an item's name, in bytes.
pub const NAME_BYTES_MAX: usize = 480;

/// The maximum number of items in one site's bundle.
pub(crate) const BUNDLE_ITEMS_MAX: u64 = 10_000;

/// The maximum total size of one site's items, except plugin files.
pub(crate) const BUNDLE_BYTES_MAX: u64 = 8 << 20;

/// The maximum total size of one site's plugin files.
pub(crate) const BUNDLE_PLUGIN_BYTES_MAX: u64 = REVISION_BYTES_MAX - BUNDLE_BYTES_MAX;

/// The maximum total size of one site's expanded content. Only items with placeholders count. The hub builds and hashes
/// this content for each site.
pub(super) const EXPANDED_CONTENT_BYTES_MAX: u64 = 512 << 10;

/// The maximum number of placeholders in one site's items.
pub(super) const PLACEHOLDERS_MAX: usize = 1000;

/// The maximum total size of the content that the hub parses for one revision and keeps in memory. Only content with
/// placeholders is parsed. Identical content counts once.
pub(super) const PARSED_CONTENT_BYTES_MAX: u64 = 2 << 20;

/// The maximum number of assignments in a revision, because each is matched against every site. `site` blocks do not
/// count.
pub(crate) const ASSIGNMENTS_MAX: usize = 500;

/// The maximum number of plugin declarations in one `Assignment`.
pub const PLUGINS_MAX: usize = 64;

/// The maximum size of a manifest, which allows about 50,000 items.
pub const MANIFEST_BYTES_MAX: u64 = 8 << 20;

/// The maximum storage of one revision, as [`blob_storage_bytes`] counts it.
pub const REVISION_BYTES_MAX: u64 = 48 << 20;

/// The storage overhead of one document, in bytes. A blob is stored as several documents.
pub(super) const DOCUMENT_OVERHEAD_BYTES: u64 = 256;

/// Returns the storage that a blob takes: its content, plus the overhead of one document for each chunk and one that
/// marks the blob as complete.
pub fn blob_storage_bytes(blob: &BlobRef) -> u64 {
    blob.size.saturating_add((u64::from(blob.chunk_count()) + 1) * DOCUMENT_OVERHEAD_BYTES)
}

/// The size limit of an item's content.
pub fn item_bytes_max(kind: ItemKind) -> u64 {
    match kind {
        ItemKind::Prefix => 0,
        ItemKind::PluginSignature => 1 << 10,
        ItemKind::PluginFile => BLOB_BYTES_MAX,
        ItemKind::Key => VALUE_BYTES_MAX as u64,
        ItemKind::Query => 16 << 10,
        ItemKind::Policy | ItemKind::Plugin | ItemKind::Service | ItemKind::Check | ItemKind::Template => 256 << 10,
    }
}

/// Why the name or size of an item is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ItemError {
    /// The name is empty, too long, or contains control characters.
    #[error("the name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    MalformedName,
    /// The name violates a rule for this kind of item.
    #[error("{rule}")]
    InvalidName { rule: &'static str },
    /// The name is not a valid plugin name.
    #[error(transparent)]
    PluginName(#[from] InvalidPluginName),
    /// The key or prefix starts with [`RESERVED_KV_PREFIX`].
    #[error("the prefix {RESERVED_KV_PREFIX} is reserved for lictor's own keys: choose another prefix")]
    ReservedPrefix,
    /// The content exceeds the limit for this kind of item.
    #[error("the content has {size} bytes, but the limit is {max}")]
    TooLarge { size: u64, max: u64 },
}

/// Validates the name and size of an item.
///
/// # Errors
/// The rule that the item violates.
pub fn check_item(kind: ItemKind, name: &str, size: u64) -> Result<(), ItemError> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
        return Err(ItemError::MalformedName);
    }
    match kind {
        ItemKind::Prefix => {
            check_key(name.strip_suffix('/').ok_or(ItemError::InvalidName { rule: "a prefix must end with a slash" })?)?
        }
        ItemKind::Key => check_key(name)?,
        ItemKind::Policy if name == "global-management" => {
            return Err(ItemError::InvalidName { rule: "the built-in policy cannot be changed: choose another name" });
        }
        ItemKind::Policy | ItemKind::Query if !is_valid_name(name) => {
            return Err(ItemError::InvalidName {
                rule: "the name must have 1 to 63 lowercase letters, digits, dashes or underscores",
            });
        }
        ItemKind::PluginFile | ItemKind::PluginSignature | ItemKind::Plugin => check_name(name)?,
        ItemKind::Template if !name.starts_with('/') || name.split('/').any(|part| part == "..") => {
            return Err(ItemError::InvalidName { rule: "destination must be an absolute path without \"..\"" });
        }
        ItemKind::Policy | ItemKind::Query | ItemKind::Service | ItemKind::Check | ItemKind::Template => {}
    }
    match item_bytes_max(kind) {
        max if size > max => Err(ItemError::TooLarge { size, max }),
        _ => Ok(()),
    }
}

fn check_key(key: &str) -> Result<(), ItemError> {
    if key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(ItemError::InvalidName {
            rule: "no part of the name between slashes may be empty, \".\" or \"..\"",
        });
    }
    if format!("{key}/").starts_with(RESERVED_KV_PREFIX) {
        return Err(ItemError::ReservedPrefix);
    }
    Ok(())
}

/// Why the items of a site are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum BundleError {
    /// An item is invalid.
    #[error("{} {name:?}: {cause}", .kind.name())]
    Item { kind: ItemKind, name: String, cause: ItemError },
    /// The items together exceed a limit.
    #[error("{used} {unit} exceed the limit of {max} for one site")]
    TooLarge { used: u64, max: u64, unit: &'static str },
}

/// Validates all items of a site, and their total size.
///
/// # Errors
/// The first rule that the items violate.
pub fn check_bundle(items: &Items) -> Result<(), BundleError> {
    for ((kind, name), content) in items {
        let declared = if *kind == ItemKind::Plugin { declared_plugin(name) } else { name };
        check_item(*kind, declared, content.size).map_err(|cause| BundleError::Item {
            kind: *kind,
            name: name.clone(),
            cause,
        })?;
    }
    BundleUsage::of(items).check_limits()
}

/// The item count and total sizes of a bundle.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BundleUsage {
    items: u64,
    bytes: u64,
    plugin_bytes: u64,
}

impl BundleUsage {
    pub(super) fn of(items: &Items) -> BundleUsage {
        let mut usage = BundleUsage::default();
        items.iter().for_each(|((kind, _), content)| usage.replace(*kind, None, Some(content)));
        usage
    }

    /// Accounts for a change of one item. `old` must already be included in the totals.
    pub(super) fn replace(&mut self, kind: ItemKind, old: Option<&BlobRef>, new: Option<&BlobRef>) {
        let size = |content: Option<&BlobRef>| content.map_or(0, |content| content.size.min(BLOB_BYTES_MAX));
        let bytes = if kind == ItemKind::PluginFile { &mut self.plugin_bytes } else { &mut self.bytes };
        *bytes = *bytes + size(new) - size(old);
        self.items = self.items + u64::from(new.is_some()) - u64::from(old.is_some());
    }

    /// Adds `EXPANDED_CONTENT_BYTES_MAX` to the size, because expanding placeholders can enlarge a site's bundle by up
    /// to that much.
    pub(super) fn reserve_space_for_expansion(&mut self) {
        self.bytes += EXPANDED_CONTENT_BYTES_MAX;
    }

    pub(super) fn check_limits(&self) -> Result<(), BundleError> {
        let totals = [
            (self.items, BUNDLE_ITEMS_MAX, "items"),
            (self.bytes, BUNDLE_BYTES_MAX, "bytes of keys, policies and definitions"),
            (self.plugin_bytes, BUNDLE_PLUGIN_BYTES_MAX, "bytes of plugin files"),
        ];
        match totals.into_iter().find(|(used, max, _)| used > max) {
            Some((used, max, unit)) => Err(BundleError::TooLarge { used, max, unit }),
            None => Ok(()),
        }
    }
}
