//! Go's formats and error messages, which Consul's clients depend on. Each file implements one format.

pub mod base64;
mod boolean;
pub mod error_list;
mod float;
mod glob;
pub mod io_error;
pub mod json_error;
mod number;
mod path;
mod pattern;
pub mod quote;
mod time_layout;
mod time_parse;
mod url;
mod uuid;

pub use boolean::parse_bool;
pub use error_list::error_list;
pub use float::{Notation, format_float};
pub use glob::matches;
pub use io_error::format_io_error;
pub use json_error::{format_json_field_error, json_error, json_kind, json_type_error};
pub use number::{StrconvError, atoi, parse_int_literal, parse_uint, parse_uint_literal, strconv_error};
pub use path::{clean_path, join_path};
pub use pattern::{RegexCompiler, RegexError, regex};
pub use quote::{quote, unquote, unquote_bytes};
pub use time_layout::{format_time, parse_time, try_parse_time};
pub use time_parse::parse_time_with_layout;
pub use url::{encode_query, escape_path, escape_query, parse_query, unescape_path};
pub use uuid::uuid_error;
