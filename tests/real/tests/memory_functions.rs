//! The static binaries have their own functions for copying and comparing memory. These functions must behave like the
//! system's versions.

use std::path::Path;
use std::process::Command;

use real::tools::expect_success;

#[test]
fn the_custom_memory_copy_and_compare_functions_behave_like_the_system_functions() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let program = folder.path().join("memory_test");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cross/memory_test.c");
    let mut compile = Command::new("cc");
    compile.args(["-O2", "-fno-builtin"]).arg(source).arg("-o").arg(&program);
    expect_success(compile.output().expect("Rust links with a C compiler"));
    let said = expect_success(Command::new(program).output().expect("it was compiled"));
    assert!(said.ends_with(" cases\n"), "{said}");
}
