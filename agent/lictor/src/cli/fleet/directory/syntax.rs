//! Reads blocks and attributes from a parsed file. Each error has a line number.

use agent_compat::hcl::outline::{Node, NodeContent};
use agent_core::labels::Labels;
use serde_json::Value;

/// An error in the file that is being read.
pub(super) struct LineError {
    pub(super) line: usize,
    pub(super) message: String,
}

pub(super) fn error(line: usize, message: impl Into<String>) -> LineError {
    LineError { line, message: message.into() }
}

/// An HCL or JSON object that is being decoded. The `take` methods remove each field that they read.
pub(super) struct Block {
    pub(super) line: usize,
    pub(super) fields: Vec<(String, Node)>,
}

impl Block {
    /// Converts an object, or a list of one object, to a block. Field names are not case-sensitive, as in the agent's
    /// configuration.
    pub(super) fn from_node(node: Node, what: &str) -> Result<Block, LineError> {
        let mut block = Block::from_node_keeping_case(node, what)?;
        block.fields.iter_mut().for_each(|(name, _)| name.make_ascii_lowercase());
        Ok(block)
    }

    /// Converts an object to a block, and keeps the case of its field names. Used where the names are user data.
    fn from_node_keeping_case(node: Node, what: &str) -> Result<Block, LineError> {
        match node.content {
            NodeContent::Object(fields) => Ok(Block { line: node.line, fields }),
            NodeContent::List(mut items) if items.len() == 1 => Block::from_node_keeping_case(items.remove(0), what),
            NodeContent::List(_) | NodeContent::Scalar(_) => {
                Err(error(node.line, format!("{what} must be a block in braces")))
            }
        }
    }

    pub(super) fn take(&mut self, name: &str) -> Result<Option<Node>, LineError> {
        let mut found = self.fields.extract_if(.., |(key, _)| key == name).map(|(_, node)| node);
        match (found.next(), found.next()) {
            (Some(first), Some(second)) => Err(repeated_attribute_error(name, &first, &second)),
            (first, _) => Ok(first),
        }
    }

    /// Takes the string field `name`, and returns its line number and value.
    pub(super) fn take_string(&mut self, name: &str) -> Result<Option<(usize, String)>, LineError> {
        self.take(name)?.map(|node| Ok((node.line, decode_string(name, node)?))).transpose()
    }

    pub(super) fn take_bool(&mut self, name: &str) -> Result<bool, LineError> {
        match self.take(name)? {
            None => Ok(false),
            Some(Node { content: NodeContent::Scalar(Value::Bool(flag)), .. }) => Ok(flag),
            Some(node) => Err(error(node.line, format!("{name} must be true or false, without quotes"))),
        }
    }

    /// The entries of a map of strings, each with its line.
    pub(super) fn take_string_map(&mut self, name: &str) -> Result<Vec<(usize, String, String)>, LineError> {
        let Some(node) = self.take(name)? else { return Ok(Vec::new()) };
        let entry =
            |(key, node): (String, Node)| Ok((node.line, key.clone(), decode_string(&format!("{name}.{key}"), node)?));
        Block::from_node_keeping_case(node, name)?.fields.into_iter().map(entry).collect()
    }

    pub(super) fn take_label_selector(&mut self, name: &str) -> Result<Labels, LineError> {
        let mut selector = Labels::new();
        for (line, key, pattern) in self.take_string_map(name)? {
            if selector.insert(key.clone(), pattern).is_some() {
                return Err(error(line, format!("{name}.{key} is set twice: use one pattern for each key")));
            }
        }
        Ok(selector)
    }

    /// Reports an unknown field if any field is left after the calls to the `take` methods.
    pub(super) fn reject_remaining_fields(self, known: &str) -> Result<(), LineError> {
        self.fields.first().map_or(Ok(()), |(name, node)| Err(unknown_field_error(name, node, known)))
    }

