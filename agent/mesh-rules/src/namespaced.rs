//! Service names with a namespace, as used in intentions.
//!
//! All local services are in the `default` namespace. Intentions for other namespaces are stored but match no
//! connection.

use super::intention::SERVICE_WILDCARD;

/// The namespace of all local services.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// Separates the namespace from the service in the name of a config entry. Service names cannot contain NUL.
const NAMESPACE_SEPARATOR: char = '\0';

/// A service name qualified by a namespace. Either part may be a wildcard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamespacedName {
    /// The namespace, or `*` for all.
    pub namespace: String,
    /// The service name, or `*` for all.
    pub name: String,
}

/// A service name with more than one `/`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is invalid: input can contain at most one '/'")]
pub struct InvalidName(String);

impl Default for NamespacedName {
    fn default() -> Self {
        NamespacedName::new("", "")
    }
}

impl NamespacedName {
    /// Creates a name. An empty namespace means `default`.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> NamespacedName {
        let namespace = if namespace.is_empty() { DEFAULT_NAMESPACE } else { namespace };
        NamespacedName { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Parses a name such as `db` or `shop/db`.
    ///
    /// # Errors
    /// The name contains more than one `/`.
    pub fn parse(text: &str) -> Result<NamespacedName, InvalidName> {
        match text.split_once('/') {
            None => Ok(NamespacedName::new("", text)),
            Some((namespace, name)) if !name.contains('/') => Ok(NamespacedName::new(namespace, name)),
            Some(_) => Err(InvalidName(text.to_owned())),
        }
    }

    /// Splits the name of a `service-intentions` entry into a namespace and a service name.
    #[must_use]
    pub fn from_config_entry_name(name: &str) -> NamespacedName {
        let (namespace, name) = name.split_once(NAMESPACE_SEPARATOR).unwrap_or((DEFAULT_NAMESPACE, name));
        NamespacedName::new(namespace, name)
    }

    /// Returns the name of the corresponding config entry.
    #[must_use]
    pub fn config_entry_name(&self) -> String {
        match self.namespace.eq_ignore_ascii_case(DEFAULT_NAMESPACE) {
            true => self.name.clone(),
            false => format!("{}{NAMESPACE_SEPARATOR}{}", self.namespace, self.name),
        }
    }

    /// Returns the specificity: 2 for one service, 1 for a whole namespace, 0 for all services.
    #[must_use]
    pub fn specificity(&self) -> u8 {
        u8::from(self.namespace != SERVICE_WILDCARD) + u8::from(self.name != SERVICE_WILDCARD)
    }

    /// Whether this name matches `other`, taking wildcards into account.
    #[must_use]
    pub fn covers(&self, other: &NamespacedName) -> bool {
        let fits = |own: &str, other: &str| own == SERVICE_WILDCARD || own.eq_ignore_ascii_case(other);
        fits(&self.namespace, &other.namespace) && fits(&self.name, &other.name)
    }

    /// Whether the names are equal, ignoring case.
    #[must_use]
    pub fn eq_ignore_case(&self, other: &NamespacedName) -> bool {
        self.namespace.eq_ignore_ascii_case(&other.namespace) && self.name.eq_ignore_ascii_case(&other.name)
    }
}

impl std::fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
