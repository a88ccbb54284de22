//! Files made from templates: the language, its functions, and what a template reads.
//!
//! Owns what consul-template's templates mean. A template is run again and again with what is known so far, until it reads
//! nothing that is unknown; then what it printed counts. Nothing here opens a socket or a file.

pub mod answer;
pub mod dependency;
pub mod functions;
pub mod language;
pub mod notation;
pub mod renderer;

pub use dependency::Dependency;
pub use functions::{
    Dialect, Facts, FileToWrite, ForEach, Host, Keys, NullHost, Options, Rendering, render, render_keys,
};
pub use language::{Delimiters, Template, TemplateError, Value};
pub use renderer::{Renderer, Source, Step, Wait};

#[cfg(test)]
mod tests;
