//! Parses a template into a syntax tree. Error messages match Go's `text/template`.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::go;

use super::lexer::{SpannedToken, Token, is_space, tokenize_action};
use super::tree::{Arm, Branch, Command, FieldName, Node, Operand, OperandKind, Pipeline, Span};
use super::{Delimiters, TemplateError};

/// The maximum nesting depth of actions and parentheses.
const NESTING_DEPTH_MAX: usize = 100;

/// The keywords that can start an action.
const KEYWORDS: [&str; 10] = ["block", "break", "continue", "define", "else", "end", "if", "range", "template", "with"];

/// A template and the templates that it defines.
#[derive(Debug, Default)]
pub struct ParsedSource {
    /// The nodes of each template, by name.
    pub templates: BTreeMap<String, Vec<Node>>,
    /// The functions that they call.
    pub function_names: BTreeSet<String>,
    /// The fields that they access.
    pub field_names: BTreeSet<String>,
}

/// Parses a template and the templates it defines. `knows` reports whether a function exists.
///
/// # Errors
/// The first error, with its line.
pub fn parse(
    name: &str,
    source: &str,
    delimiters: &Delimiters,
    knows: &dyn Fn(&str) -> bool,
) -> Result<ParsedSource, TemplateError> {
    let mut parser = Parser {
        source,
        delimiters,
        knows,
        at: 0,
        trims: false,
        words: Vec::new(),
        next: 0,
        variables: vec![String::new()],
        loops: 0,
        depth: 0,
        parsed: ParsedSource::default(),
    };
    let read = parser.parse_nodes(false).and_then(|(nodes, _)| parser.add_definition(name, nodes, 0));
    read.map_err(|(place, message)| {
        let line = 1 + source[..place.min(source.len())].matches('\n').count();
        TemplateError(format!("template: {name}:{line}: {message}"))
    })?;
    Ok(parser.parsed)
}

/// A source offset and an error message.
type SyntaxError = (usize, String);

/// The terminator of a node list.
#[derive(Debug, PartialEq)]
enum NodeListTerminator {
    Source,
    End,
    Else,
}

struct Parser<'a> {
    source: &'a str,
    delimiters: &'a Delimiters,
    knows: &'a dyn Fn(&str) -> bool,
    /// The current offset in the source.
    at: usize,
    /// Whether the last `{{ }}` action ended with `-}}`, which removes the whitespace after it.
    trims: bool,
    /// The tokens of the current action. `next` is the index of the next token.
    words: Vec<SpannedToken>,
    next: usize,
    /// The variables in scope. The first is `$`.
    variables: Vec<String>,
    /// The number of enclosing loops.
    loops: usize,
    depth: usize,
    parsed: ParsedSource,
}

