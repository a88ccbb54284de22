//! Semantic versions and constraints such as `^1.2.0`.

use std::cmp::Ordering;
use std::fmt;

use super::super::{Function, function};
use crate::language::{FunctionError, RecordShape, Value};

static VERSION_SHAPE: RecordShape = RecordShape {
    name: "*semver.Version",
    fields: &["Major", "Minor", "Patch", "Prerelease", "Metadata", "Original", "String"],
};

pub const FUNCTIONS: &[Function] = &[
    function("semver", 1, |_, given| {
        let text = given.text(0)?;
        let version = parse_version(&text)?;
        let [major, minor, patch] = version.numbers.map(Value::Uint);
        let shown = Value::from(version.to_string());
        let [prerelease, metadata, original] = [version.prerelease, version.metadata, &text].map(Value::from);
        Ok(Value::record(&VERSION_SHAPE, vec![major, minor, patch, prerelease, metadata, original, shown]))
    }),
    function("semverCompare", 2, |_, given| {
        let constraint = given.text(0)?;
        let text = given.text(1)?;
        let meets = satisfies_constraint(&constraint, &parse_version(&text)?);
        Ok(Value::Bool(meets.ok_or_else(|| format!("improper constraint: {constraint}"))?))
    }),
];

/// A version, or a partial version in a constraint.
struct Version<'t> {
    /// Major, minor and patch.
    numbers: [u64; 3],
    /// How many of the three numbers are specified. The remaining numbers are stored as 0, and act as wildcards in a
    /// constraint.
    given: usize,
    prerelease: &'t str,
    metadata: &'t str,
}

impl fmt::Display for Version<'_> {
    /// Formats the version, always with all three numbers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.numbers;
        write!(f, "{major}.{minor}.{patch}")?;
        for (sign, part) in [('-', self.prerelease), ('+', self.metadata)] {
            if !part.is_empty() {
                write!(f, "{sign}{part}")?;
            }
        }
        Ok(())
    }
}

fn parse_version(text: &str) -> Result<Version<'_>, FunctionError> {
    Version::parse_lenient(text, false).ok_or_else(|| "invalid semantic version".into())
}

/// Whether a version satisfies any `||` alternative of a constraint. `None` if the constraint is invalid.
fn satisfies_constraint(constraint: &str, version: &Version<'_>) -> Option<bool> {
    constraint.split("||").try_fold(false, |meets, list| Some(satisfies_all_constraints(list, version)? || meets))
}

/// Whether a version satisfies all comparisons in a list. `None` if the list is invalid.
fn satisfies_all_constraints(list: &str, version: &Version<'_>) -> Option<bool> {
    let mut words = list.split([' ', ',']).filter(|word| !word.is_empty()).peekable();
    words.peek()?;
    let mut meets = true;
    // A prerelease satisfies the list only if one of its bounds is a prerelease too.
    let mut is_eligible = version.prerelease.is_empty();
    while let Some(word) = words.next() {
        let (operator, mut bound) =
            word.split_at(word.find(|sign: char| !"=!<>~^".contains(sign)).unwrap_or(word.len()));
        if bound.is_empty() {
            bound = words.next()?;
        }
        let bound = Version::parse_lenient(bound, true)?;
        is_eligible |= !bound.prerelease.is_empty();
        if operator.is_empty() && words.next_if_eq(&"-").is_some() {
            let end = Version::parse_lenient(words.next()?, true)?;
            meets &= version.satisfies_comparison(">=", &bound)? && version.satisfies_comparison("<=", &end)?;
        } else {
            meets &= version.satisfies_comparison(operator, &bound)?;
        }
    }
    Some(meets && is_eligible)
}

