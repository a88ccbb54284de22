//! The Rust SDK for lictor plugins. A plugin consists of a function and one macro call:
//!
//! ```no_run
//! #[derive(serde::Deserialize)]
//! struct Config { address: String }
//!
//! lictor_plugin::check! {
//!     summary: "Connects, and says how long it took.",
//!     schema: r#"{"type": "object", "required": ["address"], "properties": {"address": {"type": "string"}}}"#,
//!     wants: { network: ["the address to connect to"] },
//!     run: run,
//! }
//!
//! fn run(config: Config) -> lictor_plugin::Result<lictor_plugin::Outcome> {
//!     let began = std::time::Instant::now();
//!     lictor_plugin::tcp::connect(&config.address, std::time::Duration::from_secs(5))?;
//!     Ok(lictor_plugin::Outcome::passing("connected").gauge("connect_seconds", began.elapsed().as_secs_f64()))
//! }
//! ```
//!
//! Build it with `cargo build --target wasm32-wasip2`; no other tools are needed. If `run` returns an error, the check
//! is critical and its output is the error with its causes. A panic also makes the check critical, but its message may
//! be lost, so return errors instead.

pub mod bindings;
pub mod catalog;
mod device;
pub mod discover;
mod explain;
pub mod files;
pub mod gateway;
pub mod http;
pub mod icmp;
pub mod key_derivation;
pub mod lasting_state;
pub mod log;
pub mod notify;
mod outcome;
mod password;
pub mod plugin;
pub mod progress;
pub mod serial;
pub mod state;
pub mod system;
pub mod tcp;
pub mod text;
mod threshold;
pub mod tls;
pub mod udp;
pub mod unix;
mod word;

pub use anyhow::{Context, Error, Result, anyhow, bail, ensure};
pub use device::Channel;
pub use explain::explain;
pub use outcome::{Outcome, Status};
pub use password::Password;
pub use plugin::{File, Problem, Rendering, Wants};
pub use threshold::{Demands, Thresholds};
pub use word::{host_and_port, word};

/// Exports a function as this component's health check. The plugin's name and version come from `Cargo.toml`.
///
/// - `summary`: a one-sentence description of the check.
/// - `schema`: the JSON Schema of the config, as a string. `""` accepts any object.
/// - `wants`: the requested permissions, as text for the operator. The keys `network`, `urls`, `directories`,
///   `environment`, `files`, `serial` and `icmp` are all optional.
/// - `run`: a function from a config (any `serde::Deserialize` type) to `Result<Outcome>`.
#[macro_export]
macro_rules! check {
    (summary: $summary:expr, schema: $schema:expr, $(wants: { $($kind:ident: [$($want:expr),* $(,)?]),* $(,)? },)? run: $run:path $(,)?) => {
        const _: () = {
            struct Plugin;

            $crate::describe!(Plugin, $summary, $schema, { $($($kind: [$($want),*],)*)? });

            impl $crate::bindings::check::exports::lictor::plugin::check::Guest for Plugin {
                fn run(config: String) -> $crate::bindings::check::exports::lictor::plugin::check::Outcome {
                    $crate::plugin::run_check(&config, $run)
                }
            }

            $crate::bindings::check::export_check!(Plugin with_types_in $crate::bindings::check);
        };
    };
}

/// Exports a function as this component's renderer. The arguments are those of [`check!`], but `render` is a function
/// from a config and a [`Rendering`] to `Result<Vec<File>>`.
#[macro_export]
macro_rules! renderer {
    (summary: $summary:expr, schema: $schema:expr, $(wants: { $($kind:ident: [$($want:expr),* $(,)?]),* $(,)? },)? render: $render:path $(,)?) => {
        const _: () = {
            struct Plugin;

            $crate::describe!(Plugin, $summary, $schema, { $($($kind: [$($want),*],)*)? });

            impl $crate::bindings::renderer::exports::lictor::plugin::renderer::Guest for Plugin {
                fn render(
                    request: $crate::bindings::renderer::exports::lictor::plugin::renderer::Request,
                ) -> Result<Vec<$crate::bindings::renderer::exports::lictor::plugin::renderer::File>, String> {
                    $crate::plugin::run_renderer(request, $render)
                }
            }

            $crate::bindings::renderer::export_renderer!(Plugin with_types_in $crate::bindings::renderer);
        };
    };
}

/// Exports a function as this component's notifier. The arguments are those of [`check!`], but `notify` is a function
/// from a config and a [`notify::Notification`] to `Result<()>`.
///
/// To add a notifier to a component that is already a check or a discoverer, pass only `notify`.
#[macro_export]
macro_rules! notifier {
    (summary: $summary:expr, schema: $schema:expr, $(wants: { $($kind:ident: [$($want:expr),* $(,)?]),* $(,)? },)? notify: $notify:path $(,)?) => {
        const _: () = {
            struct Plugin;

            $crate::describe!(Plugin, $summary, $schema, { $($($kind: [$($want),*],)*)? });
        };
        $crate::notifier! { notify: $notify }
    };
    (notify: $notify:path $(,)?) => {
        const _: () = {
            struct Plugin;

            impl $crate::bindings::notifier::exports::lictor::plugin::notifier::Guest for Plugin {
                fn notify(config: String, notification: $crate::notify::Notification) -> ::core::result::Result<(), String> {
                    $crate::plugin::run_with(&config, |config| $notify(config, notification))
                }
            }

            $crate::bindings::notifier::export_notifier!(Plugin with_types_in $crate::bindings::notifier);
        };
    };
}

