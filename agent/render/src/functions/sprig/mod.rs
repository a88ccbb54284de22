//! The Sprig functions. consul-template provides them with the prefix `sprig_`, and newer versions of confd without a
//! prefix.
//!
//! The functions are deterministic, with these exceptions: the functions in the `crypto` and `random` modules use
//! randomness, and `ago` and `durationRound` can read the clock. As in consul-template, Sprig's other functions that
//! read the clock, the environment or DNS are omitted.

mod alias;
mod base32;
pub mod convert;
pub mod crypto;
mod date;
mod decimal;
mod dict;
pub mod list;
mod random;
mod text;
mod url;
mod version;

use super::Function;

/// The functions that only pass on the values of a list or a map, and do not look into them.
pub const SHALLOW_FUNCTIONS: &[&str] = &[
    "append", "coalesce", "default", "dig", "empty", "first", "get", "hasKey", "keys", "last", "list", "set",
    "ternary", "unset",
];

/// The function table of each submodule. The tables use Sprig's own names, without the prefix `sprig_`.
pub const FUNCTION_TABLES: &[&[Function]] = &[
    alias::FUNCTIONS,
    convert::FUNCTIONS,
    crypto::FUNCTIONS,
    date::FUNCTIONS,
    decimal::FUNCTIONS,
    dict::FUNCTIONS,
    list::FUNCTIONS,
    random::FUNCTIONS,
    text::FUNCTIONS,
    url::FUNCTIONS,
    version::FUNCTIONS,
];
