//! A parse tree that preserves the layout of a document: every value has its line number, and repeated keys stay
//! separate.

use serde_json::{Deserializer, Map, Value};

use super::{ParseError, check_size, error_without_position, parse_json, parser};

/// A value and its position.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The line number of the value's key. For a list item, the line number of the item itself. The first line is 1.
    pub line: usize,
    /// The value.
    pub content: NodeContent,
}

/// The value of a [`Node`].
#[derive(Clone, Debug, PartialEq)]
pub enum NodeContent {
    /// A block or an object, with its fields in the order of the document.
    Object(Vec<(String, Node)>),
    /// A list.
    List(Vec<Node>),
    /// A string, number, boolean or null.
    Scalar(Value),
}

/// Merges repeated keys as [`super::parse`] does for HCL.
impl From<Node> for Value {
    fn from(node: Node) -> Value {
        match node.content {
            NodeContent::Object(fields) => {
                let mut object = Map::new();
                for (key, value) in fields {
                    parser::insert_or_merge_field(&mut object, key, value.into());
                }
                Value::Object(object)
            }
            NodeContent::List(items) => items.into_iter().map(Value::from).collect(),
            NodeContent::Scalar(value) => value,
        }
    }
}

/// Reads HCL, or JSON if the first character is `{`.
///
/// # Errors
/// Fails in the same way as [`super::parse`].
pub fn parse(text: &str) -> Result<Node, ParseError> {
    if text.trim_start().starts_with('{') {
        return from_json(text);
    }
    check_size(text)?;
    parser::parse_document(text)
}

/// Reads JSON.
///
/// # Errors
/// Fails in the same way as [`parse_json`].
pub fn from_json(text: &str) -> Result<Node, ParseError> {
    // `parse_json` validates the syntax and the nesting depth, so the scanner does not need to check them.
    parse_json(text)?;
    let mut scanner = Scanner { rest: text, line: 1 };
    match text.trim().is_empty() {
        true => Ok(Node { line: 1, content: NodeContent::Object(Vec::new()) }),
        false => scanner.parse_node().ok_or_else(|| error_without_position("invalid JSON".to_owned())),
    }
}

/// Walks through valid JSON.
struct Scanner<'a> {
    rest: &'a str,
    line: usize,
}

impl Scanner<'_> {
    fn skip_separators(&mut self) {
        let rest = self.rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.line += self.rest[..self.rest.len() - rest.len()].matches('\n').count();
        self.rest = rest;
    }

    fn consume_bracket(&mut self, bracket: char) -> bool {
        self.skip_separators();
        self.rest.strip_prefix(bracket).map(|rest| self.rest = rest).is_some()
    }

    fn parse_scalar(&mut self) -> Option<Value> {
        let mut values = Deserializer::from_str(self.rest).into_iter();
        let value = values.next()?.ok()?;
        self.rest = &self.rest[values.byte_offset()..];
        Some(value)
    }

    fn parse_node(&mut self) -> Option<Node> {
        self.skip_separators();
        let line = self.line;
        let content = if self.consume_bracket('{') {
            let mut fields = Vec::new();
            while !self.consume_bracket('}') {
                let line = self.line;
                let key = self.parse_scalar()?.as_str()?.to_owned();
                fields.push((key, Node { line, ..self.parse_node()? }));
            }
            NodeContent::Object(fields)
        } else if self.consume_bracket('[') {
            let mut items = Vec::new();
            while !self.consume_bracket(']') {
                items.push(self.parse_node()?);
            }
            NodeContent::List(items)
        } else {
            NodeContent::Scalar(self.parse_scalar()?)
        };
        Some(Node { line, content })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line_numbers(node: &Node) -> Vec<usize> {
        let inner: Vec<usize> = match &node.content {
            NodeContent::Object(fields) => fields.iter().flat_map(|(_, node)| line_numbers(node)).collect(),
            NodeContent::List(items) => items.iter().flat_map(line_numbers).collect(),
            NodeContent::Scalar(_) => Vec::new(),
        };
        [vec![node.line], inner].concat()
    }

    #[test]
    fn equivalent_hcl_and_json_documents_yield_the_same_values_and_line_numbers() {
        let hcl = parse("\na \"b\" {\n c = [\n1,\n\"]\"] }\na \"d\" {}").unwrap();
        let json = parse("{\n\"a\": {\"b\": {\n \"c\": [\n1,\n\"\\u005d\"] }},\n\"a\": {\"d\": {}}}").unwrap();
        assert_eq!(line_numbers(&hcl), [1, 2, 2, 3, 4, 5, 6, 6]);
        assert_eq!(hcl, json);
        assert_eq!(Value::from(json), serde_json::json!({"a": [{"b": {"c": [1, "]"]}}, {"d": {}}]}));
    }
}
