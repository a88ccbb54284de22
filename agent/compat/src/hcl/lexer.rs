//! The HCL 1 lexer: identifiers, literals, heredocs and punctuation.
//!
//! Handles escapes, number formats and comments. Each token has its line and column for error messages.

use serde_json::Number;

use super::ParseError;

/// A lexical token.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    Identifier(String),
    Text(String),
    Number(Number),
    Bool(bool),
    Assign,
    Comma,
    BraceOpen,
    BraceClose,
    BracketOpen,
    BracketClose,
    End,
}

impl Token {
    /// Returns the token's name for error messages.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Token::Identifier(_) => "IDENT",
            Token::Text(_) => "STRING",
            Token::Number(_) => "NUMBER",
            Token::Bool(_) => "BOOL",
            Token::Assign => "ASSIGN",
            Token::Comma => "COMMA",
            Token::BraceOpen => "LBRACE",
            Token::BraceClose => "RBRACE",
            Token::BracketOpen => "LBRACK",
            Token::BracketClose => "RBRACK",
            Token::End => "EOF",
        }
    }
}

/// A position in the input. Lines and columns start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub line: usize,
    pub column: usize,
}

impl Position {
    /// Returns an error at this position.
    pub(super) fn error(self, message: impl Into<String>) -> ParseError {
        ParseError { line: self.line, column: self.column, message: message.into() }
    }
}

