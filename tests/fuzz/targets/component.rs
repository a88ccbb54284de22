//! Fuzzes the plugin compiler. Each input must be rejected with a message, or compiled to a file that is recognized as
//! precompiled. The code is never run.
#![no_main]

use agent_wasm::{CompileTarget, Host};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    match Host::compile(bytes, CompileTarget::Portable) {
        Ok(compiled) => assert!(Host::is_compiled(&compiled) && !Host::is_compiled(bytes)),
        Err(refused) => assert!(!refused.to_string().is_empty()),
    }
});
