//! `plugin push`: publishes a plugin and its release to the cluster.
//!
//! The release is published before the plugin, so that the precompiled variants already exist when agents see the new
//! plugin version.

use agent_cli::command::{Failure, Invocation};
use agent_compat::goflag::FlagSpec;
use agent_compat::sort::CompactSort;
use agent_core::digest::Digest;
use agent_core::signature::SigningKey;
use agent_core::state::plugin::{VERSIONS_MAX, check_name};
use agent_core::state::tables::PluginVersion;
use agent_endpoints::plugin::fetch::{self, PublishedPlugin};
use agent_node_rules::plugin::release::{Release, storage_name_for_releases};
use agent_wasm::Host;

use super::activation::{self, TIMEOUT_FLAG, WAIT_FLAG};
use super::package::{self, KEY_FLAG, Package, SIG_FLAG, SignedFile, TARGET_FLAG};
use super::upload::{Uploader, build_publish_call};
use super::{read_plugin, single_argument};

/// The flags of `plugin push`.
pub const FLAGS: &[FlagSpec] = &[
    KEY_FLAG,
    FlagSpec::value("name", "string", "The plugin's name. The default is the name declared in the plugin file."),
    SIG_FLAG,
    FlagSpec::value("summary", "string", "Description of the plugin. By default, it is read from the plugin file."),
    TARGET_FLAG,
    TIMEOUT_FLAG,
    FlagSpec::bool(
        "variants-only",
        "Add precompiled variants to a version that was pushed earlier, without changing which version agents run.",
    ),
    FlagSpec::value(
        "version",
        "string",
        "Version of the plugin, for display. By default, it is read from the plugin file.",
    ),
    WAIT_FLAG,
];

/// `plugin push`.
pub fn push(run: &mut Invocation) -> Result<(), Failure> {
    let path = single_argument(run, "FILE")?;
    let wait = activation::requested_wait(run)?;
    if wait.is_some() && run.flags.bool("variants-only") {
        return Err(Failure::new("-variants-only selects no version to wait for: remove -wait"));
    }
    let bytes = read_plugin(&path)?;
    run.flags.last("name").map(check_name).transpose().map_err(Failure::new)?;
    let (package, key) = Package::read_or_build(run, &path, bytes)?;
    let variants_only = run.flags.bool("variants-only");
    if variants_only && package.release.is_none() {
        return Err(Failure::new(
            "-variants-only requires a .wasm component, and either -key or the file FILE.release",
        ));
    }
    let [name, version, summary] = resolve_plugin_metadata(run, &package)
        .map_err(|reason| Failure::new(format!("could not push {path}: {reason}")))?;
    if name.is_empty() {
        return Err(Failure::new("-name is required for a precompiled plugin or a plain WASI command"));
    }
    check_name(&name).map_err(Failure::new)?;
    let client = run.client()?;
    let digest = package.plugin.digest;
    let mut uploader = Uploader::new(&client, run);
    let failed = |error| Failure::new(format!("Error pushing plugin {name}: {error}"));
    let lacks_variants = package.release.is_none() && !Host::is_compiled(&package.plugin.bytes);
    if let Some(file) = package.release {
        let release = ReleasePublisher { plugin: &name, component: digest, key: key.as_ref(), variants_only };
        release.publish(&mut uploader, file).map_err(failed)?;
    }
    if variants_only {
        run.print_line(&format!("Pushed variants of plugin {name}: {digest}"));
        return Ok(());
    }
    uploader.publish(&name, &package.plugin, &version, &summary).map_err(failed)?;
    run.print_line(&format!("Pushed plugin {name}: {digest}"));
    if lacks_variants {
        run.eprint_line("No precompiled variants were pushed. If the cluster has edge agents, push again with -key.");
    }
    wait.map_or(Ok(()), |limit| activation::wait(run, &client, &name, &digest.to_string(), limit))
}

/// Returns the name, version and summary to publish. Each comes from its flag if that flag is set, and otherwise from
/// the component.
fn resolve_plugin_metadata(run: &Invocation, package: &Package) -> Result<[String; 3], String> {
    let mut labels = match &package.release {
        // Read the name, version and summary from the release's manifest, so that pushing does not require the plugin
        // compiler.
        Some(file) => {
            let manifest = Release::decode(&file.bytes).map_err(|error| error.to_string())?.manifest().clone();
            [manifest.name, manifest.version, manifest.summary]
        }
        None if Host::is_compiled(&package.plugin.bytes) => Default::default(),
        None => package::load_component_description(&package.plugin.bytes)
            .map(|about| [about.name, about.version, about.summary])?,
    };
    for (label, flag) in labels.iter_mut().zip(["name", "version", "summary"]) {
        if let Some(text) = run.flags.last(flag) {
            text.clone_into(label);
        }
    }
    Ok(labels)
}

