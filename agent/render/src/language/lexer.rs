//! Tokenizes the action between two delimiters.

use agent_compat::go;

use super::tree::Span;
use super::value::Text;

/// A token of an action.
#[derive(Clone, Debug, PartialEq)]
pub enum Token {
    /// A keyword, a constant or the name of a function.
    Name(String),
    /// `.Name`
    Field(String),
    /// `$name`, without the `$`; empty for a bare `$`.
    Variable(String),
    /// A quoted string.
    Text(Text),
    /// An integer or a character constant.
    Int(i64),
    /// An integer too large for `i64`.
    Uint(u64),
    /// A number with a fraction or an exponent.
    Float(f64),
    /// `.`
    Dot,
    /// `:=`
    Declare,
    /// `=`
    Assign,
    /// `,`
    Comma,
    /// `|`
    Pipe,
    /// `(`
    Open,
    /// `)`
    Close,
    /// Any other punctuation character.
    Sign(char),
    /// A lexing error and its message. Always the last token.
    Error(String),
}

/// A token and its position.
#[derive(Clone, Debug, PartialEq)]
pub struct SpannedToken {
    /// The token.
    pub token: Token,
    /// The position in the source.
    pub at: Span,
    /// Whether whitespace precedes the token.
    pub is_apart: bool,
}

/// Tokenizes an action from `start`. Returns the tokens, the offset after the closing delimiter, and whether to trim
/// the following whitespace. A lexing error becomes the last token, so that an error in an earlier token is reported
/// first.
pub fn tokenize_action(source: &str, start: usize, closing: &str) -> (Vec<SpannedToken>, usize, bool) {
    let mut lexer = Lexer { source, at: start };
    let mut found = Vec::new();
    let mut depth = 0_usize;
    loop {
        let spaces = lexer.rest().len() - lexer.rest().trim_start_matches(is_space).len();
        // The dash in ` -}}` is a trim marker only if whitespace precedes it.
        let trims =
            spaces > 0 && lexer.rest()[spaces..].strip_prefix('-').is_some_and(|rest| rest.starts_with(closing));
        lexer.at += spaces;
        let ends = trims || lexer.rest().starts_with(closing);
        if ends && depth == 0 {
            return (found, lexer.at + usize::from(trims) + closing.len(), trims);
        }
        let begin = lexer.at;
        let token = match (ends, lexer.rest().is_empty()) {
            (true, _) => Err("unclosed left paren".to_owned()),
            (false, true) => Err("unclosed action".to_owned()),
            (false, false) => lexer.read_token(closing),
        };
        match &token {
            Ok(Token::Open) => depth += 1,
            Ok(Token::Close) => depth = depth.saturating_sub(1),
            _ => {}
        }
        let is_last = token.is_err();
        let token = token.unwrap_or_else(Token::Error);
        found.push(SpannedToken { token, at: Span::new(begin, lexer.at), is_apart: spaces > 0 });
        if is_last {
            return (found, source.len(), false);
        }
    }
}

/// Whether Go's templates treat the character as whitespace.
pub fn is_space(letter: char) -> bool {
    matches!(letter, ' ' | '\t' | '\r' | '\n')
}

struct Lexer<'a> {
    source: &'a str,
    at: usize,
}

