//! Aliases of Sprig functions.
//!
//! Most aliases start with `must`. In Sprig, a `must` function returns an error in the cases where its base function
//! panics. In this implementation, both functions return the error. Some base functions, such as `toDate`, return an
//! empty value on failure; their `must` variants are separate functions, not aliases.

use super::super::Function;
use super::{convert, date, dict, list, text};

pub const FUNCTIONS: &[Function] = &[
    alias("biggest", "max"),
    alias("mustAppend", "append"),
    alias("mustChunk", "chunk"),
    alias("mustCompact", "compact"),
    alias("mustDeepCopy", "deepCopy"),
    alias("mustFirst", "first"),
    alias("mustHas", "has"),
    alias("mustInitial", "initial"),
    alias("mustLast", "last"),
    alias("mustMerge", "merge"),
    alias("mustMergeOverwrite", "mergeOverwrite"),
    alias("mustPrepend", "prepend"),
    alias("mustPush", "append"),
    alias("mustRegexFind", "regexFind"),
    alias("mustRegexFindAll", "regexFindAll"),
    alias("mustRegexMatch", "regexMatch"),
    alias("mustRegexReplaceAll", "regexReplaceAll"),
    alias("mustRegexReplaceAllLiteral", "regexReplaceAllLiteral"),
    alias("mustRegexSplit", "regexSplit"),
    alias("mustRest", "rest"),
    alias("mustReverse", "reverse"),
    alias("mustSlice", "slice"),
    alias("mustUniq", "uniq"),
    alias("mustWithout", "without"),
    alias("must_date_modify", "mustDateModify"),
    alias("osBase", "base"),
    alias("osClean", "clean"),
    alias("osDir", "dir"),
    alias("osExt", "ext"),
    alias("osIsAbs", "isAbs"),
    alias("push", "append"),
    alias("trimall", "trimAll"),
];

/// Defines an alias. It is resolved at compile time, so an unknown name fails the build.
const fn alias(name: &'static str, of: &str) -> Function {
    let families = [convert::FUNCTIONS, date::FUNCTIONS, dict::FUNCTIONS, list::FUNCTIONS, text::FUNCTIONS];
    let mut family = 0;
    while family < families.len() {
        let mut row = 0;
        while row < families[family].len() {
            let function = &families[family][row];
            if const_bytes_eq(function.name.as_bytes(), of.as_bytes()) {
                return Function { name, least: function.least, most: function.most, run: function.run };
            }
            row += 1;
        }
        family += 1;
    }
    panic!("unknown function")
}

/// Compares byte strings, because `==` on them is not available in `const` context.
const fn const_bytes_eq(one: &[u8], other: &[u8]) -> bool {
    let mut place = 0;
    while place < one.len() && place < other.len() && one[place] == other[place] {
        place += 1;
    }
    place == one.len() && place == other.len()
}
