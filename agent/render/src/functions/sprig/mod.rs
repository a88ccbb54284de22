//! The Sprig functions that consul-template provides as `sprig_name`, and newer confd as `name`.
//!
//! The functions are deterministic, with these exceptions: the functions in the `crypto` and `random` modules use
//! randomness, and `ago` and `durationRound` can read the clock. As in consul-template, Sprig's other functions that
//! read the clock, the environment or DNS are omitted.

mod alias;
mod base32;
pub mod convert;
pub mod crypto;
mod date;
mod dict;
pub mod list;
mod random;
mod text;
mod url;
mod version;

use super::Function;
pub use dict::MAP_MODIFYING_FUNCTIONS;

/// The function families. Their functions have the names that Sprig gives them.
pub const FUNCTION_TABLES: &[&[Function]] = &[
    alias::FUNCTIONS,
    convert::FUNCTIONS,
    crypto::FUNCTIONS,
    date::FUNCTIONS,
    dict::FUNCTIONS,
    list::FUNCTIONS,
    random::FUNCTIONS,
    text::FUNCTIONS,
    url::FUNCTIONS,
    version::FUNCTIONS,
];
