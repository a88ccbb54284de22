//! An empty binary that exists only for its manifest, which enables the dependency features of the whole workspace.
//! Cargo derives dependency features from the selected packages, so `cargo test -p agent-dns --lib` alone would compile
//! most dependencies again. To avoid that, `just unit` adds `-p features`.

fn main() {}
