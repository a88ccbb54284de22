//! An empty binary that exists only for its manifest. Cargo derives dependency features from the selected packages, so
//! `cargo test -p agent-dns --lib` alone would compile most dependencies again. `just unit` adds `-p features`.

fn main() {}
