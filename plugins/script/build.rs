//! Shrinks the plugin's stack from 1 MiB to 288 KiB, of which a script may use 256 KiB. The stack is part of a run's
//! memory, which counts against `plugin_memory_max` even while the run waits for a response. With the smaller stack,
//! twice as many checks fit within that limit at once. Also links `local_time.c`.

fn main() {
    if std::env::var("CARGO_CFG_TARGET_FAMILY").is_ok_and(|family| family == "wasm") {
        println!("cargo::rustc-link-arg-cdylib=-zstack-size={}", 288 << 10);
        // An object file takes precedence over the C library.
        for object in cc::Build::new().file("src/local_time.c").compile_intermediates() {
            println!("cargo::rustc-link-arg-cdylib={}", object.display());
        }
    }
    println!("cargo::rerun-if-changed=src/local_time.c");
    println!("cargo::rerun-if-changed=build.rs");
}
