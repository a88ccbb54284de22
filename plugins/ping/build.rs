//! Shrinks the stack from 1 MiB to 32 KiB. A run's memory counts against `plugin_memory_max` while the run waits for
//! replies. With the default stack, checks of 60 unreachable hosts would use up the agent's default memory budget.

fn main() {
    if std::env::var("CARGO_CFG_TARGET_FAMILY").is_ok_and(|family| family == "wasm") {
        println!("cargo::rustc-link-arg-cdylib=-zstack-size=32768");
    }
    println!("cargo::rerun-if-changed=build.rs");
}
