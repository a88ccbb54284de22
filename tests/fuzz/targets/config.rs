//! Fuzzes the agent configuration. Each input must be loaded or rejected with a message.
#![no_main]

use std::sync::LazyLock;

use agent_compat::goflag::{FlagSpec, parse};
use agent_daemon::config::{agent_flags, load};
use libfuzzer_sys::fuzz_target;

static FLAGS: LazyLock<Vec<FlagSpec>> = LazyLock::new(agent_flags);

fuzz_target!(|text: &str| {
    let given = parse(&FLAGS, &["-dev".to_owned(), format!("-hcl={text}")]).expect("any text is a fragment");
    if let Err(refused) = load(&given) {
        assert!(!refused.to_string().is_empty());
    }
});
