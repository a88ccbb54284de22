//! Stops a build for another system with one message. Every crate that needs Linux depends on this one.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if !matches!(std::env::var("CARGO_CFG_TARGET_OS").as_deref(), Ok("linux" | "android")) {
        println!("cargo::error=lictor needs Linux. On macOS or Windows, use the container in docs/contributing.md");
    }
}
