//! Compiles regular expressions with Go's semantics.
//!
//! In Go, `\d`, `\w`, `\s` and `\b` are ASCII-only, so they are rewritten before `regex` compiles the pattern.
//!
//! `regex` expands and case-folds character classes before it applies its size limit. Case folding visits every code
//! point of a class, so a short untrusted pattern could take seconds to compile. The rewriting step therefore also
//! estimates and limits that work.

use std::convert::Infallible;

use regex::{Regex, RegexBuilder};
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{
    self, AssertionKind, Ast, ClassPerl, ClassPerlKind, ClassSetBinaryOp, ClassSetItem, ClassUnicode, ClassUnicodeKind,
    Flag, Flags, Span, Visitor,
};

/// The estimated cost of case-folding all of Unicode. One cost unit is the work of case-folding one code point.
const UNICODE_CASE_FOLD_COST: u64 = char::MAX as u64;

/// The limit on the estimated cost of expanding and case-folding character classes. It applies to all the patterns of
/// one [`RegexCompiler`] together.
const CHAR_CLASS_COST_MAX: u64 = 32 * UNICODE_CASE_FOLD_COST;

/// The estimated cost of expanding one Unicode class, such as `\p{Greek}`, into its code point ranges. The ranges
/// occupy several kilobytes.
const UNICODE_CLASS_COST: u64 = CHAR_CLASS_COST_MAX / 1024;

/// The `regex` crate's default limits: the size of a compiled pattern, and the nesting depth.
const DEFAULT_COMPILED_BYTES_MAX: usize = 10 << 20;
const DEFAULT_DEPTH_MAX: u32 = 250;

/// The reason why a pattern was rejected, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RegexError(String);

/// Compiles one pattern with the default limits.
///
/// # Errors
/// The pattern is invalid or exceeds a limit.
pub fn regex(pattern: &str) -> Result<Regex, RegexError> {
    RegexCompiler::new(DEFAULT_COMPILED_BYTES_MAX).compile(pattern)
}

/// Compiles related patterns, such as all those of one filter. The patterns share one limit on the work of compiling
/// character classes.
#[derive(Debug)]
pub struct RegexCompiler {
    bytes_max: usize,
    depth_max: u32,
    cost: u64,
}

impl RegexCompiler {
    /// Limits each compiled pattern to `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        RegexCompiler { bytes_max, depth_max: DEFAULT_DEPTH_MAX, cost: 0 }
    }

    /// Limits the nesting depth of each pattern.
    #[must_use]
    pub fn with_depth_max(self, depth_max: u32) -> Self {
        RegexCompiler { depth_max, ..self }
    }

    /// Compiles a pattern.
    ///
    /// # Errors
    /// The pattern is invalid or exceeds a limit.
    pub fn compile(&mut self, pattern: &str) -> Result<Regex, RegexError> {
        let parsed = ParserBuilder::new().nest_limit(self.depth_max).build().parse(pattern);
        let parsed = parsed.map_err(|error| RegexError(error.kind().to_string()))?;
        let Ok((rewritten, cost)) = ast::visit(&parsed, GoPatternRewriter { pattern, ..GoPatternRewriter::default() });
        self.cost = self.cost.saturating_add(cost);
        if self.cost > CHAR_CLASS_COST_MAX {
            return Err(RegexError("the regular expression has too many large character classes".to_owned()));
        }
        RegexBuilder::new(&rewritten).size_limit(self.bytes_max).nest_limit(self.depth_max).build().map_err(|error| {
            // Keep only the last line of the error, because the preceding lines quote the rewritten pattern.
            RegexError(error.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned())
        })
    }
}

/// Translates a pattern and estimates its cost.
#[derive(Default)]
struct GoPatternRewriter<'a> {
    pattern: &'a str,
    /// The number of leading bytes of `pattern` that have been translated into `output`.
    copied: usize,
    output: String,
    /// Whether `(?i)` has occurred in the pattern so far. The flag is assumed to apply to the whole rest of the
    /// pattern. At worst, this overestimates the cost of compiling the pattern.
    folds_case: bool,
    /// How many character classes and set operations enclose the current position. Classes can be nested, as in
    /// `[a[b-z]]`. With `(?i)`, `regex` case-folds the inner class again for each level around it, so deeper nesting
    /// costs more.
    class_depth: u64,
    cost: u64,
}

