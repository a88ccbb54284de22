//! Parses a filter expression.
//!
//! The grammar is a parsing expression grammar (PEG). A syntax error reports the furthest position reached and every
//! token expected there. The parser therefore follows the grammar rule by rule and records each failed terminal,
//! including those in abandoned branches. A prefix that several alternatives share is parsed once, so parsing takes
//! linear time.
//!
//! ```text
//! or       = and { _ "or" _ and }          not      = "not" _ not / group
//! and      = not { _ "and" _ not }         group    = "(" [_] or [_] ")" / match
//! match    = selector op value / selector _ "is" _ ["not" _] "empty" / value _ ["not" _] "in" _ selector
//! op       = [_] ("==" / "!=") [_] / _ ["not" _] ("contains" / "matches") _
//! selector = name { "." name / "[" [_] string [_] "]" }
//! value    = selector / number / string
//! ```

use std::collections::BTreeSet;

use agent_compat::go::unquote;

use super::DEPTH_MAX;

/// A parsed expression.
#[derive(Debug, PartialEq)]
pub(super) enum Expression {
    Not(Box<Expression>),
    All(Vec<Expression>),
    Any(Vec<Expression>),
    Match(Match),
}

/// A comparison.
#[derive(Debug, PartialEq)]
pub(super) struct Match {
    pub path: Vec<String>,
    pub operator: Operator,
    /// The value to compare with. Empty for operators that take no value.
    pub value: String,
}

/// A comparison operator. `contains` is `in` with the operands swapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    In,
    NotIn,
    IsEmpty,
    IsNotEmpty,
    Matches,
    NotMatches,
}

impl Operator {
    /// Returns the operator's name in Consul's error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Operator::Equal => "Equal",
            Operator::NotEqual => "Not Equal",
            Operator::In => "In",
            Operator::NotIn => "Not In",
            Operator::IsEmpty => "Is Empty",
            Operator::IsNotEmpty => "Is Not Empty",
            Operator::Matches => "Matches",
            Operator::NotMatches => "Not Matches",
        }
    }

    /// Whether a comparison with this operator is true if the map key is missing. The results are the same as in
    /// Consul, so the `matches` operator deliberately yields true.
    pub(super) fn matches_missing_key(self) -> bool {
        match self {
            Operator::Equal | Operator::In | Operator::IsNotEmpty => false,
            Operator::NotEqual | Operator::NotIn | Operator::IsEmpty | Operator::Matches | Operator::NotMatches => true,
        }
    }
}

/// Parses a complete expression.
///
/// # Errors
/// A syntax error and its position, worded as in Consul.
pub(super) fn parse(text: &str) -> Result<Expression, String> {
    let mut parser = Parser { text, furthest: 0, expected: BTreeSet::new(), errors: Vec::new(), depth: 0 };
    let start = parser.skip_whitespace(0);
    let found = parser.parse_or(start).and_then(|(expression, at)| {
        let at = parser.skip_whitespace(at);
        parser.match_end_of_input(at).then_some(expression)
    });
    match found {
        Some(expression) if parser.errors.is_empty() => Ok(expression),
        Some(_) | None => Err(parser.into_error_message()),
    }
}

const SPACE: &str = r"[ \t\r\n]";

struct Parser<'t> {
    text: &'t str,
    /// The furthest position at which a terminal failed to match. `expected` holds the terminals that failed there.
    furthest: usize,
    expected: BTreeSet<&'static str>,
    /// The errors that grammar rules raise explicitly. These errors are reported even if another branch matches.
    errors: Vec<String>,
    depth: usize,
}

type ParseResult<T> = Option<(T, usize)>;

