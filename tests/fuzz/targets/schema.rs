//! Fuzzes plugin schemas and the validation of configs against them. Each schema and config must be accepted or
//! rejected with a message.
#![no_main]

use agent_node_rules::plugin::Schema;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|texts: (&str, &str)| {
    let (schema, config) = texts;
    match (Schema::parse(schema), serde_json::from_str(config)) {
        (Err(refused), _) => assert!(!refused.to_string().is_empty()),
        (Ok(schema), Ok(config)) => {
            if let Err(messages) = schema.check(&config).map_err(|violations| violations.messages) {
                assert!(!messages.is_empty() && messages.iter().all(|message| !message.is_empty()));
            }
        }
        (Ok(_), Err(_)) => {}
    }
});
