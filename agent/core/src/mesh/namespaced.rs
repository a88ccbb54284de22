//! Service names with a namespace, as used in intentions.
//!
//! All local services are in the `default` namespace. Intentions for other namespaces are stored but match no
//! connection.

use super::intention::ALL;

/// The namespace that services are in.
pub const DEFAULT: &str = "default";

/// Stands between namespace and name in the names of entries, for names of services have no zero.
const BETWEEN: char = '\0';

/// A service, or all of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Namespaced {
    /// Its namespace; `*` for all.
    pub namespace: String,
    /// Its name; `*` for all.
    pub name: String,
}

impl Default for Namespaced {
    fn default() -> Self {
        Namespaced::new("", "")
    }
}

impl Namespaced {
    /// By a namespace, which may be left out, and a name.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Namespaced {
        let namespace = if namespace.is_empty() { DEFAULT } else { namespace };
        Namespaced { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// As people write it: `db` or `shop/db`.
    ///
    /// # Errors
    /// It has more parts.
    pub fn parse(text: &str) -> Result<Namespaced, String> {
        match text.split_once('/') {
            None => Ok(Namespaced::new("", text)),
            Some((namespace, name)) if !name.contains('/') => Ok(Namespaced::new(namespace, name)),
            Some(_) => Err(format!("{text:?} is invalid: input can contain at most one '/'")),
        }
    }

    /// By the name of its entry.
    #[must_use]
    pub fn of_entry(name: &str) -> Namespaced {
        let (namespace, name) = name.split_once(BETWEEN).unwrap_or((DEFAULT, name));
        Namespaced::new(namespace, name)
    }

    /// The name of its entry.
    #[must_use]
    pub fn entry(&self) -> String {
        match self.namespace.eq_ignore_ascii_case(DEFAULT) {
            true => self.name.clone(),
            false => format!("{}{BETWEEN}{}", self.namespace, self.name),
        }
    }

    /// How much it says: 2 for one service, 1 for those of a namespace, 0 for all.
    #[must_use]
    pub fn exactness(&self) -> u8 {
        u8::from(self.namespace != ALL) + u8::from(self.name != ALL)
    }

    /// Whether it stands for another one.
    #[must_use]
    pub fn covers(&self, other: &Namespaced) -> bool {
        let fits = |own: &str, other: &str| own == ALL || own.eq_ignore_ascii_case(other);
        fits(&self.namespace, &other.namespace) && fits(&self.name, &other.name)
    }

    /// Whether both are the same.
    #[must_use]
    pub fn is(&self, other: &Namespaced) -> bool {
        self.namespace.eq_ignore_ascii_case(&other.namespace) && self.name.eq_ignore_ascii_case(&other.name)
    }
}

impl std::fmt::Display for Namespaced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
