//! Typed access to a document's JSON body.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A document's body: the fields of `T`, plus any unknown fields. The unknown fields are preserved when the body is
/// written back. If a later version may add fields to a nested object, that object is also wrapped in a `DocumentBody`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DocumentBody<T> {
    /// The fields of the body that this version of lictor knows.
    #[serde(flatten)]
    pub known: T,
    /// The unknown fields.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

impl<T> DocumentBody<T> {
    /// Creates the body of a new document.
    pub fn new(known: T) -> DocumentBody<T> {
        DocumentBody { known, others: BTreeMap::new() }
    }
}

impl<T: DeserializeOwned> DocumentBody<T> {
    /// Parses a JSON body.
    ///
    /// # Errors
    /// The body does not match `T`.
    pub fn parse(text: &str) -> serde_json::Result<DocumentBody<T>> {
        serde_json::from_str(text)
    }
}

impl<T: Serialize> DocumentBody<T> {
    /// Serializes the body to JSON.
    ///
    /// # Errors
    /// `T` does not serialize to a JSON object.
    pub fn to_json(&self) -> serde_json::Result<Arc<str>> {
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
    fn unknown_fields_survive_an_update() {
        let text = r#"{"name":"a","port":80,"since":"2031","more":{"deep":[1]}}"#;
        let mut content = DocumentBody::<Rule>::parse(text).unwrap();
        (content.known.name, content.known.port) = ("b".to_string(), None);
        assert_eq!(&*content.to_json().unwrap(), r#"{"name":"b","more":{"deep":[1]},"since":"2031"}"#);
    }

    #[test]
    fn a_document_body_that_does_not_match_the_expected_struct_is_rejected() {
        for text in ["", "[]", r#"{"port":80}"#, r#"{"name":"a","port":"http"}"#] {
            assert!(DocumentBody::<Rule>::parse(text).is_err(), "{text}");
        }
        assert!(DocumentBody::new(7).to_json().is_err());
    }
}
