//! Decides whether a node accepts the releases that its hub assigns. Nothing from the hub is trusted here.

use agent_fleet_records::release::{
    AssignedReleases, Manifest, ManifestError, PerReleasePart, ReleaseKey, ReleasePart, ReleaseRef, SelectedReleases,
    SignedRelease,
};

use super::record::{ReleaseRecord, SupportedDataFormats};

/// The properties of a node that determine which releases it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProperties {
    /// The name of the node's datacenter.
    pub site: String,
    /// Whether the node is a server.
    pub is_server: bool,
    /// The architecture and flavor of the running binary, such as `aarch64-edge`.
    pub platform: String,
    /// `fleet.release_keys`.
    pub configured_keys: Vec<ReleaseKey>,
    /// The version of the installed binary.
    pub installed_version: String,
    /// The highest feature level and disk format that the running binary supports.
    pub compatibility: SupportedDataFormats,
}

/// The releases that a node should run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptedReleases {
    /// The selected releases: one for the agent binary and one for the configuration. If the hub withdraws a release,
    /// the node keeps the one that it last confirmed. A withdrawal therefore cannot cause a downgrade.
    pub selection: SelectedReleases,
    /// The manifest of the agent release and of the configuration release that the node should run. A manifest is
    /// `None` if the hub assigns no such release for this node to run. The node then keeps its current binary or
    /// configuration.
    pub manifests: PerReleasePart<Option<Manifest>>,
}

/// Why a node does not accept a release. The messages are short, because a site's report truncates them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum Rejection {
    /// The node permits no releases.
    #[error("updates are off on this node: set fleet.release_keys in its configuration, or assign it no release")]
    Disabled,
    /// The text is not a release.
    #[error(transparent)]
    Invalid(#[from] ManifestError),
    /// The release has no signature.
    #[error("release {name} is not signed: create it with `lictor release create -key=FILE`")]
    Unsigned { name: String },
    /// No trusted key has signed the release.
    #[error("release {name} is not signed with a trusted key: sign it with {expected}")]
    UnknownKey { name: String, expected: ReleaseKey },
    /// The release has a signature from a trusted key, but that signature is invalid.
    #[error("release {name} was altered after it was signed: create it again")]
    Altered { name: String },
    /// The release is restricted to other sites.
    #[error("release {name} is signed only for other sites: create it with -sites={site}")]
    OtherSites { name: String, site: String },
    /// The release lacks the part that the node should install from it. For example, it should supply the agent binary
    /// but contains only configuration.
    #[error("release {name} has no {}", part.description())]
    MissingPart { name: String, part: ReleasePart },
    /// The release's sequence number is not higher than that of the node's confirmed release, so it may be a replay.
    #[error("release {name} is not newer than the confirmed one (sequence {confirmed}): to go back, create it again")]
    Replayed { name: String, confirmed: u64 },
    /// The release's binary is older than the lictor package that is installed on the node.
    ///
    /// This is an error only if the node already has a confirmed agent release. Any other node ignores the older
    /// binary, and keeps running the installed package.
    #[error("release {name} is older than the installed package: create it with version {installed} or later")]
    Superseded { name: String, installed: String },
    /// The release has no build for the node.
    #[error("release {name} has no binary for {platform}: create it with that binary")]
    MissingPlatform { name: String, platform: String },
}

impl ReleaseRecord {
    /// Verifies the assigned agent release and configuration release, and returns the releases that the node should
    /// run.
    ///
    /// # Errors
    /// The node rejects one of the two releases. It then installs neither of them.
    pub fn verify_assigned_releases(
        &self,
        assigned: &AssignedReleases,
        node: &NodeProperties,
    ) -> Result<AcceptedReleases, Rejection> {
        let mut candidate = AcceptedReleases { selection: self.confirmed.clone(), ..AcceptedReleases::default() };
        for part in ReleasePart::ALL {
            let Some(text) = assigned.get(part) else { continue };
            let first_key = *self.trusted_keys(&node.configured_keys).first().ok_or(Rejection::Disabled)?;
            let release = SignedRelease::parse(text)?;
            let reference = ReleaseRef::of(&release);
            // Verify only unconfirmed releases, because a confirmed release stays valid after its signing key has been
            // rotated out.
            if self.confirmed.get(part).as_ref() != Some(&reference) {
                let is_superseded = part == ReleasePart::Agent && reference.is_superseded_by(&node.installed_version);
                let runs_newer_package = is_superseded && self.confirmed.agent.is_none();
                // The installed package is newer than this release, so the node will not run the release's binary.
                //
                // If the release is also no newer than one that the node has confirmed, skip it without verification.
                // Its signing key may have been replaced since, and verification would then reject a release that the
                // node does not even use.
                if runs_newer_package && release.manifest.sequence <= self.sequences.agent.max(self.sequences.config) {
                    continue;
                }
                verify_signature(&release, self.trusted_keys(&node.configured_keys), first_key)?;
                self.check_applicable(&release.manifest, part, node)?;
                if runs_newer_package {
                    continue;
                } else if is_superseded {
                    return Err(Rejection::Superseded {
                        name: reference.name,
                        installed: node.installed_version.clone(),
                    });
                }
            }
            *candidate.selection.get_mut(part) = Some(reference);
            *candidate.manifests.get_mut(part) = Some(release.manifest);
        }
        Ok(candidate)
    }

    fn check_applicable(&self, manifest: &Manifest, part: ReleasePart, node: &NodeProperties) -> Result<(), Rejection> {
        let name = manifest.name.clone();
        let sequence = manifest.sequence;
        let confirmed = *self.sequences.get(part);
        let selects_site = |pattern: &String| agent_compat::go::matches(pattern, &node.site);
        if !manifest.sites.is_empty() && !manifest.sites.iter().any(selects_site) {
            Err(Rejection::OtherSites { name, site: node.site.clone() })
        } else if !manifest.has(part) {
            Err(Rejection::MissingPart { name, part })
        } else if sequence <= confirmed {
            Err(Rejection::Replayed { name, confirmed })
        } else if part == ReleasePart::Agent && !manifest.builds.contains_key(&node.platform) {
            Err(Rejection::MissingPlatform { name, platform: node.platform.clone() })
        } else {
            Ok(())
        }
    }
}

fn verify_signature(release: &SignedRelease, trusted: &[ReleaseKey], expected: ReleaseKey) -> Result<(), Rejection> {
    let name = release.manifest.name.clone();
    if trusted.iter().any(|key| release.is_signed_by(key)) {
        Ok(())
    } else if release.claimed_signers().any(|key| trusted.contains(&key)) {
        Err(Rejection::Altered { name })
    } else if release.claimed_signers().next().is_some() {
        Err(Rejection::UnknownKey { name, expected })
    } else {
        Err(Rejection::Unsigned { name })
    }
}