impl<'t> Version<'t> {
    /// Parses a version. A leading `v` is allowed, and the minor and patch numbers may be omitted. If `is_constraint`
    /// is set, a number may be a wildcard: `x`, `X` or `*`.
    fn parse_lenient(text: &'t str, is_constraint: bool) -> Option<Self> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let (text, metadata) = match text.split_once('+') {
            Some((text, metadata)) => (text, Some(metadata)),
            None => (text, None),
        };
        let (text, prerelease) = match text.split_once('-') {
            Some((text, prerelease)) => (text, Some(prerelease)),
            None => (text, None),
        };
        let is_identifier =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let has_leading_zero = |part: &str| part.len() > 1 && part.starts_with('0') && is_number(part);
        let is_valid = metadata.is_none_or(|text| text.split('.').all(is_identifier))
            && prerelease.is_none_or(|text| text.split('.').all(|part| is_identifier(part) && !has_leading_zero(part)));
        if !is_valid {
            return None;
        }
        let mut numbers = [0; 3];
        let mut given = None;
        let mut count = 0;
        for part in text.split('.') {
            let is_wildcard = is_constraint && matches!(part, "x" | "X" | "*");
            let number = if is_wildcard { 0 } else { part.parse().ok()? };
            if is_wildcard {
                given = given.or(Some(count));
            }
            // A wildcard is stored as 0. Numbers after a wildcard count as wildcards too.
            *numbers.get_mut(count)? = if given.is_none() { number } else { 0 };
            count += 1;
        }
        let prerelease = prerelease.unwrap_or_default();
        let metadata = metadata.unwrap_or_default();
        Some(Version { numbers, given: given.unwrap_or(count), prerelease, metadata })
    }

    /// Compares two versions, ignoring metadata.
    fn compare_precedence(&self, other: &Version<'_>) -> Ordering {
        self.numbers.cmp(&other.numbers).then_with(|| match (self.prerelease, other.prerelease) {
            ("", "") => Ordering::Equal,
            ("", _) => Ordering::Greater,
            (_, "") => Ordering::Less,
            (one, other) => one.split('.').map(identifier_sort_key).cmp(other.split('.').map(identifier_sort_key)),
        })
    }

    /// Whether this version satisfies a comparison. `None` if the operator is unknown.
    fn satisfies_comparison(&self, operator: &str, bound: &Version<'_>) -> Option<bool> {
        let given = bound.given;
        let begins_with = |count: usize| self.numbers[..count] == bound.numbers[..count];
        let order = self.compare_precedence(bound);
        // A partial bound such as `1.2` stands for all versions with that prefix, so 1.2.3 is neither newer nor older
        // than the bound.
        let order_to_all = if given == 3 { order } else { self.numbers[..given].cmp(&bound.numbers[..given]) };
        Some(match operator {
            "" | "=" if given == 3 => order.is_eq(),
            "" | "=" | "~" | "~>" => order.is_ge() && begins_with(given.min(2)),
            "!=" => order_to_all.is_ne(),
            ">" => order_to_all.is_gt(),
            ">=" | "=>" => order.is_ge(),
            "<" => order.is_lt(),
            "<=" | "=<" => order_to_all.is_le(),
            // The version must match the bound up to and including the bound's first nonzero number.
            "^" => {
                let first = bound.numbers[..given].iter().position(|number| *number > 0);
                order.is_ge() && begins_with(first.map_or(given, |place| place + 1))
            }
            _ => return None,
        })
    }
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The sort key of a prerelease identifier. Numbers sort numerically, and before all other identifiers.
fn identifier_sort_key(part: &str) -> (bool, usize, &str) {
    if is_number(part) { (false, part.len(), part) } else { (true, 0, part) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check_constraint(constraint: &str, text: &str) -> Option<bool> {
        satisfies_constraint(constraint, &parse_version(text).ok()?)
    }

    /// Tests the boundaries of the ranges in the README of Masterminds/semver.
    #[test]
    fn version_constraints_match_the_documented_ranges() {
        for (constraint, inside, outside) in [
            ("1.2 - 1.4.5", ["1.2.0", "1.4.5"], ["1.1.9", "1.4.6"]),
            ("2.3.4 - 4.5", ["2.3.4", "4.5.9"], ["2.3.3", "4.6.0"]),
            ("1.2.x", ["1.2.0", "1.2.9"], ["1.1.9", "1.3.0"]),
            (">= 1.2.x", ["1.2.0", "9.0.0"], ["1.1.9", "0.0.0"]),
            ("<= 2.x", ["0.0.0", "2.9.9"], ["3.0.0", "9.0.0"]),
            ("~1.2.3", ["1.2.3", "1.2.9"], ["1.2.2", "1.3.0"]),
            ("~1", ["1.0.0", "1.9.9"], ["0.9.9", "2.0.0"]),
            ("~2.3", ["2.3.0", "2.3.9"], ["2.2.9", "2.4.0"]),
            ("~1.x", ["1.0.0", "1.9.9"], ["0.9.9", "2.0.0"]),
            ("^1.2.3", ["1.2.3", "1.9.9"], ["1.2.2", "2.0.0"]),
            ("^1.2.x", ["1.2.0", "1.9.9"], ["1.1.9", "2.0.0"]),
            ("^2.x", ["2.0.0", "2.9.9"], ["1.9.9", "3.0.0"]),
            ("^0.2.3", ["0.2.3", "0.2.9"], ["0.2.2", "0.3.0"]),
            ("^0.2", ["0.2.0", "0.2.9"], ["0.1.9", "0.3.0"]),
            ("^0.0.3", ["0.0.3", "0.0.3"], ["0.0.2", "0.0.4"]),
            ("^0.0", ["0.0.0", "0.0.9"], ["0.1.0", "1.0.0"]),
            ("^0", ["0.0.0", "0.9.9"], ["1.0.0", "2.0.0"]),
            (">= 1.2 < 3.0.0 || >= 4.2.3", ["1.2.0", "4.2.3"], ["3.0.0", "4.2.2"]),
            ("!= 1.2.3, >1", ["2.0.0", "3.0.0"], ["1.2.3", "1.9.9"]),
        ] {
            assert_eq!(inside.map(|text| check_constraint(constraint, text)), [Some(true); 2], "{constraint}");
            assert_eq!(outside.map(|text| check_constraint(constraint, text)), [Some(false); 2], "{constraint}");
        }
        assert_eq!(check_constraint("*", "0.0.0"), Some(true));
        for malformed in ["", ",", ">", "1.2.3.4", "=== 1", "1 -", "a"] {
            assert_eq!(check_constraint(malformed, "1.0.0"), None, "{malformed}");
        }
    }

    #[test]
    fn prereleases_satisfy_only_constraints_with_a_prerelease() {
        for (constraint, version, expected) in [
            (">=1.2.3", "1.3.0-beta", false),
            (">=1.2.3-0", "1.3.0-beta", true),
            (">=1.2.3-BETA", "1.2.3-alpha", true),
            (">=1.19-0", "1.19.4-gke.1", true),
            ("^1.2.3-0", "2.0.0-alpha", false),
            (">1.2.3-alpha.9", "1.2.3-alpha.10", true),
            (">1.2.3-alpha.9", "1.2.3-alpha", false),
            (">1.2.3-alpha.9", "1.2.3-alpha.a", true),
            ("1.2-1.4.5", "1.2.0-1.4.5", true),
        ] {
            assert_eq!(check_constraint(constraint, version), Some(expected), "{constraint} {version}");
        }
    }

    #[test]
    fn versions_are_parsed_leniently() {
        for (text, expected) in [
            ("1.2.3-alpha.1+123", Some(([1, 2, 3], "alpha.1", "123"))),
            ("v1.2", Some(([1, 2, 0], "", ""))),
            ("1+a-b", Some(([1, 0, 0], "", "a-b"))),
            ("1.2.3-", None),
            ("1.2.3-01", None),
            ("1.x", None),
            ("1.2.3.4", None),
            ("99999999999999999999", None),
            ("", None),
        ] {
            let read = parse_version(text).ok().map(|version| (version.numbers, version.prerelease, version.metadata));
            assert_eq!(read, expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_constraints_do_not_panic(constraint in "[-<>=~^!|, .x*v+a0-2]{0,12}", text in "[0-2]([.][0-2]){0,2}(-[.a0-2]{1,4})?") {
            let _ = check_constraint(&constraint, &text);
        }
    }
}
