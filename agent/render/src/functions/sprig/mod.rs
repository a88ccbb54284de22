//! The functions of Sprig, which consul-template has as `sprig_name`, and newer confd as `name`.
//!
//! Those that consul-template has. They always give the same for the same arguments, except `ago` and `durationRound`,
//! which may ask the clock. What makes keys, certificates or passwords is not here, nor is what chooses at random.

mod alias;
mod base32;
pub mod convert;
mod date;
mod dict;
pub mod list;
mod text;
mod url;
mod version;

use super::Function;

/// The families, under the names that Sprig gives them.
pub const FAMILIES: &[&[Function]] = &[
    alias::FUNCTIONS,
    convert::FUNCTIONS,
    date::FUNCTIONS,
    dict::FUNCTIONS,
    list::FUNCTIONS,
    text::FUNCTIONS,
    url::FUNCTIONS,
    version::FUNCTIONS,
];
