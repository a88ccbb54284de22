//! An empty binary that exists only for its manifest. The manifest enables every Cargo feature that any crate in the
//! workspace needs from its dependencies.
//!
//! Cargo enables only the features that the selected packages need, so `cargo test -p agent-dns --lib` alone would
//! recompile most dependencies with different features. To avoid that, this package is a default member, and
//! `just unit` adds `-p features`. Shipped binaries are built with `-p lictor`, and get none of these features.

fn main() {}
