//! The plugin checks of `lictor validate`: whether this binary can load the code that each plugin would start with.
//!
//! Before an upgrade, an operator can run these checks with the new binary. They reveal the plugins that have no
//! precompiled build for the new WebAssembly engine.
//!
//! The checks read only local files, write nothing and run no plugin code.

use std::io;
use std::path::Path;

use agent_core::digest::Digest;
use agent_endpoints::plugin::fetch::PublishedPlugin;
use agent_endpoints::plugin::files::PluginDiskCache;
use agent_local::plugin::settings::PluginOrigin;
use agent_local::plugin::trust::signature_error_message;
use agent_local::plugin::{CheckRunParameters, PluginDeclarations};
use agent_node_rules::local::Definitions;
use agent_node_rules::plugin::release::{OUTDATED_CODE, Platform};
use agent_node_rules::plugin::saved_state::{FileProvenance, SavedVersion, TrustSettings};

use super::bundled;
use super::offered_version::{NO_COMPILER_MESSAGE, OfferedVersion};
use super::plugin_store_source::missing_variant_message;
use super::store::{Directory, origin_text};
use crate::config::Config;

/// One warning for each plugin that this binary could not start from local files, or would start with outdated code.
pub fn plugin_code_warnings(config: &Config) -> Vec<String> {
    let host = PluginValidator::new(config);
    let warning = |name: &str, origin| match host.check_loadable(name, origin) {
        Ok(Code::Current) => None,
        Ok(Code::Outdated) => {
            Some(format!("plugin {name:?}: {OUTDATED_CODE}: precompile it again once the agent runs this version"))
        }
        Err(error) => Some(format!("plugin {name:?}: {error}")),
    };
    config.plugins.declared.iter().filter_map(|(name, settings)| warning(name, &settings.origin)).collect()
}

/// The names of the plugins that the agent runs from precompiled code, and that this binary could not start.
pub fn stranded_plugins(config: &Config, plugins: &PluginDeclarations) -> Vec<String> {
    let host = PluginValidator::new(config);
    plugins.iter().filter(|(name, plugin)| host.strands(name, &plugin.origin)).map(|(name, _)| name.clone()).collect()
}

/// One warning for each check whose plugin has no `plugin` block. An agent refuses to start with such a check.
pub fn undeclared_plugin_warnings(config: &Config, definitions: &Definitions) -> Vec<String> {
    let checks = definitions.services.iter().flat_map(|service| &service.checks).chain(&definitions.checks);
    let runs = checks
        .filter_map(CheckRunParameters::from_spec)
        .filter(|run| !config.plugins.declared.contains_key(run.plugin));
    runs.map(|CheckRunParameters { check, plugin, .. }| {
        format!("check {check:?} uses the plugin {plugin:?}, which has no plugin block: the agent will not start without one")
    })
    .collect()
}

/// The code with which a plugin would start.
enum Code {
    Current,
    /// Precompiled by the previous engine.
    Outdated,
}

impl Code {
    fn of(file: &[u8]) -> Code {
        if agent_wasm::Host::is_outdated(file) { Code::Outdated } else { Code::Current }
    }
}

struct PluginValidator<'a> {
    data_dir: Option<&'a Path>,
    bundled: &'a Path,
    platform: Platform,
    trust: TrustSettings<'a>,
}

