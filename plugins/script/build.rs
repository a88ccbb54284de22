//! Shrinks the stack from 1 MiB to 320 KiB, of which a script may use 256 KiB. A run counts against `plugin_memory_max`
//! while it waits for a device, so a smaller stack lets twice as many checks wait.

fn main() {
    if std::env::var("CARGO_CFG_TARGET_FAMILY").is_ok_and(|family| family == "wasm") {
        println!("cargo::rustc-link-arg-cdylib=-zstack-size={}", 320 << 10);
    }
    println!("cargo::rerun-if-changed=build.rs");
}