    /// Rejects an attribute that is set twice. The agent's parser would silently use the last value.
    pub(super) fn reject_repeated_attributes(&self) -> Result<(), LineError> {
        let mut seen = std::collections::BTreeMap::new();
        for (name, node) in self.fields.iter().filter(|(_, node)| matches!(node.content, NodeContent::Scalar(_))) {
            if let Some(first) = seen.insert(name, node) {
                return Err(repeated_attribute_error(name, first, node));
            }
        }
        Ok(())
    }

    /// Returns the fields that no `take` method has removed, as the agent's configuration parser would return them.
    pub(super) fn remaining_fields_as_value(&self) -> Value {
        Node { line: self.line, content: NodeContent::Object(self.fields.clone()) }.into()
    }

    /// Adds a line number to an error message from one of the agent's decoders. Uses the line of the field that the
    /// message names, or else the line of the block.
    pub(super) fn to_line_error(&self, message: &str) -> LineError {
        let words = message.strip_prefix("invalid config key ").unwrap_or(message);
        let mut line = self.line;
        let mut scope = self.fields.iter().collect::<Vec<_>>();
        for word in words.split(|c: char| !c.is_alphanumeric() && c != '_') {
            let mut found = Vec::new();
            scope.iter().for_each(|field| find_fields(field, word, &mut found));
            match found[..] {
                [] => {}
                [(_, node)] => (line, scope) = (node.line, fields_of(node)),
                _ => scope = found.into_iter().flat_map(|(_, node)| fields_of(node)).collect(),
            }
        }
        // Join the message into one line, because some of Consul's messages are multi-line lists.
        error(line, message.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

fn fields_of(node: &Node) -> Vec<&(String, Node)> {
    match &node.content {
        NodeContent::Object(fields) => fields.iter().collect(),
        NodeContent::List(items) => items.iter().flat_map(fields_of).collect(),
        NodeContent::Scalar(_) => Vec::new(),
    }
}

fn find_fields<'a>(field: &'a (String, Node), name: &str, found: &mut Vec<&'a (String, Node)>) {
    match field.0.eq_ignore_ascii_case(name) {
        true => found.push(field),
        false => fields_of(&field.1).into_iter().for_each(|inner| find_fields(inner, name, found)),
    }
}

fn repeated_attribute_error(name: &str, first: &Node, second: &Node) -> LineError {
    error(second.line, format!("{name} is already set in line {}", first.line))
}

/// Returns the value of a string node. A number is not converted to a string, because `0600` or `1.10` would not keep
/// its spelling.
fn decode_string(name: &str, node: Node) -> Result<String, LineError> {
    match node.content {
        NodeContent::Scalar(Value::String(text)) => Ok(text),
        _ => Err(error(node.line, format!("{name} must be a string in quotes"))),
    }
}

pub(super) fn unknown_field_error(name: &str, node: &Node, known: &str) -> LineError {
    error(node.line, format!("unknown field {name:?}: expected {known}"))
}

/// The elements of a list, or else the node itself. JSON writes repeated blocks as a list.
pub(super) fn list_elements(node: Node) -> Vec<Node> {
    match node.content {
        NodeContent::List(items) => items,
        NodeContent::Object(_) | NodeContent::Scalar(_) => vec![node],
    }
}

/// The names and bodies of blocks such as `plugin "NAME" {}`.
pub(super) fn labeled_blocks(node: Node, what: &str) -> Result<Vec<(String, Block)>, LineError> {
    let line = node.line;
    let mut blocks = Vec::new();
    let unnamed = || error(line, format!("the block needs a name, as in {what} \"NAME\" {{ ... }}"));
    for node in list_elements(node) {
        for (name, body) in Block::from_node_keeping_case(node, what)?.fields {
            blocks.push((name, Block::from_node(body, what).map_err(|_| unnamed())?));
        }
    }
    Ok(blocks)
}