impl PluginValidator<'_> {
    fn new(config: &Config) -> PluginValidator<'_> {
        let platform = super::platform(config.plugins.compile);
        let trust = TrustSettings { keys: &config.plugins.trusted, has_path: false };
        PluginValidator { data_dir: config.data_dir.as_deref(), bundled: &config.plugins.directory, platform, trust }
    }

    /// Whether neither the saved copy of a plugin's active version nor its source suits this engine.
    fn strands(&self, name: &str, origin: &PluginOrigin) -> bool {
        let Some(directory) = self.data_dir.map(Directory::new) else { return false };
        let state = directory.read_state_without_repair(name).ok().flatten().filter(|state| !state.is_removed);
        let Some(active) = state.and_then(|state| state.active) else { return false };
        let has_usable_copy = active.artifacts.iter().any(|artifact| match &artifact.provenance {
            FileProvenance::Variant(variant) => variant.runs_on(&self.platform),
            _ if !artifact.is_precompiled => true,
            _ => {
                let trust = TrustSettings { has_path: matches!(origin, PluginOrigin::File(_)), ..self.trust };
                let read = || directory.read_verified_file(name, &artifact.digest);
                // A key that the release revokes is no reason to refuse it.
                !matches!(artifact.check_trust(&active.digest, trust), Ok(true))
                    || read().is_ok_and(|file| self.check_file(true, &file).is_ok())
            }
        });
        let has_local_source =
            matches!(origin, PluginOrigin::File(_) | PluginOrigin::Bundled) || !active.is_from_servers();
        !has_usable_copy && (!has_local_source || self.check_loadable(name, origin).is_err())
    }

    fn check_loadable(&self, name: &str, origin: &PluginOrigin) -> io::Result<Code> {
        let find_bundled =
            || bundled::find(self.bundled, name, &self.platform).map(|found| found.map(|it| Code::of(&it.files[0])));
        match origin {
            PluginOrigin::File(path) => OfferedVersion::read(path, FileProvenance::Path)
                .and_then(|offer| self.check_file(offer.version.artifacts[0].is_precompiled, &offer.files[0]))
                .map_err(|error| io::Error::other(format!("could not load {}: {error}", path.display()))),
            PluginOrigin::Bundled => {
                find_bundled()?.ok_or_else(|| io::Error::other(bundled::not_found_message(self.bundled, name)))
            }
            PluginOrigin::Published | PluginOrigin::Digest(_) | PluginOrigin::Hub { .. } => {
                match self.check_published_version(name, origin)? {
                    None if *origin == PluginOrigin::Published => Ok(find_bundled()?.unwrap_or(Code::Current)),
                    code => Ok(code.unwrap_or(Code::Current)),
                }
            }
        }
    }

    fn check_file(&self, is_precompiled: bool, file: &[u8]) -> io::Result<Code> {
        match is_precompiled {
            true => agent_wasm::check_precompiled(file).map(|()| Code::of(file)).map_err(io::Error::other),
            false if self.platform.compiles => Ok(Code::Current),
            false => Err(io::Error::other(format!("{NO_COMPILER_MESSAGE}: use a file from `lictor plugin compile`"))),
        }
    }

    /// Checks that this binary can load the plugin's published version from the data directory. Returns `Ok(None)` if
    /// the data directory has no published version.
    fn check_published_version(&self, name: &str, origin: &PluginOrigin) -> io::Result<Option<Code>> {
        let Some(data_dir) = self.data_dir else { return Ok(None) };
        let directory = Directory::new(data_dir);
        let state = directory
            .read_state_without_repair(name)?
            .filter(|state| state.origin == origin_text(origin) && !state.is_removed);
        if let Some(version) = state.and_then(|state| state.active).filter(SavedVersion::is_from_servers) {
            return self.check_version(&version, |digest| directory.read_verified_file(name, digest)).map(Some);
        }
        // Fall back to the download cache, because no published version is saved. This happens if the data directory is
        // from lictor 0.6, or if the agent could not load any version of the plugin.
        let cache = PluginDiskCache::new(data_dir);
        let record = cache.peek_cached_record(name).and_then(|body| PublishedPlugin::decode(body.into()).ok());
        let selected = record.as_ref().and_then(|record| match origin {
            PluginOrigin::Digest(digest) => record.version_by_digest(digest),
            _ => record.wanted.as_ref(),
        });
        let Some(selected) = selected else { return Ok(None) };
        let Some(file) = cache.peek_cached_file(&selected.digest) else {
            return if self.platform.compiles {
                Ok(Some(Code::Current))
            } else {
                Err(self.no_precompiled_build_error(&selected.digest))
            };
        };
        let offer =
            OfferedVersion::from_file(selected.digest, file.clone(), FileProvenance::Published(selected.signature));
        self.check_version(&offer.version, |_| Ok(file)).map(Some)
    }

    fn check_version(
        &self,
        version: &SavedVersion,
        read: impl FnOnce(&Digest) -> io::Result<bytes::Bytes>,
    ) -> io::Result<Code> {
        let artifact = version.artifact_for(&self.platform);
        let artifact = artifact.ok_or_else(|| self.no_precompiled_build_error(&version.digest))?;
        let may_be_native = artifact.check_trust(&version.digest, self.trust).map_err(|error| {
            io::Error::other(format!(
                "the saved version {} is not trusted: {}",
                version.digest,
                signature_error_message(&error)
            ))
        })?;
        let file = read(&artifact.digest)?;
        match &artifact.provenance {
            FileProvenance::Variant(variant) if variant.engine == self.platform.engine => Ok(Code::Current),
            FileProvenance::Variant(_) => Ok(Code::Outdated),
            _ if artifact.is_precompiled && !may_be_native => Err(io::Error::other(agent_wasm::LoadError::Precompiled)),
            _ => self.check_file(artifact.is_precompiled, &file),
        }
    }

    fn no_precompiled_build_error(&self, version: &Digest) -> io::Error {
        io::Error::other(format!("in the data directory, {}", missing_variant_message(version, &self.platform)))
    }
}