impl<'a> Lexer<'a> {
    fn rest(&self) -> &'a str {
        &self.source[self.at..]
    }

    fn read_token(&mut self, closing: &str) -> Result<Token, String> {
        let rest = self.rest();
        let mut letters = rest.chars();
        let first = letters.next().unwrap_or_default();
        let second = letters.next().unwrap_or_default();
        let simple = |lexer: &mut Self, length, token| {
            lexer.at += length;
            Ok(token)
        };
        match first {
            ':' if second == '=' => simple(self, 2, Token::Declare),
            ':' => Err("expected :=".to_owned()),
            '=' => simple(self, 1, Token::Assign),
            ',' => simple(self, 1, Token::Comma),
            '|' => simple(self, 1, Token::Pipe),
            '(' => simple(self, 1, Token::Open),
            ')' => simple(self, 1, Token::Close),
            '"' => self.read_quoted_string(),
            '`' => match rest[1..].find('`') {
                Some(length) => simple(self, length + 2, Token::Text(rest[1..=length].into())),
                None => Err("unterminated raw quoted string".to_owned()),
            },
            '\'' => self.read_character_literal(),
            '$' => {
                let name = self.read_name(1, closing)?;
                Ok(Token::Variable(name))
            }
            '.' if !second.is_ascii_digit() => match is_alphanumeric(second) {
                true => self.read_name(1, closing).map(Token::Field),
                false => simple(self, 1, Token::Dot),
            },
            '.' | '+' | '-' | '0'..='9' => self.read_number_literal(),
            _ if is_alphanumeric(first) => self.read_name(0, closing).map(Token::Name),
            _ if first.is_ascii_graphic() => simple(self, 1, Token::Sign(first)),
            _ => Err(format!("unrecognized character in action: {}", format_code_point(first))),
        }
    }

    /// Reads a name that starts after `skipped` bytes.
    fn read_name(&mut self, skipped: usize, closing: &str) -> Result<String, String> {
        let rest = &self.rest()[skipped..];
        let length = rest.find(|letter| !is_alphanumeric(letter)).unwrap_or(rest.len());
        let behind = rest[length..].chars().next();
        let ends = behind.is_none_or(|letter| is_space(letter) || ".,|:=()".contains(letter));
        if !ends && !rest[length..].starts_with(closing) {
            return Err(format!("bad character {}", format_code_point(behind.unwrap_or_default())));
        }
        self.at += skipped + length;
        Ok(rest[..length].to_owned())
    }

    fn read_quoted_string(&mut self) -> Result<Token, String> {
        let rest = self.rest();
        let mut escaped = false;
        for (place, letter) in rest.char_indices().skip(1) {
            match letter {
                '\n' => break,
                _ if escaped => escaped = false,
                '\\' => escaped = true,
                '"' => {
                    let written = &rest[..=place];
                    let text = go::unquote_bytes(written)
                        .ok_or_else(|| format!("invalid syntax in string constant {written}"))?;
                    self.at += written.len();
                    return Ok(Token::Text(text.into()));
                }
                _ => {}
            }
        }
        Err("unterminated quoted string".to_owned())
    }

    fn read_character_literal(&mut self) -> Result<Token, String> {
        let rest = self.rest();
        let unfinished = || "unterminated character constant".to_owned();
        // Skip an escaped character, so that `\'` is not mistaken for the closing quote.
        let inner = rest[1..].strip_prefix('\\').map_or(&rest[1..], |escaped| {
            let mut letters = escaped.chars();
            letters.next();
            letters.as_str()
        });
        let end = rest.len() - inner.len() + inner.find('\'').ok_or_else(unfinished)?;
        let written = &rest[..=end];
        let malformed = || format!("malformed character constant: {written}");
        let inner = &written[1..written.len() - 1];
        let text = match inner {
            "\\'" => "'".to_owned(),
            "\"" => "\"".to_owned(),
            _ => {
                let bytes = go::unquote_bytes(&format!("\"{inner}\"")).ok_or_else(malformed)?;
                String::from_utf8(bytes).map_err(|_| malformed())?
            }
        };
        let mut letters = text.chars();
        let (Some(letter), None) = (letters.next(), letters.next()) else { return Err(malformed()) };
        self.at += written.len();
        Ok(Token::Int(i64::from(u32::from(letter))))
    }

    fn read_number_literal(&mut self) -> Result<Token, String> {
        let rest = self.rest();
        let mut length = 0;
        let mut before = ' ';
        let is_hexadecimal = matches!(rest.trim_prefix(['+', '-']).as_bytes(), [b'0', b'x' | b'X', ..]);
        for letter in rest.chars() {
            let is_sign = matches!(letter, '+' | '-');
            let may_be_signed = length == 0 || !is_hexadecimal && matches!(before, 'e' | 'E');
            if is_sign && !may_be_signed || !is_sign && !is_alphanumeric(letter) && letter != '.' {
                break;
            }
            length += letter.len_utf8();
            before = letter;
        }
        let written = &rest[..length];
        let token =
            parse_number_literal(written).ok_or_else(|| format!("bad number syntax: {}", go::quote(written)))?;
        self.at += length;
        Ok(token)
    }
}

/// Parses a Go number literal, which may have underscores, a hexadecimal, octal or binary prefix, a fraction or an
/// exponent.
fn parse_number_literal(written: &str) -> Option<Token> {
    let unsigned = written.strip_prefix(['+', '-']).unwrap_or(written);
    if !unsigned.starts_with(|letter: char| letter.is_ascii_digit() || letter == '.') {
        return None;
    }
    if let Ok(number) = go::parse_int_literal(written) {
        return Some(Token::Int(number));
    }
    if let Ok(number) = go::parse_uint_literal(written) {
        return Some(Token::Uint(number));
    }
    let plain = written.replace('_', "");
    let is_decimal = plain.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte));
    plain.parse().ok().filter(|_| is_decimal).map(Token::Float)
}

fn is_alphanumeric(letter: char) -> bool {
    letter == '_' || letter.is_alphabetic() || letter.is_numeric()
}

/// Formats a character like Go's `%#U`.
fn format_code_point(letter: char) -> String {
    format!("U+{:04X} '{letter}'", u32::from(letter))
}
