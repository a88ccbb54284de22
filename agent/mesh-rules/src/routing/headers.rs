//! Changes to the headers of a request or a response.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::kinds::HeaderModifiers;
use crate::shape;
use crate::validation::{ValidationError, invalid};

/// Headers that delimit messages or describe one connection. Only the proxy may set them.
const RESERVED_HEADERS: [&str; 5] = ["connection", "content-length", "te", "transfer-encoding", "upgrade"];

/// Header changes, which apply in the order `remove`, `set`, `add`. Names are in lowercase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderChanges {
    /// Headers whose value is appended to any existing values.
    pub add: Vec<(String, String)>,
    /// Headers whose value replaces any existing values.
    pub set: Vec<(String, String)>,
    /// Headers that are removed.
    pub remove: Vec<String>,
}

impl HeaderChanges {
    /// Reads a `RequestHeaders` or `ResponseHeaders` block, with field names in any spelling. A null block changes no
    /// headers.
    ///
    /// # Errors
    /// A field is unknown, or a header is invalid or reserved.
    pub fn read(block: &Value) -> Result<HeaderChanges, ValidationError> {
        let fields = shape::read(block, HeaderModifiers::FIELDS)?;
        let HeaderModifiers { add, set, remove } = HeaderModifiers::of(&fields);
        let pairs = |pairs: BTreeMap<&str, &str>| -> Result<Vec<(String, String)>, ValidationError> {
            pairs
                .into_iter()
                .map(|(name, value)| Ok((parse_changeable_header_name(name)?, parse_new_header_value(name, value)?)))
                .collect()
        };
        let remove = remove.into_iter().flatten().map(parse_changeable_header_name).collect::<Result<_, _>>()?;
        Ok(HeaderChanges { add: pairs(add)?, set: pairs(set)?, remove })
    }

    /// Merges `self`, the changes of an inner splitter, with the changes of the `outer` splitter. If both have a value
    /// for a header, the inner splitter's value wins.
    #[must_use]
    pub fn merge_with_outer_splitter(self, outer: &HeaderChanges) -> HeaderChanges {
        let merge = |mut inner: Vec<(String, String)>, outer: &[(String, String)]| {
            let is_new = |(name, _): &&(String, String)| inner.iter().all(|(own, _)| own != name);
            let inherited: Vec<_> = outer.iter().filter(is_new).cloned().collect();
            inner.extend(inherited);
            inner
        };
        let remove = [&self.remove[..], &outer.remove[..]].concat();
        HeaderChanges { add: merge(self.add, &outer.add), set: merge(self.set, &outer.set), remove }
    }

    /// Returns the changes in the API's format; null if there are no changes.
    #[must_use]
    pub fn to_api_json(&self) -> Value {
        let object = |pairs: &[(String, String)]| -> Map<String, Value> {
            pairs.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect()
        };
        if *self == HeaderChanges::default() {
            return Value::Null;
        }
        json!({"Add": object(&self.add), "Set": object(&self.set), "Remove": self.remove})
    }
}

fn parse_changeable_header_name(name: &str) -> Result<String, ValidationError> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let lowercase = name.to_ascii_lowercase();
    if name.is_empty() || name.len() > 256 || !name.bytes().all(is_token) {
        return Err(invalid!("{name:?} is not a valid header name"));
    }
    match RESERVED_HEADERS.contains(&lowercase.as_str()) {
        true => Err(invalid!("header {name:?} cannot be changed, because the proxy sets it")),
        false => Ok(lowercase),
    }
}

fn parse_new_header_value(name: &str, value: &str) -> Result<String, ValidationError> {
    match value.contains(|one: char| one.is_control() && one != '\t') {
        true => Err(invalid!("the value of header {name:?} must not contain control characters")),
        false => Ok(value.to_owned()),
    }
}
