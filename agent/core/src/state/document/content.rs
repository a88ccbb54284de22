//! Typed access to a document's JSON body.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A document's text: the members of `T`, and those that this version does not know, which stay as they are when it
/// writes the text again. Where an object inside may gain members too, it is a `Content` itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Content<T> {
    /// What this version knows.
    #[serde(flatten)]
    pub known: T,
    /// The rest.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

impl<T> Content<T> {
    /// The content of a new document.
    pub fn new(known: T) -> Content<T> {
        Content { known, others: BTreeMap::new() }
    }
}

impl<T: DeserializeOwned> Content<T> {
    /// Reads a text.
    ///
    /// # Errors
    /// What does not fit `T`.
    pub fn parse(text: &str) -> serde_json::Result<Content<T>> {
        serde_json::from_str(text)
    }
}

impl<T: Serialize> Content<T> {
    /// The text.
    ///
    /// # Errors
    /// `T` is no JSON object.
    pub fn text(&self) -> serde_json::Result<Arc<str>> {
        Ok(serde_json::to_string(self)?.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Rule {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        port: Option<u16>,
    }

    #[test]
    fn members_of_later_versions_survive_a_change() {
        let text = r#"{"name":"a","port":80,"since":"2031","more":{"deep":[1]}}"#;
        let mut content = Content::<Rule>::parse(text).unwrap();
        (content.known.name, content.known.port) = ("b".to_string(), None);
        assert_eq!(&*content.text().unwrap(), r#"{"name":"b","more":{"deep":[1]},"since":"2031"}"#);
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        for text in ["", "[]", r#"{"port":80}"#, r#"{"name":"a","port":"http"}"#] {
            assert!(Content::<Rule>::parse(text).is_err(), "{text}");
        }
        assert!(Content::new(7).text().is_err());
    }
}
