//! The HCL 1 parser: attributes, labeled blocks, lists and repeated keys.
//!
//! Recursion is bounded by [`DEPTH_MAX`], so no input can exhaust the stack.

use serde_json::{Map, Value};

use super::lexer::{Lexer, Position, Token};
use super::outline::{Node, NodeContent};
use super::{DEPTH_MAX, ParseError};

/// Parses a whole document.
pub(super) fn parse_document(text: &str) -> Result<Node, ParseError> {
    let mut lexer = Lexer::new(text);
    let (token, place) = lexer.next()?;
    let mut parser = Parser { lexer, token, place };
    let members = parser.parse_fields(&Token::End, 1)?;
    Ok(Node { line: 1, content: NodeContent::Object(members) })
}

/// The parser state. It has one token of lookahead, which is enough for HCL 1.
struct Parser<'a> {
    lexer: Lexer<'a>,
    token: Token,
    place: Position,
}

impl Parser<'_> {
    /// Consumes and returns the current token.
    fn advance(&mut self) -> Result<Token, ParseError> {
        let (token, place) = self.lexer.next()?;
        self.place = place;
        Ok(std::mem::replace(&mut self.token, token))
    }

    /// Parses an object's fields up to `end`, which is not consumed. Commas between fields are optional.
    fn parse_fields(&mut self, end: &Token, depth: usize) -> Result<Vec<(String, Node)>, ParseError> {
        self.check_depth(depth)?;
        let mut members = Vec::new();
        while self.token != *end {
            members.push(self.parse_field(depth)?);
            if self.token == Token::Comma {
                self.advance()?;
            }
        }
        Ok(members)
    }

    /// Parses `key = value`, `key { ... }` or `key "label" ... { ... }`.
    fn parse_field(&mut self, depth: usize) -> Result<(String, Node), ParseError> {
        let place = self.place;
        let key = match self.advance()? {
            Token::Identifier(key) | Token::Text(key) => key,
            other => return Err(place.error(format!("expected a key, got: {}", other.kind()))),
        };
        let mut labels = Vec::new();
        while matches!(self.token, Token::Identifier(_) | Token::Text(_)) {
            self.check_depth(depth + labels.len() + 1)?;
            if let Token::Identifier(label) | Token::Text(label) = self.advance()? {
                labels.push(label);
            }
        }
        let block = match (&self.token, labels.is_empty()) {
            (Token::Assign, true) => {
                self.advance()?;
                return Ok((key, Node { line: place.line, content: self.parse_value(depth)? }));
            }
            (Token::Assign, false) => {
                return Err(self.place.error(format!(
                    "unexpected \"=\" in the {key:?} block: write \"{{\" directly after the block's name"
                )));
            }
            (Token::BraceOpen, _) => self.parse_object(depth + labels.len())?,
            (Token::End | Token::BraceClose, _) => {
                return Err(self
                    .place
                    .error(format!("key '{key}' expected start of object ('{{') or assignment ('=')")));
            }
            (other, _) => {
                let kind = other.kind();
                return Err(self.place.error(format!("expected: IDENT | STRING | ASSIGN | LBRACE got: {kind}")));
            }
        };
        let node = |content| Node { line: place.line, content };
        let labeled =
            labels.into_iter().rev().fold(block, |inner, label| NodeContent::Object(vec![(label, node(inner))]));
        Ok((key, node(labeled)))
    }

    /// Parses `{ ... }`. The current token must be the opening brace.
    fn parse_object(&mut self, depth: usize) -> Result<NodeContent, ParseError> {
        self.advance()?;
        let members = self.parse_fields(&Token::BraceClose, depth + 1)?;
        self.advance()?;
        Ok(NodeContent::Object(members))
    }

    fn parse_value(&mut self, depth: usize) -> Result<NodeContent, ParseError> {
        if self.token == Token::BraceOpen {
            return self.parse_object(depth);
        }
        if self.token == Token::BracketOpen {
            return self.parse_list(depth + 1);
        }
        let place = self.place;
        match self.advance()? {
            Token::Text(text) => Ok(NodeContent::Scalar(Value::String(text))),
            Token::Number(number) => Ok(NodeContent::Scalar(Value::Number(number))),
            Token::Bool(bool) => Ok(NodeContent::Scalar(Value::Bool(bool))),
            Token::Identifier(name) => {
                Err(place.error(format!("Unknown token: {}:{} IDENT {name}", place.line, place.column)))
            }
            other => Err(place.error(format!("expected a value, got: {}", other.kind()))),
        }
    }

    /// Parses `[ ... ]`. Commas are required between items, and a trailing comma is allowed.
    fn parse_list(&mut self, depth: usize) -> Result<NodeContent, ParseError> {
        self.check_depth(depth)?;
        self.advance()?;
        let mut items = Vec::new();
        while self.token != Token::BracketClose {
            items.push(Node { line: self.place.line, content: self.parse_value(depth)? });
            if self.token == Token::Comma {
                self.advance()?;
            } else if self.token != Token::BracketClose {
                let kind = self.token.kind();
                return Err(self.place.error(format!("error parsing list, expected comma or list end, got: {kind}")));
            }
        }
        self.advance()?;
        Ok(NodeContent::List(items))
    }

    fn check_depth(&self, depth: usize) -> Result<(), ParseError> {
        if depth > DEPTH_MAX {
            return Err(self.place.error(format!("the document is nested more than {DEPTH_MAX} levels deep")));
        }
        Ok(())
    }
}

/// Inserts a field. If the key already exists and both values are objects or arrays, merges the two values into one
/// array.
pub(super) fn insert_or_merge_field(members: &mut Map<String, Value>, key: String, value: Value) {
    let Some(present) = members.get_mut(&key) else {
        members.insert(key, value);
        return;
    };
    match (present, value) {
        (Value::Array(items), Value::Array(more)) => items.extend(more),
        (Value::Array(items), object @ Value::Object(_)) => items.push(object),
        (present @ Value::Object(_), Value::Array(more)) => {
            let mut items = vec![present.take()];
            items.extend(more);
            *present = Value::Array(items);
        }
        (present @ Value::Object(_), object @ Value::Object(_)) => {
            *present = Value::Array(vec![present.take(), object]);
        }
        (present, value) => *present = value,
    }
}
