//! Rust bindings generated from `wit/`, for the union of all worlds. A plugin exports only some of these interfaces.

#![allow(missing_docs)]

wasmtime::component::bindgen!({
    inline: "
        package lictor:host;
        world all {
            include lictor:plugin/capabilities@1.3.0;
            include lictor:plugin/extensions@1.3.0;
            import lictor:plugin/catalog@1.3.0;
            export lictor:plugin/about@1.3.0;
            export lictor:plugin/check@1.3.0;
            export lictor:plugin/renderer@1.3.0;
            export lictor:plugin/notifier@1.3.0;
            import lictor:plugin/delivery@1.3.0;
            export lictor:plugin/repeater@1.3.0;
            export lictor:plugin/discoverer@1.3.0;
            export lictor:plugin/validator@1.3.0;
            export lictor:plugin/wanted-grants@1.3.0;
        }
    ",
    path: "../../wit",
    world: "lictor:host/all",
    imports: {
        "lictor:plugin/logging": trappable,
        "lictor:plugin/progress": trappable,
        "lictor:plugin/state": trappable,
        "lictor:plugin/lasting-state": trappable,
        default: async | trappable,
    },
    exports: { default: async },
    with: {
        "lictor:plugin/device.channel": crate::capability::channel::Channel,
        "lictor:plugin/icmp.target": crate::capability::icmp::Target,
        "lictor:plugin/udp.socket": crate::capability::udp::Socket,
    },
    additional_derives: [PartialEq],
});

pub use lictor::plugin::{bound_icmp, gateway, key_derivation, lasting_state, machine, progress};
pub use lictor::plugin::{catalog, delivery, device, http, icmp, logging, serial, state, system, tls, udp, unix};