impl Parser<'_> {
    /// Parses nodes up to the enclosing block's `end` or `else`, or to the end of the source.
    fn parse_nodes(&mut self, is_inner: bool) -> Result<(Vec<Node>, NodeListTerminator), SyntaxError> {
        self.depth += 1;
        if self.depth > NESTING_DEPTH_MAX {
            return Err((self.at, format!("actions are nested more than {NESTING_DEPTH_MAX} levels deep")));
        }
        let mut pieces = Vec::new();
        let end = loop {
            if !self.consume_text(&mut pieces)? {
                if is_inner {
                    return Err((self.at, "unexpected EOF".to_owned()));
                }
                break NodeListTerminator::Source;
            }
            let place = self.next_token_offset();
            let end = match self.peek_keyword() {
                Some("end") => NodeListTerminator::End,
                Some("else") => NodeListTerminator::Else,
                _ => {
                    pieces.extend(self.parse_action()?);
                    continue;
                }
            };
            self.next += 1;
            if !is_inner {
                let word = if end == NodeListTerminator::End { "end" } else { "else" };
                return Err((place, format!("unexpected {{{{{word}}}}}")));
            }
            break end;
        };
        self.depth -= 1;
        pieces.shrink_to_fit();
        Ok((pieces, end))
    }

    /// Consumes the text before the next action and tokenizes that action. Returns whether there is a next action.
    fn consume_text(&mut self, pieces: &mut Vec<Node>) -> Result<bool, SyntaxError> {
        loop {
            let mut start = self.at;
            if self.trims {
                let rest = &self.source[start..];
                start += rest.len() - rest.trim_start_matches(is_space).len();
                self.trims = false;
            }
            let rest = &self.source[start..];
            let Some(length) = rest.find(&self.delimiters.left) else {
                add_text(pieces, start, self.source.len());
                self.at = self.source.len();
                return Ok(false);
            };
            let mut inner = start + length + self.delimiters.left.len();
            let behind = self.source[inner..].strip_prefix('-');
            let trims = behind.is_some_and(|behind| behind.starts_with(is_space));
            let text = if trims { rest[..length].trim_end_matches(is_space) } else { &rest[..length] };
            add_text(pieces, start, start + text.len());
            if trims {
                inner += 1;
            }
            let body = &self.source[inner..];
            let comment = if trims { body.trim_start_matches(is_space) } else { body };
            if comment.starts_with("/*") {
                self.skip_comment(self.source.len() - comment.len())?;
                continue;
            }
            let (words, end, trims) = tokenize_action(self.source, inner, &self.delimiters.right);
            (self.words, self.next, self.at, self.trims) = (words, 0, end, trims);
            return Ok(true);
        }
    }

    fn skip_comment(&mut self, start: usize) -> Result<(), SyntaxError> {
        let rest = &self.source[start..];
        let length = rest[2..].find("*/").ok_or((start, "unclosed comment".to_owned()))? + 4;
        let behind = &rest[length..];
        let trimmed = behind.trim_start_matches(is_space).strip_prefix('-').filter(|_| behind.starts_with(is_space));
        let (after, trims) = match trimmed.filter(|rest| rest.starts_with(&self.delimiters.right)) {
            Some(after) => (after, true),
            None => (behind, false),
        };
        let after = after
            .strip_prefix(&*self.delimiters.right)
            .ok_or((start, "comment ends before closing delimiter".to_owned()))?;
        (self.at, self.trims) = (self.source.len() - after.len(), trims);
        Ok(())
    }

    /// The next token, if it is a keyword.
    fn peek_keyword(&self) -> Option<&'static str> {
        match &self.words.get(self.next)?.token {
            Token::Name(name) => KEYWORDS.into_iter().find(|keyword| keyword == name),
            _ => None,
        }
    }

    fn parse_action(&mut self) -> Result<Option<Node>, SyntaxError> {
        let place = self.next_token_offset();
        let Some(keyword) = self.peek_keyword() else {
            let pipeline = self.parse_pipeline("command")?;
            self.expect_end_of_action("command")?;
            return Ok(Some(Node::Action(pipeline)));
        };
        self.next += 1;
        match keyword {
            "if" => self.parse_branch("if").map(Node::If).map(Some),
            "with" => self.parse_branch("with").map(Node::With).map(Some),
            "range" => self.parse_branch("range").map(Node::Range).map(Some),
            "break" | "continue" => {
                self.expect_end_of_action(&format!("{{{{{keyword}}}}}"))?;
                if self.loops == 0 {
                    return Err((place, format!("{{{{{keyword}}}}} outside {{{{range}}}}")));
                }
                Ok(Some(if keyword == "break" { Node::Break } else { Node::Continue }))
            }
            "template" => self.parse_template_call(place).map(Some),
            "define" => self.parse_define_action().map(|()| None),
            // The keyword must be `block`, because `end` and `else` never reach this point.
            _ => self.parse_block_action(place).map(Some),
        }
    }

    fn parse_template_call(&mut self, place: usize) -> Result<Node, SyntaxError> {
        let name = self.parse_quoted_name("template clause")?;
        let data = match self.words.get(self.next) {
            None => None,
            Some(_) => Some(Box::new(self.parse_pipeline("template clause")?)),
        };
        self.expect_end_of_action("template clause")?;
        Ok(Node::Call { name, data, at: Span::new(place, self.last_token_end_offset()) })
    }

    fn parse_define_action(&mut self) -> Result<(), SyntaxError> {
        let place = self.next_token_offset();
        if self.depth > 1 {
            return Err((place, "unexpected <define> in command".to_owned()));
        }
        let name = self.parse_quoted_name("define clause")?;
        self.expect_end_of_action("define clause")?;
        let nodes = self.parse_definition_body(place, "define clause")?;
        self.add_definition(&name, nodes, place)
    }

    fn parse_block_action(&mut self, place: usize) -> Result<Node, SyntaxError> {
        let name = self.parse_quoted_name("block clause")?;
        let data = self.parse_pipeline("block clause")?;
        self.expect_end_of_action("block clause")?;
        let at = Span::new(place, self.last_token_end_offset());
        let nodes = self.parse_definition_body(place, "block clause")?;
        self.add_definition(&name, nodes, place)?;
        Ok(Node::Call { name, data: Some(Box::new(data)), at })
    }

    /// Parses the body of a nested template definition, which cannot see the enclosing variables.
    fn parse_definition_body(&mut self, place: usize, context: &str) -> Result<Vec<Node>, SyntaxError> {
        let variables = std::mem::replace(&mut self.variables, vec![String::new()]);
        let loops = std::mem::take(&mut self.loops);
        let (nodes, end) = self.parse_nodes(true)?;
        self.expect_end_of_action("end clause")?;
        (self.variables, self.loops) = (variables, loops);
        match end {
            NodeListTerminator::End => Ok(nodes),
            NodeListTerminator::Else | NodeListTerminator::Source => {
                Err((place, format!("unexpected {{{{else}}}} in {context}")))
            }
        }
    }

    /// Defines the template `name`. A definition that contains only whitespace counts as empty, and does not replace an
    /// existing definition. Two nonempty definitions of one name are an error.
    fn add_definition(&mut self, name: &str, nodes: Vec<Node>, place: usize) -> Result<(), SyntaxError> {
        let is_empty = |nodes: &[Node]| {
            nodes.iter().all(|node| matches!(node, Node::Text(at) if self.source[at.start..at.end].trim().is_empty()))
        };
        match self.parsed.templates.get(name) {
            Some(_) if is_empty(&nodes) => {}
            Some(known) if !is_empty(known) => {
                return Err((place, format!("template: multiple definition of template {}", go::quote(name))));
            }
            _ => _ = self.parsed.templates.insert(name.to_owned(), nodes),
        }
        Ok(())
    }

    fn parse_quoted_name(&mut self, context: &str) -> Result<String, SyntaxError> {
        match self.words.get(self.next).map(|word| word.token.clone()) {
            Some(Token::Text(name)) => {
                self.next += 1;
                Ok(name.chars().into_owned())
            }
            _ => Err(self.unexpected_token_error(context)),
        }
    }

    /// Parses the part common to `if`, `with` and `range`. Each `else if` or `else with` shares the same `end`.
    fn parse_branch(&mut self, keyword: &str) -> Result<Branch, SyntaxError> {
        let known = self.variables.len();
        let is_loop = keyword == "range";
        let mut arms = Vec::with_capacity(1);
        let otherwise = loop {
            let test = self.parse_pipeline(keyword)?;
            self.expect_end_of_action(keyword)?;
            self.loops += usize::from(is_loop);
            let (then, end) = self.parse_nodes(true)?;
            self.loops -= usize::from(is_loop);
            arms.push(Arm { test, then });
            match end {
                NodeListTerminator::Else if !is_loop && self.peek_keyword() == Some(keyword) => self.next += 1,
                NodeListTerminator::Else => break self.parse_else()?,
                NodeListTerminator::End | NodeListTerminator::Source => break Vec::new(),
            }
        };
        self.expect_end_of_action("end clause")?;
        self.variables.truncate(known);
        Ok(Branch { arms, otherwise })
    }

    fn parse_else(&mut self) -> Result<Vec<Node>, SyntaxError> {
        self.expect_end_of_action("else clause")?;
        let place = self.at;
        match self.parse_nodes(true)? {
            (_, NodeListTerminator::Else) => Err((place, "expected end; found {{else}}".to_owned())),
            (nodes, _) => Ok(nodes),
        }
    }

    /// Parses commands up to the end of the action or a closing parenthesis.
    fn parse_pipeline(&mut self, context: &str) -> Result<Pipeline, SyntaxError> {
        let start = self.next_token_offset();
        let (variables, assigns) = self.parse_declarations(context)?;
        let mut commands: Vec<Command> = Vec::with_capacity(1);
        while let Some(word) = self.words.get(self.next).filter(|word| word.token != Token::Close) {
            let place = word.at.start;
            if matches!(word.token, Token::Declare | Token::Assign | Token::Comma | Token::Pipe | Token::Sign(_)) {
                return Err(self.unexpected_token_error(context));
            }
            let command = self.parse_command()?;
            if !commands.is_empty() && command.operands.first().is_some_and(Operand::is_constant) {
                let stage = commands.len() + 1;
                return Err((place, format!("non executable command in pipeline stage {stage}")));
            }
            commands.push(command);
            if self.words.get(self.next).is_some_and(|word| word.token == Token::Pipe) {
                self.next += 1;
            }
        }
        if commands.is_empty() {
            return Err((start, format!("missing value for {context}")));
        }
        self.variables.extend(variables.iter().filter(|_| !assigns).cloned());
        Ok(Pipeline {
            variables: variables.into(),
            assigns,
            commands: commands.drain(..).collect(),
            at: Span::new(start, self.end_of_previous_token()),
        })
    }

    /// Parses the variables before `:=` or `=`. A loop may have two.
    fn parse_declarations(&mut self, context: &str) -> Result<(Vec<String>, bool), SyntaxError> {
        let mut ahead = self.next;
        let mut names = Vec::new();
        while let Some(Token::Variable(name)) = self.words.get(ahead).map(|word| &word.token) {
            names.push(name.clone());
            match self.words.get(ahead + 1).map(|word| &word.token) {
                Some(Token::Comma) if context == "range" && names.len() < 2 => ahead += 2,
                Some(Token::Comma) if context == "range" || !names.is_empty() => {
                    return Err((self.words[ahead].at.start, format!("too many declarations in {context}")));
                }
                Some(sign @ (Token::Declare | Token::Assign)) => {
                    let assigns = *sign == Token::Assign;
                    if assigns {
                        names.iter().try_for_each(|name| self.require_declared(name))?;
                    }
                    self.next = ahead + 2;
                    return Ok((names, assigns));
                }
                _ => break,
            }
        }
        Ok((Vec::new(), false))
    }

    fn require_declared(&self, variable: &str) -> Result<(), SyntaxError> {
        match self.variables.iter().any(|known| known == variable) {
            true => Ok(()),
            false => {
                Err((self.next_token_offset(), format!("undefined variable {}", go::quote(&format!("${variable}")))))
            }
        }
    }

    fn parse_command(&mut self) -> Result<Command, SyntaxError> {
        let mut operands: Vec<Operand> = Vec::new();
        while let Some(word) = self.words.get(self.next) {
            if matches!(word.token, Token::Pipe | Token::Close) {
                break;
            }
            if !operands.is_empty() && !word.is_apart {
                return Err(self.unexpected_token_error("operand"));
            }
            operands.push(self.parse_operand()?);
        }
        // Shrinking in place would not free the rest of a small allocation.
        Ok(Command { operands: operands.drain(..).collect() })
    }

    /// Parses a term and the field accesses directly after it.
    fn parse_operand(&mut self) -> Result<Operand, SyntaxError> {
        let term = self.parse_term()?;
        let behind = self.next_token_offset();
        let mut fields = Vec::new();
        while let Some(SpannedToken { token: Token::Field(name), is_apart: false, .. }) = self.words.get(self.next) {
            fields.push(self.field_name(name.clone()));
            self.next += 1;
        }
        if fields.is_empty() {
            return Ok(term);
        }
        let mut at = Span::new(term.at.start, self.end_of_previous_token());
        let kind = match term.kind {
            OperandKind::Field(mut names) => {
                names.append(&mut fields);
                OperandKind::Field(names)
            }
            OperandKind::Variable(name, mut names) => {
                names.append(&mut fields);
                OperandKind::Variable(name, names)
            }
            OperandKind::Dot
            | OperandKind::Nil
            | OperandKind::Bool(_)
            | OperandKind::Text(_)
            | OperandKind::Int(_)
            | OperandKind::Uint(_)
            | OperandKind::Float(_) => {
                let written = &self.source[term.at.start..term.at.end];
                return Err((term.at.start, format!("unexpected . after term {}", go::quote(written))));
            }
            OperandKind::Chain(..) | OperandKind::Function(_) | OperandKind::Pipeline(_) => {
                at.error_offset = behind;
                OperandKind::Chain(Box::new(term), fields)
            }
        };
        Ok(Operand { kind, at })
    }

    fn field_name(&mut self, name: String) -> FieldName {
        self.parsed.field_names.insert(name.clone());
        FieldName { key: name.as_str().into(), name }
    }

    fn parse_term(&mut self) -> Result<Operand, SyntaxError> {
        let Some(word) = self.words.get(self.next).cloned() else { return Err(self.unexpected_token_error("operand")) };
        let kind = match word.token {
            Token::Name(name) => match name.as_str() {
                "true" | "false" => OperandKind::Bool(name == "true"),
                "nil" => OperandKind::Nil,
                keyword if KEYWORDS.contains(&keyword) => return Err(self.unexpected_token_error("operand")),
                _ if (self.knows)(&name) => {
                    self.parsed.function_names.insert(name.clone());
                    OperandKind::Function(name)
                }
                _ => return Err((word.at.start, format!("function {} not defined", go::quote(&name)))),
            },
            Token::Field(name) => OperandKind::Field(vec![self.field_name(name)]),
            Token::Variable(name) => {
                self.require_declared(&name)?;
                OperandKind::Variable(name, Vec::new())
            }
            Token::Text(text) => OperandKind::Text(text),
            Token::Int(number) => OperandKind::Int(number),
            Token::Uint(number) => OperandKind::Uint(number),
            Token::Float(number) => OperandKind::Float(number),
            Token::Dot => OperandKind::Dot,
            Token::Open => {
                self.next += 1;
                self.depth += 1;
                if self.depth > NESTING_DEPTH_MAX {
                    return Err((
                        word.at.start,
                        format!("parentheses are nested more than {NESTING_DEPTH_MAX} levels deep"),
                    ));
                }
                let pipeline = self.parse_pipeline("parenthesized pipeline")?;
                self.depth -= 1;
                // The next token is the closing parenthesis, because the lexer guarantees that every parenthesis is
                // closed.
                let end = self.words.get(self.next).map_or(pipeline.at.end, |word| word.at.end);
                self.next += 1;
                let at = Span::new(word.at.start, end);
                return Ok(Operand { kind: OperandKind::Pipeline(Box::new(pipeline)), at });
            }
            Token::Error(reason) => return Err((word.at.start, reason)),
            Token::Declare | Token::Assign | Token::Comma | Token::Pipe | Token::Close | Token::Sign(_) => {
                return Err(self.unexpected_token_error("operand"));
            }
        };
        self.next += 1;
        Ok(Operand { kind, at: word.at })
    }

    /// Fails if the action has remaining tokens.
    fn expect_end_of_action(&self, context: &str) -> Result<(), SyntaxError> {
        if self.next < self.words.len() { Err(self.unexpected_token_error(context)) } else { Ok(()) }
    }

    fn unexpected_token_error(&self, context: &str) -> SyntaxError {
        let word = match self.words.get(self.next) {
            None => go::quote(&self.delimiters.right),
            Some(SpannedToken { token: Token::Error(reason), at, .. }) => return (at.start, reason.clone()),
            Some(word) => match &self.source[word.at.start..word.at.end] {
                keyword if KEYWORDS.contains(&keyword) => format!("<{keyword}>"),
                long if long.chars().count() > 10 => {
                    format!("{}...", go::quote(&long.chars().take(10).collect::<String>()))
                }
                short => go::quote(short),
            },
        };
        (self.next_token_offset(), format!("unexpected {word} in {context}"))
    }

    /// The offset of the next token, or of the end of the action.
    fn next_token_offset(&self) -> usize {
        self.words.get(self.next).map_or_else(|| self.last_token_end_offset(), |word| word.at.start)
    }

    fn last_token_end_offset(&self) -> usize {
        self.words.last().map_or(self.at, |word| word.at.end)
    }

    /// The end offset of the previous token.
    fn end_of_previous_token(&self) -> usize {
        self.next.checked_sub(1).and_then(|last| self.words.get(last)).map_or(self.at, |word| word.at.end)
    }
}

fn add_text(pieces: &mut Vec<Node>, start: usize, end: usize) {
    if start < end {
        pieces.push(Node::Text(Span::new(start, end)));
    }
}
