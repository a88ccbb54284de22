//! A field value that several records share.
//!
//! The instances of a service usually have the same tags and metadata, a check has the same tags as its instance, and
//! most checks have an empty definition. If each record stored its own copy of these fields, the copies would take most
//! of the catalog's memory.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::CheckDefinition;

/// A copy-on-write `T` that has the size of one pointer, and allocates nothing while the value is empty. It is encoded
/// like `T`.
#[derive(Clone, Default)]
pub struct Shared<T>(Option<Arc<T>>);

/// A type that [`Shared`] can hold.
pub trait Shareable: Clone + Default + Eq + 'static {
    /// Returns a static reference to the empty value, which is also the type's default.
    fn empty() -> &'static Self;
}

impl Shareable for Vec<String> {
    fn empty() -> &'static Self {
        static EMPTY: Vec<String> = Vec::new();
        &EMPTY
    }
}

impl Shareable for BTreeMap<String, String> {
    fn empty() -> &'static Self {
        static EMPTY: BTreeMap<String, String> = BTreeMap::new();
        &EMPTY
    }
}

impl Shareable for CheckDefinition {
    fn empty() -> &'static Self {
        static EMPTY: LazyLock<CheckDefinition> = LazyLock::new(CheckDefinition::default);
        &EMPTY
    }
}

impl<T: Shareable> Shared<T> {
    /// Shares the allocation of `other` if the two values are equal.
    pub(super) fn deduplicate_with(&mut self, other: &Self) {
        if self == other {
            *self = other.clone();
        }
    }

    /// Returns the inner value, cloning it if it is shared.
    pub fn into_inner(self) -> T {
        self.0.map(Arc::unwrap_or_clone).unwrap_or_default()
    }
}

impl<T: Shareable> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::empty())
    }
}

impl<T: Shareable> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(self.0.get_or_insert_default())
    }
}

impl<T: Shareable> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Shared((value != *T::empty()).then(|| Arc::new(value)))
    }
}

impl<E, T: Shareable + FromIterator<E>> FromIterator<E> for Shared<T> {
    fn from_iter<I: IntoIterator<Item = E>>(elements: I) -> Self {
        T::from_iter(elements).into()
    }
}

impl<T: Shareable> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq::<T>(&**self, &**other) || **self == **other
    }
}

impl<T: Shareable> Eq for Shared<T> {}

impl<T: Shareable + fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl<T: Shareable + Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: Shareable + Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Shared::from)
    }
}
