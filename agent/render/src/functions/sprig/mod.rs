//! The Sprig functions that consul-template provides as `sprig_name`, and newer confd as `name`.
//!
//! All are deterministic except those in `random`, and `ago` and `durationRound`, which can read the clock. Functions
//! that generate keys, certificates or passwords, or that encrypt, are omitted.

mod alias;
mod base32;
pub mod convert;
mod date;
mod dict;
pub mod list;
mod random;
mod text;
mod url;
mod version;

use super::Function;
pub use dict::MODIFIERS;

/// The families, under the names that Sprig gives them.
pub const FAMILIES: &[&[Function]] = &[
    alias::FUNCTIONS,
    convert::FUNCTIONS,
    date::FUNCTIONS,
    dict::FUNCTIONS,
    list::FUNCTIONS,
    random::FUNCTIONS,
    text::FUNCTIONS,
    url::FUNCTIONS,
    version::FUNCTIONS,
];
