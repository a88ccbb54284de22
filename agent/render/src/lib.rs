//! The template engine: Go's `text/template` with the functions of consul-template, confd and Sprig.
//!
//! This crate performs no I/O. `agent-template` fetches data, writes files and runs commands.
//!
//! # Rendering
//!
//! 1. [`Template`] parses the source.
//! 2. [`render`] evaluates it with the data fetched so far, and records each [`Dependency`] that it reads.
//! 3. The caller fetches the missing dependencies; [`api_query`] maps them to API requests and template values.
//! 4. The template is rendered again until nothing is missing. Only then is its output valid.
//!
//! [`Renderer`] runs this cycle for many templates, and rerenders only those that depend on a change.
//!
//! # Design decisions
//!
//! - [`language`] does not use the `gotmpl` crate, which detects an unknown function only when it is called and reports
//!   runtime errors without a line number. Our messages are Go's, as recorded in `tests/cases/template`.
//! - [`data_formats`] writes JSON, YAML and TOML itself, because rendered files must not change when a user migrates
//!   from consul-template.
//! - Evaluation steps, nesting depth, memory and output size are bounded.

pub mod api_query;
mod certificate_files;
pub mod data_formats;
pub mod dependency;
mod functions;
pub mod language;
mod renderer;
pub mod secrecy;
pub mod vault;

pub use certificate_files::CertificateFiles;
pub use dependency::Dependency;
pub use functions::{
    CertificateRequest, DependencyValues, Dialect, FileToWrite, ForEach, Issuer, KeyType, Keys, NullHost, RenderHost,
    RenderOptions, RenderOutput, TokensByPolicy, render, render_confd_template,
};
pub use language::{Delimiters, Template, TemplateError, Value};
pub use renderer::{DebounceSettings, Renderer, RendererActions, TemplateSpec};

/// Counts a step that allocates nothing, for the tests that compare the work at two sizes.
#[inline]
fn count_work() {
    #[cfg(test)]
    tests::work::STEPS.set(tests::work::STEPS.get() + 1);
}

#[cfg(test)]
mod tests;
