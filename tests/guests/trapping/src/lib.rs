//! A plugin that traps before any of its exports can be called. The trap is in a constructor, which runs when the
//! component is instantiated.

wit_bindgen::generate!({ path: "../../../wit", world: "health-check" });

use exports::lictor::plugin::{about, check};

extern "C" fn constructor() {
    core::arch::wasm32::unreachable()
}

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = constructor;

struct TrappingPlugin;

impl about::Guest for TrappingPlugin {
    fn describe() -> about::Description {
        unreachable!("the constructor traps first")
    }
}

impl check::Guest for TrappingPlugin {
    fn run(_config: String) -> check::Outcome {
        unreachable!("the constructor traps first")
    }
}

export!(TrappingPlugin);
