//! The name and labels of a check's metric, in a form that Prometheus accepts.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::labels::Labels;
use serde::{Deserialize, Serialize};

/// The limit on the combined length of a metric name and its labels.
const TEXT_BYTES_MAX: usize = 512;

/// The memory that a series takes in addition to its text.
const SERIES_OVERHEAD_BYTES: usize = 96;

const SEPARATOR: char = '\0';

/// The prefix of every exported metric name, so that a site cannot imitate the metrics of other programs.
const EXPORTED_NAME_PREFIX: &str = "lictor_check_";

/// The name of the exported label that holds the site's name. It also serves as a prefix for the site's other labels.
/// For example, a site's label `region` is exported as `site_region`.
const SITE_LABEL: &str = "site";

/// A metric name with its labels. Label names that the hub or Prometheus adds are reserved, so a series cannot use
/// them. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Series(Arc<str>);

/// A series is invalid. Either its name and labels are too long in total, or they are not in the normalized form that
/// [`Series::new`] produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a series needs a valid name and valid labels, with at most {TEXT_BYTES_MAX} bytes in total")]
pub struct InvalidSeries;

fn sanitize_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

fn has_only_name_characters(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn is_permitted_label(name: &str) -> bool {
    let is_of_site = name.strip_prefix(SITE_LABEL).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'));
    let is_reserved = is_of_site || name.starts_with("__") || matches!(name, "job" | "instance");
    has_only_name_characters(name) && !name.starts_with(|c: char| c.is_ascii_digit()) && !is_reserved
}

impl Series {
    /// Builds a series. A label whose name is reserved or already taken gets the prefix `exported_`, as in Prometheus.
    /// A label with an empty value is omitted, but its name still counts as taken.
    ///
    /// # Errors
    /// The name is empty, or the result is too long.
    pub fn new<'a>(name: &str, labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Series, InvalidSeries> {
        let mut sorted = BTreeMap::new();
        for (label, value) in labels {
            let mut label = sanitize_name(label);
            while !is_permitted_label(&label) || sorted.contains_key(&label) {
                label.insert_str(0, "exported_");
            }
            sorted.insert(label, value.replace(char::is_control, "\u{fffd}"));
        }
        let mut text = sanitize_name(name);
        for (label, value) in sorted.iter().filter(|(_, value)| !value.is_empty()) {
            text.push_str(&format!("{SEPARATOR}{label}{SEPARATOR}{value}"));
        }
        Series::try_from(text)
    }

    /// The name that the check gave the metric.
    pub fn name(&self) -> &str {
        self.0.split(SEPARATOR).next().unwrap_or_default()
    }

    /// The metric's name in Prometheus.
    pub(super) fn exported_name(&self) -> String {
        format!("{EXPORTED_NAME_PREFIX}{}", self.name())
    }

    /// The labels, sorted by name.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut parts = self.0.split(SEPARATOR).skip(1);
        std::iter::from_fn(move || Some((parts.next()?, parts.next().unwrap_or_default())))
    }

    /// The value of one label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels().find(|(label, _)| *label == name).map(|(_, value)| value)
    }

    /// The memory that the series takes as the key of a map.
    pub(super) fn memory_bytes(&self) -> usize {
        self.0.len() + SERIES_OVERHEAD_BYTES
    }
}

impl TryFrom<String> for Series {
    type Error = InvalidSeries;

    fn try_from(text: String) -> Result<Series, InvalidSeries> {
        let series = Series(text.into());
        let is_valid_label = |(label, value): (&str, &str)| {
            is_permitted_label(label) && !value.is_empty() && !value.contains(char::is_control)
        };
        let is_valid = series.0.len() <= TEXT_BYTES_MAX
            && has_only_name_characters(series.name())
            && series.labels().all(is_valid_label)
            && series.labels().is_sorted_by(|one, next| one.0 < next.0);
        if is_valid { Ok(series) } else { Err(InvalidSeries) }
    }
}

/// The labels that the hub adds to each series of a site. They come from the hub's registry, never from the site.
pub(super) fn exported_site_labels(site: &str, labels: &Labels) -> Labels {
    let prefixed = labels.iter().map(|(key, value)| (format!("{SITE_LABEL}_{}", sanitize_name(key)), value.clone()));
    prefixed.chain([(SITE_LABEL.to_owned(), site.to_owned())]).collect()
}
