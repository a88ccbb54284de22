//! Regular expressions as Go reads them, written for Rust's `regex`.
//!
//! In Go `\d`, `\w`, `\s` and `\b` know ASCII alone, as here. Case is ignored by the cases of each letter that stand in the pattern,
//! which spares the library 100 kB of Unicode tables. Patterns that can't be read stay as they are: the library says what is wrong.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{
    AssertionKind, Ast, ClassAsciiKind, ClassPerl, ClassPerlKind, ClassSet, ClassSetItem, Flag, Flags, FlagsItemKind,
    GroupKind, Span,
};

/// The longest pattern that is rewritten: one that ignores case can grow many times over.
const BYTES_MAX: usize = 16 << 10;

/// Longest range of letters beyond ASCII whose other cases are looked up.
const RANGE_MAX: usize = 2_000;

/// The pattern that matches here what `written` matches in Go.
pub fn pattern(written: &str) -> String {
    if written.len() > BYTES_MAX {
        return written.to_owned();
    }
    let Ok(ast) = Parser::new().parse(written) else { return written.to_owned() };
    let mut rewriter = Rewriter { written, copied: 0, text: String::new(), any_case: false };
    rewriter.rewrite(&ast);
    rewriter.text + &written[rewriter.copied..]
}

/// Copies a pattern and replaces parts of it on the way.
struct Rewriter<'a> {
    written: &'a str,
    /// What is copied or replaced: all before this place.
    copied: usize,
    text: String,
    /// Whether `(?i)` holds here.
    any_case: bool,
}

impl Rewriter<'_> {
    fn replace(&mut self, span: Span, by: &str) {
        self.text.push_str(&self.written[self.copied..span.start.offset]);
        self.text.push_str(by);
        self.copied = span.end.offset;
    }

    fn text_of(&self, span: Span) -> &str {
        &self.written[span.start.offset..span.end.offset]
    }

    fn rewrite(&mut self, ast: &Ast) {
        match ast {
            Ast::Flags(set) => {
                let rest = self.flags(&set.flags);
                self.replace(set.span, &if rest.is_empty() { rest } else { format!("(?{rest})") });
            }
            Ast::Literal(literal) => {
                let others = self.others(literal.c);
                if !others.is_empty() {
                    self.replace(literal.span, &format!("[{}{others}]", literal.c));
                }
            }
            Ast::Assertion(assertion) => match assertion.kind {
                AssertionKind::StartLine
                | AssertionKind::EndLine
                | AssertionKind::StartText
                | AssertionKind::EndText => {}
                _ => self.replace(assertion.span, &format!("(?-u:{})", self.text_of(assertion.span))),
            },
            Ast::ClassPerl(class) => self.replace(class.span, &perl(class)),
            Ast::ClassBracketed(class) => self.class(&class.kind),
            Ast::Repetition(repetition) => self.rewrite(&repetition.ast),
            Ast::Group(group) => {
                let outside = self.any_case;
                if let GroupKind::NonCapturing(flags) = &group.kind {
                    let rest = self.flags(flags);
                    self.replace(flags.span, &rest);
                }
                self.rewrite(&group.ast);
                self.any_case = outside;
            }
            Ast::Alternation(alternation) => alternation.asts.iter().for_each(|ast| self.rewrite(ast)),
            Ast::Concat(concat) => concat.asts.iter().for_each(|ast| self.rewrite(ast)),
            Ast::Empty(_) | Ast::Dot(_) | Ast::ClassUnicode(_) => {}
        }
    }

    /// Notes whether case counts from here on, and returns the other flags.
    fn flags(&mut self, flags: &Flags) -> String {
        self.any_case = flags.flag_state(Flag::CaseInsensitive).unwrap_or(self.any_case);
        let mut rest = String::new();
        for item in &flags.items {
            if item.kind != FlagsItemKind::Flag(Flag::CaseInsensitive) {
                rest.push_str(self.text_of(item.span));
            }
        }
        rest.strip_suffix('-').map(str::to_owned).unwrap_or(rest)
    }

    fn class(&mut self, set: &ClassSet) {
        match set {
            ClassSet::Item(item) => self.item(item),
            ClassSet::BinaryOp(operation) => {
                self.class(&operation.lhs);
                self.class(&operation.rhs);
            }
        }
    }

    fn item(&mut self, item: &ClassSetItem) {
        match item {
            ClassSetItem::Literal(literal) => {
                let others = self.others(literal.c);
                self.add(literal.span, &others);
            }
            ClassSetItem::Range(range) if self.any_case => {
                let letters = (range.start.c..=range.end.c).take(RANGE_MAX);
                let mut others: Vec<char> =
                    letters.flat_map(|letter| self.others(letter).chars().collect::<Vec<_>>()).collect();
                others.retain(|other| !(range.start.c..=range.end.c).contains(other));
                self.add(range.span, &others.into_iter().collect::<String>());
            }
            ClassSetItem::Ascii(class) if self.any_case && is_cased(&class.kind) => {
                self.replace(class.span, if class.negated { "[:^alpha:]" } else { "[:alpha:]" });
            }
            ClassSetItem::Perl(class) => self.replace(class.span, &perl(class)),
            ClassSetItem::Bracketed(class) => self.class(&class.kind),
            ClassSetItem::Union(union) => union.items.iter().for_each(|item| self.item(item)),
            _ => {}
        }
    }

    /// More members for a class, before one that it has: behind it they could begin a range.
    fn add(&mut self, before: Span, more: &str) {
        if !more.is_empty() {
            self.replace(Span::splat(before.start), more);
        }
    }

    /// The other cases of a letter, where case is ignored.
    fn others(&self, letter: char) -> String {
        if !self.any_case {
            return String::new();
        }
        let single = |mut cases: Box<dyn Iterator<Item = char>>| cases.next().filter(|_| cases.next().is_none());
        let lower = single(Box::new(letter.to_lowercase()));
        let upper = single(Box::new(letter.to_uppercase()));
        // Letters of which one case is that of two.
        let third = match letter {
            'k' | 'K' => Some('\u{212a}'),
            's' | 'S' => Some('\u{17f}'),
            'å' | 'Å' => Some('\u{212b}'),
            '\u{212a}' => Some('K'),
            '\u{17f}' => Some('s'),
            '\u{212b}' => Some('Å'),
            _ => None,
        };
        [lower, upper, third].into_iter().flatten().filter(|other| *other != letter).collect()
    }
}