impl Parser<'_> {
    fn parse_or(&mut self, at: usize) -> ParseResult<Expression> {
        self.depth += 1;
        let found = if self.depth > DEPTH_MAX {
            self.record_error(at, None, &format!("the expression is nested deeper than {DEPTH_MAX} levels"));
            None
        } else {
            self.parse_separated_list(at, r#""or""#, Self::parse_and, Expression::Any)
        };
        self.depth -= 1;
        found
    }

    fn parse_and(&mut self, at: usize) -> ParseResult<Expression> {
        self.parse_separated_list(at, r#""and""#, Self::parse_not, Expression::All)
    }

    /// Parses one or more matches of `rule`, separated by `word`.
    fn parse_separated_list(
        &mut self,
        at: usize,
        word: &'static str,
        rule: fn(&mut Self, usize) -> ParseResult<Expression>,
        wrap: fn(Vec<Expression>) -> Expression,
    ) -> ParseResult<Expression> {
        let (first, mut at) = rule(self, at)?;
        let mut list = vec![first];
        while let Some((next, after)) = self.match_keywords(at, &[word], true).and_then(|after| rule(self, after)) {
            list.push(next);
            at = after;
        }
        let only = if list.len() == 1 { list.pop() } else { None };
        Some((only.unwrap_or_else(|| wrap(list)), at))
    }

    fn parse_not(&mut self, start: usize) -> ParseResult<Expression> {
        // Consecutive `not`s are parsed in a loop, so that stack depth does not depend on the input.
        let mut at = start;
        let mut starts = vec![start];
        while let Some(after) = self.match_literal(at, r#""not""#).and_then(|at| self.match_whitespace(at)) {
            at = after;
            starts.push(at);
            if starts.len() > DEPTH_MAX {
                self.record_error(at, None, &format!("the expression is nested deeper than {DEPTH_MAX} levels"));
                return None;
            }
        }
        // A field can be named `not`, as in `not == "x"`, so the loop above may have consumed too much. First try to
        // parse the operand after the last `not`. If that fails, step back over one `not` at a time, and try again from
        // there.
        while let Some(start) = starts.pop() {
            if let Some((mut expression, after)) = self.parse_group(start) {
                for _ in &starts {
                    expression = Expression::Not(Box::new(expression));
                }
                return Some((expression, after));
            }
        }
        None
    }

    fn parse_group(&mut self, at: usize) -> ParseResult<Expression> {
        let Some(inside) = self.match_literal(at, r#""(""#) else { return self.parse_comparison(at) };
        let inside = self.skip_whitespace(inside);
        let (expression, after) = self.parse_or(inside)?;
        let after = self.skip_whitespace(after);
        let Some(end) = self.match_literal(after, r#"")""#) else {
            self.record_error(after, Some("grouping"), "Unmatched parentheses");
            return None;
        };
        Some((expression, end))
    }

    fn parse_comparison(&mut self, at: usize) -> ParseResult<Expression> {
        let selected = self.parse_selector(at);
        if let Some((path, after)) = &selected {
            if let Some((operator, after)) = self.parse_infix_operator(*after)
                && let Some((value, after)) = self.parse_value(after)
            {
                return Some((new_match_expression(path.clone(), operator, value), after));
            }
            if let Some((operator, after)) = self.parse_suffix_operator(*after) {
                return Some((new_match_expression(path.clone(), operator, String::new()), after));
            }
        }
        let (value, after) = match selected {
            Some((path, after)) => (path.join("."), after),
            None => self.parse_number(at).or_else(|| self.parse_string(at))?,
        };
        let (operator, after) = self.parse_membership_operator(after)?;
        let Some((path, end)) = self.parse_selector(after) else {
            self.record_error(after, Some("match"), "Invalid selector");
            return None;
        };
        Some((new_match_expression(path, operator, value), end))
    }

    /// Parses an operator between a selector and a value.
    fn parse_infix_operator(&mut self, at: usize) -> ParseResult<Operator> {
        for (literal, operator) in [(r#""==""#, Operator::Equal), (r#""!=""#, Operator::NotEqual)] {
            let spaced = self.skip_whitespace(at);
            if let Some(after) = self.match_literal(spaced, literal) {
                return Some((operator, self.skip_whitespace(after)));
            }
        }
        for (words, operator) in [
            (&[r#""contains""#][..], Operator::In),
            (&[r#""not""#, r#""contains""#], Operator::NotIn),
            (&[r#""matches""#], Operator::Matches),
            (&[r#""not""#, r#""matches""#], Operator::NotMatches),
        ] {
            if let Some(after) = self.match_keywords(at, words, true) {
                return Some((operator, after));
            }
        }
        None
    }

    /// Parses an operator that takes no value.
    fn parse_suffix_operator(&mut self, at: usize) -> ParseResult<Operator> {
        if let Some(after) = self.match_keywords(at, &[r#""is""#, r#""empty""#], false) {
            return Some((Operator::IsEmpty, after));
        }
        self.match_keywords(at, &[r#""is""#, r#""not""#, r#""empty""#], false)
            .map(|after| (Operator::IsNotEmpty, after))
    }

    /// Parses the operator `in` or `not in`.
    fn parse_membership_operator(&mut self, at: usize) -> ParseResult<Operator> {
        if let Some(after) = self.match_keywords(at, &[r#""in""#], true) {
            return Some((Operator::In, after));
        }
        self.match_keywords(at, &[r#""not""#, r#""in""#], true).map(|after| (Operator::NotIn, after))
    }

    /// Matches `words` in order, each preceded by whitespace. If `trailing` is true, whitespace must also follow the
    /// last word.
    fn match_keywords(&mut self, at: usize, words: &[&'static str], trailing: bool) -> Option<usize> {
        let mut at = at;
        for word in words {
            let spaced = self.match_whitespace(at)?;
            at = self.match_literal(spaced, word)?;
        }
        if trailing { self.match_whitespace(at) } else { Some(at) }
    }

    fn parse_value(&mut self, at: usize) -> ParseResult<String> {
        if let Some((path, after)) = self.parse_selector(at) {
            return Some((path.join("."), after));
        }
        self.parse_number(at).or_else(|| self.parse_string(at))
    }

    fn parse_selector(&mut self, at: usize) -> ParseResult<Vec<String>> {
        let (first, mut at) = self.parse_name(at)?;
        let mut path = vec![first];
        loop {
            let next = match self.match_literal(at, r#"".""#) {
                Some(after) => self.parse_name(after),
                None => self.parse_index(at),
            };
            let Some((part, after)) = next else { return Some((path, at)) };
            path.push(part);
            at = after;
        }
    }

    fn parse_name(&mut self, at: usize) -> ParseResult<String> {
        let mut end = self.match_character_class(at, "[a-zA-Z]", |c| c.is_ascii_alphabetic())?;
        while let Some(after) =
            self.match_character_class(end, "[a-zA-Z0-9_]", |c| c.is_ascii_alphanumeric() || c == '_')
        {
            end = after;
        }
        Some((self.text[at..end].to_owned(), end))
    }

    fn parse_index(&mut self, at: usize) -> ParseResult<String> {
        let open = self.match_literal(at, r#""[""#)?;
        let open = self.skip_whitespace(open);
        let Some((key, after)) = self.parse_string(open) else {
            self.record_error(open, Some("index"), "Invalid index");
            return None;
        };
        let after = self.skip_whitespace(after);
        let Some(end) = self.match_literal(after, r#""]""#) else {
            self.record_error(after, Some("index"), "Unclosed index expression");
            return None;
        };
        Some((key, end))
    }

    fn parse_number(&mut self, start: usize) -> ParseResult<String> {
        let digit = |c: char| c.is_ascii_digit();
        let at = self.match_literal(start, r#""-""#).unwrap_or(start);
        let mut end = match self.match_literal(at, r#""0""#) {
            Some(after) => after,
            None => {
                let mut end = self.match_character_class(at, "[1-9]", |c| ('1'..='9').contains(&c))?;
                while let Some(after) = self.match_character_class(end, "[0-9]", digit) {
                    end = after;
                }
                end
            }
        };
        if let Some(mut after) =
            self.match_literal(end, r#"".""#).and_then(|dot| self.match_character_class(dot, "[0-9]", digit))
        {
            while let Some(next) = self.match_character_class(after, "[0-9]", digit) {
                after = next;
            }
            end = after;
        }
        // A number must be followed by whitespace, `)` or the end of the input.
        if self.match_whitespace(end).is_none()
            && !self.match_end_of_input(end)
            && self.match_literal(end, r#"")""#).is_none()
        {
            self.record_error(end, Some("number"), "Invalid number literal");
            return None;
        }
        Some((self.text[start..end].to_owned(), end))
    }

    fn parse_string(&mut self, at: usize) -> ParseResult<String> {
        let (quote, open) = match self.match_literal(at, "\"`\"") {
            Some(open) => ('`', open),
            None => ('"', self.match_literal(at, "\"\\\"\"")?),
        };
        let Some(length) = self.text[open..].find(quote) else {
            self.record_error(self.text.len(), Some("string"), "Unterminated string literal");
            return None;
        };
        let end = open + length + 1;
        // An invalid escape is an error, but parsing continues after the closing quote.
        let value = unquote(&self.text[at..end]).unwrap_or_else(|| {
            self.record_error(at, Some("string"), "invalid syntax");
            String::new()
        });
        Some((value, end))
    }

    fn match_whitespace(&mut self, at: usize) -> Option<usize> {
        let blank = |c: char| matches!(c, ' ' | '\t' | '\r' | '\n');
        let mut end = self.match_character_class(at, SPACE, blank)?;
        while let Some(after) = self.match_character_class(end, SPACE, blank) {
            end = after;
        }
        Some(end)
    }

    fn skip_whitespace(&mut self, at: usize) -> usize {
        self.match_whitespace(at).unwrap_or(at)
    }

    /// Matches a literal. `shown` is the literal in quotation marks, as it appears in error messages.
    fn match_literal(&mut self, at: usize, shown: &'static str) -> Option<usize> {
        let literal = match shown {
            "\"\\\"\"" => "\"",
            _ => &shown[1..shown.len() - 1],
        };
        if self.text[at..].starts_with(literal) {
            return Some(at + literal.len());
        }
        self.record_expected_token(at, shown);
        None
    }

    fn match_character_class(
        &mut self,
        at: usize,
        shown: &'static str,
        member: impl Fn(char) -> bool,
    ) -> Option<usize> {
        match self.text[at..].chars().next() {
            Some(c) if member(c) => Some(at + c.len_utf8()),
            _ => {
                self.record_expected_token(at, shown);
                None
            }
        }
    }

    fn match_end_of_input(&mut self, at: usize) -> bool {
        if at < self.text.len() {
            self.record_expected_token(at, "EOF");
        }
        at == self.text.len()
    }

    fn record_expected_token(&mut self, at: usize, shown: &'static str) {
        if at > self.furthest {
            self.furthest = at;
            self.expected.clear();
        }
        if at == self.furthest {
            self.expected.insert(shown);
        }
    }

    fn record_error(&mut self, at: usize, rule: Option<&str>, why: &str) {
        let rule = rule.map(|rule| format!("rule \"{rule}\": ")).unwrap_or_default();
        let text = format!("{}: {rule}{why}", self.format_position(at));
        if !self.errors.contains(&text) {
            self.errors.push(text);
        }
    }

    fn into_error_message(mut self) -> String {
        if !self.errors.is_empty() {
            return self.errors.join("\n");
        }
        let end = self.expected.remove("EOF").then_some("EOF");
        let list: Vec<&str> = self.expected.iter().copied().chain(end).collect();
        let shown = match list.split_last() {
            Some((last, [])) => (*last).to_owned(),
            Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
            None => String::new(),
        };
        format!("{}: no match found, expected: {shown}", self.format_position(self.furthest))
    }

    /// Formats the byte offset `at` as `line:column (offset)`. The column is in characters, not bytes. If `at` points
    /// to a line feed, the result is column 0 of the following line.
    fn format_position(&self, at: usize) -> String {
        let through = self.text[at..].chars().next().map_or(at, |c| at + c.len_utf8());
        let seen = &self.text[..through];
        let line = 1 + seen.matches('\n').count();
        let past_end = usize::from(at == self.text.len());
        let column = seen.rsplit('\n').next().unwrap_or_default().chars().count() + past_end;
        format!("{line}:{column} ({at})")
    }
}

fn new_match_expression(path: Vec<String>, operator: Operator, value: String) -> Expression {
    Expression::Match(Match { path, operator, value })
}