/// A single-pass lexer.
pub(super) struct Lexer<'a> {
    rest: &'a str,
    place: Position,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Lexer { rest: text, place: Position { line: 1, column: 1 } }
    }

    /// Returns the next token and its start position.
    pub(super) fn next(&mut self) -> Result<(Token, Position), ParseError> {
        self.skip_whitespace_and_comments()?;
        let place = self.place;
        let Some(first) = self.peek() else { return Ok((Token::End, place)) };
        let token = match first {
            '"' => Token::Text(self.read_quoted_string(place)?),
            '<' => Token::Text(self.read_heredoc(place)?),
            '=' => self.consume_one_char_token(Token::Assign),
            ',' => self.consume_one_char_token(Token::Comma),
            '{' => self.consume_one_char_token(Token::BraceOpen),
            '}' => self.consume_one_char_token(Token::BraceClose),
            '[' => self.consume_one_char_token(Token::BracketOpen),
            ']' => self.consume_one_char_token(Token::BracketClose),
            '-' | '.' | '0'..='9' => Token::Number(self.read_number(place)?),
            letter if letter == '_' || letter.is_alphabetic() => self.read_word(),
            other => return Err(illegal_character_error(other, place)),
        };
        Ok((token, place))
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn consume_char(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.rest = &self.rest[next.len_utf8()..];
        if next == '\n' {
            self.place = Position { line: self.place.line + 1, column: 1 };
        } else {
            self.place.column += 1;
        }
        Some(next)
    }

    fn consume_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let before = self.rest;
        while self.peek().is_some_and(&wanted) {
            self.consume_char();
        }
        &before[..before.len() - self.rest.len()]
    }

    fn consume_one_char_token(&mut self, token: Token) -> Token {
        self.consume_char();
        token
    }

    /// Skips whitespace and all three kinds of comments.
    fn skip_whitespace_and_comments(&mut self) -> Result<(), ParseError> {
        loop {
            self.consume_while(is_blank);
            if self.rest.starts_with('#') || self.rest.starts_with("//") {
                self.consume_while(|next| next != '\n');
            } else if self.rest.starts_with("/*") {
                let place = self.place;
                let length = self.rest[2..].find("*/").ok_or_else(|| place.error("comment not terminated"))? + 4;
                let end = self.rest.len() - length;
                while self.rest.len() > end {
                    self.consume_char();
                }
            } else {
                return Ok(());
            }
        }
    }

    fn read_word(&mut self) -> Token {
        match self.consume_while(|next| next == '_' || next == '-' || next == '.' || next.is_alphanumeric()) {
            "true" => Token::Bool(true),
            "false" => Token::Bool(false),
            name => Token::Identifier(name.to_owned()),
        }
    }

    /// Reads a decimal, hexadecimal (`0x`), octal (leading zero) or floating-point number.
    fn read_number(&mut self, place: Position) -> Result<Number, ParseError> {
        let text = self.consume_while(|next| matches!(next, '-' | '+' | '.') || next.is_ascii_alphanumeric());
        let malformed = || place.error(format!("malformed number {text:?}"));
        let (negative, digits) = match text.strip_prefix('-') {
            Some(digits) => (true, digits),
            None => (false, text),
        };
        let hex = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X"));
        let digits = hex.unwrap_or(digits);
        // Reject a second sign here, because Rust's number parsers would accept it.
        if digits.starts_with(['-', '+']) {
            return Err(malformed());
        }
        if hex.is_none() && digits.contains(['.', 'e', 'E']) {
            return text.parse().ok().and_then(Number::from_f64).ok_or_else(malformed);
        }
        let radix = match hex {
            Some(_) => 16,
            None if digits.len() > 1 && digits.starts_with('0') => 8,
            None => 10,
        };
        let magnitude = u64::from_str_radix(digits, radix).map(i128::from).map_err(|_| malformed())?;
        let value = if negative { -magnitude } else { magnitude };
        i64::try_from(value).map(Number::from).map_err(|_| malformed())
    }

    /// Reads a quoted string. Text between `${` and `}` is kept verbatim, including quotes.
    fn read_quoted_string(&mut self, start: Position) -> Result<String, ParseError> {
        self.consume_char();
        let mut text = String::new();
        let mut braces = 0usize;
        loop {
            let place = self.place;
            match self.consume_char() {
                None => return Err(place.error("literal not terminated")),
                Some('"') if braces == 0 => return Ok(text),
                Some('\n') if braces == 0 => return Err(place.error("literal not terminated")),
                Some('\\') if braces == 0 => text.push(self.read_escape(place)?),
                Some('$') if braces == 0 && self.rest.starts_with('{') => {
                    self.consume_char();
                    text.push_str("${");
                    braces = 1;
                }
                Some(other) => {
                    match other {
                        '{' if braces > 0 => braces += 1,
                        '}' if braces > 0 => braces -= 1,
                        _ => {}
                    }
                    text.push(other);
                }
            }
            if text.len() > super::SIZE_BYTES_MAX {
                return Err(start.error("the quoted string is too long"));
            }
        }
    }

    /// Reads the escape sequence after a backslash.
    fn read_escape(&mut self, place: Position) -> Result<char, ParseError> {
        let illegal = || place.error("illegal escape in a string");
        let kind = self.consume_char().ok_or_else(illegal)?;
        let (radix, length) = match kind {
            'a' => return Ok('\u{7}'),
            'b' => return Ok('\u{8}'),
            'f' => return Ok('\u{c}'),
            'n' => return Ok('\n'),
            'r' => return Ok('\r'),
            't' => return Ok('\t'),
            'v' => return Ok('\u{b}'),
            '\\' | '"' => return Ok(kind),
            'x' => (16, 2),
            'u' => (16, 4),
            'U' => (16, 8),
            '0'..='7' => (8, 2),
            _ => return Err(illegal()),
        };
        let mut code = if radix == 8 { kind.to_digit(8).ok_or_else(illegal)? } else { 0 };
        for _ in 0..length {
            let digit = self.consume_char().and_then(|digit| digit.to_digit(radix)).ok_or_else(illegal)?;
            code = code.checked_mul(radix).and_then(|code| code.checked_add(digit)).ok_or_else(illegal)?;
        }
        char::from_u32(code).ok_or_else(illegal)
    }

    /// Reads a `<<EOF` or `<<-EOF` heredoc: the lines up to the marker, each with its newline.
    fn read_heredoc(&mut self, start: Position) -> Result<String, ParseError> {
        if !self.rest.starts_with("<<") {
            return Err(illegal_character_error('<', start));
        }
        self.consume_char();
        self.consume_char();
        let indented = self.rest.starts_with('-');
        if indented {
            self.consume_char();
        }
        let marker = self.consume_while(|next| next == '_' || next.is_alphanumeric());
        self.consume_while(|next| next == '\r');
        if marker.is_empty() || self.consume_char() != Some('\n') {
            return Err(start.error("a heredoc must start with a marker such as <<EOF, followed by a newline"));
        }
        let mut lines = Vec::new();
        loop {
            if self.rest.is_empty() {
                return Err(start.error("heredoc not terminated"));
            }
            let line = self.consume_while(|next| next != '\n');
            let trimmed = line.trim_matches([' ', '\t', '\r']);
            // The newline after the marker is not consumed, because the parser does not depend on newlines.
            if trimmed == marker {
                let indent = &line[..line.len() - line.trim_start_matches([' ', '\t']).len()];
                return Ok(join_heredoc_lines(&lines, if indented { indent } else { "" }));
            }
            lines.push(line);
            self.consume_char();
        }
    }
}

/// Whether the character is whitespace, a Unicode space (often pasted from a web page or word processor), or a byte
/// order mark (left over when files are concatenated). These characters are all invisible and have no other meaning
/// outside strings.
fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}')
}

/// Returns the error for a character that cannot start a token. An invisible character is shown as its code point.
fn illegal_character_error(character: char, place: Position) -> ParseError {
    let cure = match character {
        '\'' | '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => ": enclose strings in straight double quotes",
        _ => "",
    };
    place.error(format!("illegal char {character:?}{cure}"))
}

/// Joins the lines of a heredoc. As in HCL 1, the indent is removed only if every line has it.
fn join_heredoc_lines(lines: &[&str], indent: &str) -> String {
    let cut = if lines.iter().all(|line| line.starts_with(indent)) { indent.len() } else { 0 };
    lines.iter().fold(String::new(), |mut text, line| {
        text.push_str(&line[cut..]);
        text.push('\n');
        text
    })
}