/// The parameters for publishing a plugin's release file, which holds its precompiled variants.
struct ReleasePublisher<'a> {
    plugin: &'a str,
    component: Digest,
    /// The key for signing the release file again. A new signature is needed after the published variants are merged
    /// into the file.
    key: Option<&'a SigningKey>,
    variants_only: bool,
}

impl ReleasePublisher<'_> {
    fn publish(&self, uploader: &mut Uploader, mut file: SignedFile) -> Result<(), String> {
        let name = storage_name_for_releases(self.plugin);
        let plugin = uploader.fetch_published_plugin(self.plugin)?;
        let releases = uploader.fetch_published_plugin(&name)?;
        if self.variants_only && plugin.as_ref().and_then(|plugin| plugin.version_by_digest(&self.component)).is_none()
        {
            return Err(format!(
                "the servers store no version with the digest {}: use the file of a version that `lictor plugin show \
                 {}` lists",
                self.component, self.plugin
            ));
        }
        if let Some(earlier) = releases.as_ref().and_then(|releases| releases.find_release(&self.component)) {
            file = self.merge_published_variants(uploader, file, earlier)?;
        }
        if let (Some(plugin), Some(releases)) = (&plugin, &releases) {
            self.prevent_release_pruning(uploader, plugin, releases)?;
        }
        let summary = format!("Precompiled variants of plugin {}", self.plugin);
        uploader.publish(&name, &file, &self.component.hex(), &summary)
    }

    /// Merges the published release `earlier` into `file`, and returns the result. Adds only the precompiled variants
    /// that `file` lacks, such as those for another engine version.
    fn merge_published_variants(
        &self,
        uploader: &mut Uploader,
        file: SignedFile,
        earlier: &PluginVersion,
    ) -> Result<SignedFile, String> {
        if earlier.digest == file.digest {
            return Ok(file);
        }
        let client = uploader.client;
        let bytes = client.block_on(fetch::download(client.api(), earlier.digest, 0..earlier.size));
        let Ok(earlier) = Release::decode(&bytes.map_err(|error| error.to_string())?) else {
            uploader
                .run
                .eprint_line("Replacing this version's precompiled variants on the servers, because they are damaged");
            return Ok(file);
        };
        let mut release = Release::decode(&file.bytes).map_err(|error| error.to_string())?;
        let count = release.manifest().variants.len();
        release.inherit_variants(earlier);
        match self.key {
            Some(key) => Ok(SignedFile::new(release.encode().map_err(|error| error.to_string())?, Some(key))),
            None if release.manifest().variants.len() == count => Ok(file),
            None => Err("the local .release file lacks precompiled variants that are already published, and agents \
                may need them: push with -key to keep them, or add them to the file with `lictor plugin sign \
                -release`"
                .to_owned()),
        }
    }

    /// Keeps the servers from pruning the release file of a plugin version that they still store.
    ///
    /// The servers keep only the newest few versions of a plugin, plus the version that agents should run. Release
    /// files are pruned separately, and only by age. After a rollback to the oldest version, the next push would
    /// therefore keep that version but delete its release file.
    ///
    /// To prevent this, the function publishes the release files that are still needed again, which makes them the
    /// newest. The file of the version that agents should run is published last.
    fn prevent_release_pruning(
        &self,
        uploader: &mut Uploader,
        plugin: &PublishedPlugin,
        releases: &PublishedPlugin,
    ) -> Result<(), String> {
        let mut versions: Vec<_> = plugin.versions.iter().filter(|version| version.digest != self.component).collect();
        versions.compact_sort_by_key(|version| Some(*version) != plugin.wanted.as_ref());
        let retained = versions.iter().take(VERSIONS_MAX - 1).filter_map(|one| releases.find_release(&one.digest));
        let retained: Vec<_> = retained.collect();
        if releases.versions.iter().take(retained.len()).eq(retained.iter().copied()) {
            return Ok(());
        }
        for PluginVersion { digest, signature, version, summary, .. } in retained.into_iter().rev() {
            let call = build_publish_call(
                &storage_name_for_releases(self.plugin),
                digest,
                signature.as_ref(),
                version,
                summary,
            );
            // `send` returns `Ok` for a 4xx response, and that status is deliberately ignored. The servers reject a
            // release if they no longer trust its signing key. It does no harm if that release is pruned.
            uploader.send(&call)?;
        }
        Ok(())
    }
}
