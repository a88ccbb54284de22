//! The labels of sites and nodes, and the selectors that match them.

use std::collections::BTreeMap;

/// The labels of a site. Only the hub's operator sets them.
pub type Labels = BTreeMap<String, String>;

/// The maximum number of labels of a site.
pub const LABELS_MAX: usize = 32;
/// The maximum length of a label's value.
pub const LABEL_VALUE_BYTES_MAX: usize = 128;

/// The selector key that matches the name of a site.
pub const NAME_LABEL: &str = "name";

/// The only label of a datacenter that is the target of a fleet directory. No site can have it, because its key is not
/// a valid name.
const DATACENTER_LABEL: (&str, &str) = ("lictor:kind", "datacenter");

/// The labels of the hub's own datacenter, or of a datacenter in its federation.
pub fn datacenter_labels() -> Labels {
    Labels::from([(DATACENTER_LABEL.0.to_owned(), DATACENTER_LABEL.1.to_owned())])
}

/// Whether these are the [labels of a datacenter](datacenter_labels), and not those of a site.
pub fn is_datacenter(labels: &Labels) -> bool {
    labels.contains_key(DATACENTER_LABEL.0)
}

/// Whether `name` can name a site, a label or a policy.
pub fn is_valid_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.bytes().all(is_name_byte)
}

/// Whether `byte` may occur in a name.
pub fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte)
}

/// Why labels or a selector are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum LabelError {
    /// A label uses the key that is reserved for the site's name.
    #[error("the label {NAME_LABEL:?} is reserved for the site's name: choose another key")]
    ReservedKey,
    /// There are too many labels.
    #[error("at most {LABELS_MAX} labels are allowed")]
    TooMany,
    /// A key is invalid.
    #[error("label key {key:?} must have 1 to 63 lowercase letters, digits, dashes or underscores")]
    InvalidKey { key: String },
    /// A value is invalid.
    #[error("label {key} needs a value of 1 to {LABEL_VALUE_BYTES_MAX} bytes without commas or control characters")]
    InvalidValue { key: String },
}

/// Validates labels before they are stored.
///
/// # Errors
/// There are too many labels, or a key or value is invalid.
pub fn check_labels(labels: &Labels) -> Result<(), LabelError> {
    if labels.contains_key(NAME_LABEL) {
        return Err(LabelError::ReservedKey);
    }
    check_selector(labels)
}

/// Validates a selector.
///
/// # Errors
/// It has too many labels, or a key or value is invalid.
pub fn check_selector(labels: &Labels) -> Result<(), LabelError> {
    if labels.len() > LABELS_MAX {
        return Err(LabelError::TooMany);
    }
    for (key, value) in labels {
        if !is_valid_name(key) {
            return Err(LabelError::InvalidKey { key: key.clone() });
        }
        if !(1..=LABEL_VALUE_BYTES_MAX).contains(&value.len()) || value.contains(|c: char| c.is_control() || c == ',') {
            return Err(LabelError::InvalidValue { key: key.clone() });
        }
    }
    Ok(())
}

/// Whether a site has every label of `selector`. Values are glob patterns, and the key `name` matches the site's name.
pub fn matches_selector(selector: &Labels, name: &str, labels: &Labels) -> bool {
    selector.iter().all(|(key, pattern)| {
        let value = if key == NAME_LABEL { Some(name) } else { labels.get(key).map(String::as_str) };
        value.is_some_and(|value| agent_compat::go::matches(pattern, value))
    })
}
