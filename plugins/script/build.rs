//! Shrinks the stack from 1 MiB to 320 KiB, of which a script may use 256 KiB. A run's memory counts against
//! `plugin_memory_max` while the run waits for a device. With the smaller stack, twice as many checks can wait at the
//! same time.

fn main() {
    if std::env::var("CARGO_CFG_TARGET_FAMILY").is_ok_and(|family| family == "wasm") {
        println!("cargo::rustc-link-arg-cdylib=-zstack-size={}", 320 << 10);
    }
    println!("cargo::rerun-if-changed=build.rs");
}