/// Makes this plugin's notifier resend the open alerts periodically. Use it for receivers that do not store alerts
/// permanently.
///
/// `repeat` is the function that resends the alerts. It takes a config and a `Vec` of [`notify::OpenAlert`], and
/// returns `Result<Option<u32>>`. The number is the delay until the next call, in seconds. If the config needs no
/// repeats, the function sends nothing and returns `None`.
#[macro_export]
macro_rules! repeater {
    (repeat: $repeat:path $(,)?) => {
        const _: () = {
            struct Plugin;

            impl $crate::bindings::repeater::exports::lictor::plugin::repeater::Guest for Plugin {
                fn repeat(
                    config: String,
                    alerts: Vec<$crate::notify::OpenAlert>,
                ) -> ::core::result::Result<Option<u32>, String> {
                    $crate::plugin::run_with(&config, |config| $repeat(config, alerts))
                }
            }

    $crate::bindings::repeater::export_repeater!(Plugin with_types_in $crate::bindings::repeater);
        };
    };
}

/// Exports a function as this component's discoverer. The arguments are the same as for [`check!`], except that
/// `discover` replaces `run`. The `discover` function takes a config, and returns a `Result` that contains a `Vec` of
/// [`discover::Service`].
///
/// To add a discoverer to a component that is already a check or a notifier, pass only `discover`.
#[macro_export]
macro_rules! discoverer {
    (summary: $summary:expr, schema: $schema:expr, $(wants: { $($kind:ident: [$($want:expr),* $(,)?]),* $(,)? },)? discover: $discover:path $(,)?) => {
        const _: () = {
            struct Plugin;

            $crate::describe!(Plugin, $summary, $schema, { $($($kind: [$($want),*],)*)? });
        };
        $crate::discoverer! { discover: $discover }
    };
    (discover: $discover:path $(,)?) => {
        const _: () = {
            struct Plugin;

            impl $crate::bindings::discoverer::exports::lictor::plugin::discoverer::Guest for Plugin {
                fn discover(config: String) -> ::core::result::Result<Vec<$crate::discover::Service>, String> {
                    $crate::plugin::run_with(&config, $discover)
                }
            }

            $crate::bindings::discoverer::export_discoverer!(Plugin with_types_in $crate::bindings::discoverer);
        };
    };
}

/// Lets `lictor fleet validate` find mistakes that the schema cannot describe, such as a syntax error in a template.
///
/// `validate` is a function from a config and a template (`&str`, empty unless the plugin is a renderer) to
/// `Result<(), Problem>`. It runs without grants.
#[macro_export]
macro_rules! validator {
    (validate: $validate:path $(,)?) => {
        const _: () = {
            struct Plugin;
            impl $crate::bindings::validator::exports::lictor::plugin::validator::Guest for Plugin {
                fn validate(config: String, template: String) -> ::core::result::Result<(), $crate::Problem> {
                    $crate::plugin::run_validator(&config, |config| $validate(config, &template))
                }
            }
    $crate::bindings::validator::export_validator!(Plugin with_types_in $crate::bindings::validator);
        };
    };
}

/// Exports the plugin's description. Used internally by `check!` and the other plugin macros.
#[doc(hidden)]
#[macro_export]
macro_rules! describe {
    ($plugin:ident, $summary:expr, $schema:expr, { $($kind:ident: [$($want:expr),*],)* }) => {
        impl $plugin {
            fn all_wants() -> $crate::plugin::AllWants {
                $crate::plugin::AllWants { $($kind: vec![$(($want).into()),*],)* ..Default::default() }
            }
        }

        impl $crate::bindings::about::exports::lictor::plugin::about::Guest for $plugin {
            fn describe() -> $crate::bindings::about::exports::lictor::plugin::about::Description {
                let (wants, _) = $plugin::all_wants().split();
                $crate::plugin::describe(env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"), $summary, $schema, wants)
            }
        }

        impl $crate::bindings::wanted_grants::exports::lictor::plugin::wanted_grants::Guest for $plugin {
            fn wanted() -> Vec<$crate::bindings::wanted_grants::exports::lictor::plugin::wanted_grants::Want> {
                $plugin::all_wants().split().1
            }
        }

        $crate::bindings::about::export_about!($plugin with_types_in $crate::bindings::about);
        $crate::bindings::wanted_grants::export_wanted_grants!($plugin with_types_in $crate::bindings::wanted_grants);
    };
}