fn is_cased(kind: &ClassAsciiKind) -> bool {
    matches!(kind, ClassAsciiKind::Lower | ClassAsciiKind::Upper)
}

fn perl(class: &ClassPerl) -> String {
    let members = match class.kind {
        ClassPerlKind::Digit => "0-9",
        ClassPerlKind::Space => r"\t\n\f\r\x20",
        ClassPerlKind::Word => "0-9A-Za-z_",
    };
    format!("[{}{members}]", if class.negated { "^" } else { "" })
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    use super::*;

    #[test]
    fn patterns_match_what_they_match_in_go() {
        let cases = [
            (r"^\d+$", "123", "١٢٣"),
            (r"^\w+$", "a_1", "é"),
            (r"^\W$", "é", "e"),
            (r"^[\d\s]+$", "1 2", "1\u{a0}2"),
            (r"^[^\D]$", "1", "a"),
            (r"\bcafe\b", "a cafe!", "cafes"),
            (r"caf\b", "café", "cafe"),
            (r"a\Bb", "ab", "a b"),
            (r"^é\b{start}a$", "éa", "a"),
            (r"(?x) ^ a \s b $", "a b", "ab"),
            ("(?i)^straSSe$", "STRASSE", "strasze"),
            ("(?i)^É[a-c]+$", "éABC", "éd"),
            ("^(?i:a)b$", "Ab", "AB"),
            ("^(a(?i)b|c)d$", "Cd", "cD"),
            ("(?i)^a(?-i)b$", "Ab", "AB"),
            ("(?is)^a.b$", "A\nB", "A\nC"),
            ("(?s-i)a.b", "a\nb", "a\nB"),
            ("(?i)^[^a-z]$", "1", "Q"),
            ("(?i)^[[:upper:]]+$", "aB", "1"),
            ("(?i)^[x&&[a-z]]$", "X", "Y"),
            ("(?i)^k$", "\u{212a}", "c"),
            ("(?i)^ſ$", "S", "f"),
            (r"(?i)^\x41\.\[$", "a.[", "b.["),
            ("(?i)^(?P<name>web)-[0-9]+$", "WEB-1", "WEB"),
            ("(?i)^[а-я]+$", "ПрИвет", "hi"),
            ("(?i)^[a-c-x]+$", "C-X", "d"),
        ];
        for (written, matching, other) in cases {
            let rewritten = pattern(written);
            let regex = Regex::new(&rewritten).unwrap_or_else(|error| panic!("{written} as {rewritten}: {error}"));
            assert!(regex.is_match(matching), "{written} as {rewritten}: {matching}");
            assert!(!regex.is_match(other), "{written} as {rewritten}: {other}");
        }
    }

    #[test]
    fn a_pattern_grows_within_bounds() {
        let ranges = format!("(?i)[{}]", "ɐ-ʯ".repeat(BYTES_MAX / 5));
        assert!(pattern(&ranges).len() < 1 << 20);
        assert_eq!(pattern(&ranges.repeat(2)), ranges.repeat(2));
    }

    #[test]
    fn what_needs_no_change_stays() {
        for written in ["", "a.*b", "^web-[0-9]+$", "(?:a|b)+?", "[", "(?P<n>x){2,3}", "é[^a]", "a(?s).(?-s)."] {
            assert_eq!(pattern(written), written);
        }
    }
}
