//! Ansible's variables, whose strings are templates themselves, as in `"log": "{{ home }}/log"`.
//!
//! Only the strings in the config's `vars` are evaluated. A result is never evaluated again, so a KV value or a service
//! tag stays data, whatever it contains.

mod expander;
mod scope;
mod string_filters;
#[cfg(test)]
mod tests;

pub use expander::Expander;
pub use scope::{Scope, lookup};
