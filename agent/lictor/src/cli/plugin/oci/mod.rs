//! `plugin publish` and `plugin pull`: plugins in OCI registries.
//!
//! [`artifact`] is the layout, [`registry`] the distribution API with authentication, and [`http`] the transport.

mod artifact;
mod http;
mod referrers;
mod registry;

use std::path::Path;

use agent_cli::command::{Failure, Invocation, too_many_arguments_error};
use agent_compat::goflag::FlagSpec;
use agent_core::digest::Digest;
use agent_node_rules::plugin::oci::Reference;
use agent_wasm::COMPONENT_BYTES_MAX;

use super::package::{KEY_FLAG, Package, SIG_FLAG, TARGET_FLAG};
use super::{block_on, read_bounded_file, single_argument};
use artifact::PublishedArtifact;
use registry::{Credentials, Options, Registry};

const CA_FILE_FLAG: FlagSpec =
    FlagSpec::value("ca-file", "file", "A PEM file with the CA certificates to trust instead of the system's.");
const PASSWORD_FILE_FLAG: FlagSpec = FlagSpec::value(
    "password-file",
    "file",
    "A file with the registry password or access token. The default is the value of LICTOR_REGISTRY_PASSWORD.",
);
const PLAIN_HTTP_FLAG: FlagSpec =
    FlagSpec::bool("plain-http", "Use HTTP instead of HTTPS. Credentials are then sent unencrypted.");
const USERNAME_FLAG: FlagSpec =
    FlagSpec::value("username", "string", "The registry user. The default is the value of LICTOR_REGISTRY_USERNAME.");

/// The flags of `plugin publish`.
pub const PUBLISH_FLAGS: &[FlagSpec] =
    &[CA_FILE_FLAG, KEY_FLAG, PASSWORD_FILE_FLAG, PLAIN_HTTP_FLAG, SIG_FLAG, TARGET_FLAG, USERNAME_FLAG];

/// The flags of `plugin pull`.
pub const PULL_FLAGS: &[FlagSpec] = &[
    CA_FILE_FLAG,
    FlagSpec::value("out", "file", "The file to write. The default is the last part of the repository, plus .wasm."),
    PASSWORD_FILE_FLAG,
    PLAIN_HTTP_FLAG,
    USERNAME_FLAG,
];

/// The size limit of a password file, in bytes.
const PASSWORD_BYTES_MAX: u64 = 32 << 10;

/// `plugin publish`.
pub fn publish(run: &mut Invocation) -> Result<(), Failure> {
    let (path, reference) = match run.args() {
        [] | [_] => return Err(Failure::new("Missing argument: specify FILE and HOST/REPOSITORY:TAG")),
        [path, reference] => (path.clone(), Reference::parse(reference).map_err(Failure::new)?),
        words => return Err(too_many_arguments_error(2, words.len())),
    };
    let (Some(tag), None) = (&reference.tag, reference.digest) else {
        return Err(Failure::new("the reference must have a tag and no digest, such as ghcr.io/acme/redis:1.0.0"));
    };
    let options = registry_options_from_flags(run, "pull,push")?;
    let bytes = read_bounded_file(&path, COMPONENT_BYTES_MAX)?;
    let interfaces = artifact::read_component_interfaces(&bytes)
        .map_err(|reason| Failure::new(format!("could not publish {path}: {reason}")))?;
    let (package, _) = Package::read_or_build(run, &path, bytes)?;
    let name = Path::new(&path).file_name().unwrap_or_default().to_string_lossy();
    let published = block_on(async {
        artifact::upload(&mut Registry::new(&reference, options).await?, tag, &name, &package, interfaces.as_ref())
            .await
    });
    let PublishedArtifact { digest, referrer_error } =
        published.map_err(|error| Failure::new(format!("Error publishing {reference}: {error}")))?;
    if let Some(error) = referrer_error {
        run.eprint_line(&format!("Warning: `oras copy -r` will not copy the precompiled variants: {error}"));
    }
    run.eprint_line(&format!("Published {path}. Pull it with this reference:"));
    run.print_line(&Reference { digest: Some(digest), ..reference }.to_string());
    Ok(())
}

/// `plugin pull`.
pub fn pull(run: &mut Invocation) -> Result<(), Failure> {
    let reference = Reference::parse(&single_argument(run, "REFERENCE")?).map_err(Failure::new)?;
    let options = registry_options_from_flags(run, "pull")?;
    let package = block_on(async {
        let mut registry = Registry::new(&reference, options).await?;
        match reference.digest {
            Some(digest) => artifact::download(&mut registry, &digest).await,
            None => {
                let digest =
                    Digest::of(&registry.download_manifest(reference.tag.as_deref().unwrap_or("latest")).await?);
                Err(format!(
                    "a tag can be changed, so the reference must include a digest. To pull the tag's current content, \
                     use {reference}@{digest}"
                ))
            }
        }
    });
    let package = package.map_err(|error| Failure::new(format!("Error pulling {reference}: {error}")))?;
    let name = reference.repository.rsplit('/').next().unwrap_or_default();
    let out = run.flags.last("out").map_or_else(|| format!("{name}.wasm"), str::to_owned);
    package.write(&out)?;
    let variants = if package.release.is_some() { ", with precompiled variants" } else { "" };
    run.print_line(&format!("Pulled {out}{variants}: {}", package.plugin.digest));
    Ok(())
}

fn registry_options_from_flags(run: &Invocation, actions: &'static str) -> Result<Options, Failure> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let username = run.flags.last("username").map(str::to_owned).or_else(|| variable("LICTOR_REGISTRY_USERNAME"));
    let password = match run.flags.last("password-file") {
        Some(path) => Some(
            agent_compat::text::decode(&read_bounded_file(path, PASSWORD_BYTES_MAX)?)
                .map_err(|error| Failure::new(format!("{path}: {error}")))?
                .trim_end_matches(['\r', '\n'])
                .into(),
        ),
        None => variable("LICTOR_REGISTRY_PASSWORD"),
    };
    let credentials = match (username, password) {
        (Some(username), Some(password)) => Some(Credentials { username, password }),
        (None, None) => None,
        (Some(_), None) => {
            return Err(Failure::new("the password is missing: use -password-file or LICTOR_REGISTRY_PASSWORD"));
        }
        (None, Some(_)) => {
            return Err(Failure::new("the user name is missing: use -username or LICTOR_REGISTRY_USERNAME"));
        }
    };
    let ca_file = run.flags.last("ca-file").unwrap_or_default().to_owned();
    Ok(Options { credentials, ca_file, plain_http: run.flags.bool("plain-http"), actions })
}
