//! Shrinks the plugin's stack from 1 MiB to 288 KiB, of which a script may use 256 KiB. The stack is part of a run's
//! memory, which counts against `plugin_memory_max` even while the run waits for a response. With the smaller stack,
//! twice as many checks fit within that limit at once.

fn main() {
    if std::env::var("CARGO_CFG_TARGET_FAMILY").is_ok_and(|family| family == "wasm") {
        println!("cargo::rustc-link-arg-cdylib=-zstack-size={}", 288 << 10);
    }
    println!("cargo::rerun-if-changed=build.rs");
}