impl GoPatternRewriter<'_> {
    fn replace(&mut self, span: Span, replacement: &str) {
        self.output.push_str(&self.pattern[self.copied..span.start.offset]);
        self.output.push_str(replacement);
        self.copied = span.end.offset;
    }

    fn track_case_insensitive_flag(&mut self, flags: Option<&Flags>) {
        self.folds_case |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
    }

    fn add_case_folding_cost(&mut self, code_points: u64) {
        if self.folds_case {
            self.cost = self.cost.saturating_add(code_points * (self.class_depth + 1));
        }
    }

    fn rewrite_perl_class(&mut self, class: &ClassPerl) {
        let members = match class.kind {
            ClassPerlKind::Digit => "0-9",
            ClassPerlKind::Space => r"\t\n\f\r\x20",
            ClassPerlKind::Word => "0-9A-Za-z_",
        };
        self.replace(class.span, &format!("[{}{members}]", if class.negated { "^" } else { "" }));
    }

    fn rewrite_unicode_class(&mut self, class: &ClassUnicode) {
        self.cost = self.cost.saturating_add(UNICODE_CLASS_COST);
        self.add_case_folding_cost(UNICODE_CASE_FOLD_COST);
        // In Go, `\p{^Greek}` is another way to negate a class.
        if let ClassUnicodeKind::Named(name) = &class.kind
            && let Some(name) = name.strip_prefix('^')
        {
            self.replace(class.span, &format!(r"\{}{{{name}}}", if class.negated { 'p' } else { 'P' }));
        }
    }
}

impl Visitor for GoPatternRewriter<'_> {
    type Output = (String, u64);
    type Err = Infallible;

    fn finish(self) -> Result<(String, u64), Infallible> {
        Ok((self.output + &self.pattern[self.copied..], self.cost))
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), Infallible> {
        use AssertionKind::{EndLine, EndText, StartLine, StartText};
        match ast {
            Ast::Flags(set) => self.track_case_insensitive_flag(Some(&set.flags)),
            Ast::Group(group) => self.track_case_insensitive_flag(group.flags()),
            Ast::Assertion(boundary) if !matches!(boundary.kind, StartLine | EndLine | StartText | EndText) => {
                let span = boundary.span;
                self.replace(span, &format!("(?-u:{})", &self.pattern[span.start.offset..span.end.offset]));
            }
            Ast::ClassPerl(class) => self.rewrite_perl_class(class),
            Ast::ClassUnicode(class) => self.rewrite_unicode_class(class),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        self.add_case_folding_cost(match item {
            ClassSetItem::Range(range) => u64::from(range.end.c).abs_diff(range.start.c.into()),
            ClassSetItem::Ascii(class) if class.negated => UNICODE_CASE_FOLD_COST,
            ClassSetItem::Perl(class) if class.negated => UNICODE_CASE_FOLD_COST,
            ClassSetItem::Bracketed(class) if class.negated => UNICODE_CASE_FOLD_COST,
            _ => 0,
        });
        match item {
            ClassSetItem::Perl(class) => self.rewrite_perl_class(class),
            ClassSetItem::Unicode(class) => self.rewrite_unicode_class(class),
            ClassSetItem::Bracketed(_) => self.class_depth += 1,
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        self.class_depth -= u64::from(matches!(item, ClassSetItem::Bracketed(_)));
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.class_depth += 1;
        Ok(())
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.class_depth -= 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_the_same_strings_as_in_go() {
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
            (r"^\pL+$", "éЖ", "é1"),
            (r"^[\p{Greek}\d]+$", "α1", "a1"),
            (r"^\p{^Greek}\P{^Greek}$", "aα", "αa"),
            (r"(?i)^\p{Lu}$", "é", "1"),
            ("(?i)^σ$", "ς", "s"),
        ];
        for (pattern, matching, other) in cases {
            let regex = regex(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern} as {regex}");
        }
    }

    #[test]
    fn large_character_classes_are_rejected_before_they_are_expanded() {
        let repeated = [r"(?i)[\x00-\x{10FFFF}]", r"(?i:\p{Any})", r"(?i)[a\W]", "(?i)[a[^b]]", "(?i)[a[:^digit:]]"];
        let nested = format!(r"(?i){}\W{}", "[a".repeat(40), "]".repeat(40));
        for pattern in repeated.map(|class| class.repeat(40)).into_iter().chain([nested, r"\pL".repeat(2_000)]) {
            assert_eq!(
                regex(&pattern).unwrap_err().to_string(),
                "the regular expression has too many large character classes",
                "{pattern}"
            );
        }
        assert!(regex(&r"(?i)[^a-z]\W".repeat(200)).is_ok());
    }

    #[test]
    fn a_regex_compiler_limits_the_total_cost_of_all_its_patterns() {
        let mut compiler = RegexCompiler::new(1 << 20);
        let pattern = r"\p{Zl}".repeat(600);
        assert!(compiler.compile(&pattern).is_ok());
        assert!(compiler.compile(&pattern).is_err());
    }

    #[test]
    fn pattern_size_and_nesting_depth_are_limited() {
        assert!(RegexCompiler::new(1 << 10).compile("a{1000}").is_err());
        assert!(RegexCompiler::new(1 << 20).with_depth_max(2).compile("(((a)))").is_err());
    }

    #[test]
    fn a_pattern_is_not_rewritten_if_it_means_the_same_in_go_and_rust() {
        for pattern in ["", "a.*b", "^web-[0-9]+$", "(?:a|b)+?", "(?P<n>x){2,3}", "(?i)é[^a]", "a(?s).(?-s)."] {
            assert_eq!(regex(pattern).unwrap().as_str(), pattern);
        }
        assert_eq!(regex("[").unwrap_err().to_string(), "unclosed character class");
    }
}
