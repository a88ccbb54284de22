//! Support for the macros: builds descriptions, decodes the JSON config and calls the plugin's function.
//! Results pass through unchanged, except that a check's error becomes a critical outcome.

use serde::de::DeserializeOwned;

use crate::bindings::about::exports::lictor::plugin::about;
use crate::bindings::check::exports::lictor::plugin::check;
use crate::bindings::renderer::exports::lictor::plugin::renderer;
pub use crate::bindings::validator::exports::lictor::plugin::validator::Problem;
use crate::bindings::wanted_grants::exports::lictor::plugin::wanted_grants::Want;
use crate::{Context, Outcome, Result, explain};

/// The permissions that a plugin requests, as text for the operator. Requesting a permission does not grant it.
#[derive(Clone, Debug, Default)]
pub struct Wants {
    /// Addresses and ports to connect to. An entry is a grant such as `10.0.0.0/8:6379`, or free text such as
    /// `the server's address`.
    pub network: Vec<String>,
    /// URLs to request.
    pub urls: Vec<String>,
    /// Directories to read.
    pub directories: Vec<String>,
    /// Environment variables to read.
    pub environment: Vec<String>,
}

/// The `wants` of a macro, which two interfaces export.
#[doc(hidden)]
#[derive(Default)]
pub struct AllWants {
    pub network: Vec<String>,
    pub urls: Vec<String>,
    pub directories: Vec<String>,
    pub environment: Vec<String>,
    pub files: Vec<String>,
    pub serial: Vec<String>,
    pub icmp: Vec<String>,
}

impl AllWants {
    pub fn split(self) -> (Wants, Vec<Want>) {
        let AllWants { network, urls, directories, environment, files, serial, icmp } = self;
        let lists = [("files", files), ("serial", serial), ("icmp", icmp)].into_iter();
        let further = lists.flat_map(|(key, texts)| texts.into_iter().map(|text| Want { key: key.to_owned(), text }));
        (Wants { network, urls, directories, environment }, further.collect())
    }
}

/// The input of a renderer, apart from its config.
#[derive(Clone, Debug, Default)]
pub struct Rendering {
    /// The template text, or empty if there is none.
    pub template: String,
    /// The name of the rendering node.
    pub node: String,
    /// The node's datacenter.
    pub datacenter: String,
}

/// A file that a renderer generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The path relative to the template's configured destination. If empty, the file is written at the destination
    /// path.
    pub path: String,
    /// The file contents.
    pub content: Vec<u8>,
}

impl File {
    /// Creates a file whose path is the template's destination. To use the destination as a directory, call `File::at`
    /// instead.
    pub fn destination(content: impl Into<Vec<u8>>) -> File {
        File { path: String::new(), content: content.into() }
    }

    /// Creates a file at a path under the destination.
    pub fn at(path: impl Into<String>, content: impl Into<Vec<u8>>) -> File {
        File { path: path.into(), content: content.into() }
    }
}

/// Builds the result of the `describe` export.
pub fn describe(name: &str, version: &str, summary: &str, schema: &str, wants: Wants) -> about::Description {
    let Wants { network, urls, directories, environment } = wants;
    about::Description {
        name: name.into(),
        version: version.into(),
        summary: summary.into(),
        config_schema: schema.into(),
        wants: about::Wants { network, urls, directories, environment },
    }
}

/// Runs a check. An error becomes a critical outcome whose output includes all its causes.
pub fn run_check<C: DeserializeOwned>(config: &str, run: impl FnOnce(C) -> Result<Outcome>) -> check::Outcome {
    let outcome = read_config(config).and_then(run);
    outcome.unwrap_or_else(|error| Outcome::critical(explain(&error))).into_wit()
}

/// Runs a renderer with its decoded config.
///
/// # Errors
/// The config cannot be decoded, or `render` failed. The message includes all causes.
pub fn run_renderer<C: DeserializeOwned>(
    request: renderer::Request,
    render: impl FnOnce(C, Rendering) -> Result<Vec<File>>,
) -> Result<Vec<renderer::File>, String> {
    let renderer::Request { config, template, node, datacenter } = request;
    let files = read_config(&config).and_then(|config| render(config, Rendering { template, node, datacenter }));
    let files = files.map_err(|error| explain(&error))?;
    Ok(files.into_iter().map(|File { path, content }| renderer::File { path, content }).collect())
}

/// Runs a notifier or discoverer with its decoded config.
///
/// # Errors
/// The config cannot be decoded, or `run` failed. The message includes all causes.
pub fn run_with<C: DeserializeOwned, T>(config: &str, run: impl FnOnce(C) -> Result<T>) -> Result<T, String> {
    read_config(config).and_then(run).map_err(|error| explain(&error))
}

/// Runs a validator with its decoded config.
///
/// # Errors
/// The config cannot be decoded, or `validate` found a problem.
pub fn run_validator<C: DeserializeOwned>(
    config: &str,
    validate: impl FnOnce(C) -> Result<(), Problem>,
) -> Result<(), Problem> {
    validate(read_config(config)?)
}

impl From<crate::Error> for Problem {
    fn from(error: crate::Error) -> Problem {
        Problem { message: explain(&error), line: None }
    }
}

fn read_config<C: DeserializeOwned>(config: &str) -> Result<C> {
    let config = if config.trim().is_empty() { "{}" } else { config };
    serde_json::from_str(config).context("invalid plugin config")
}
