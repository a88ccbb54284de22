//! `release show`, and the summary of a release.

use std::collections::BTreeSet;

use agent_cli::command::{Failure, Invocation};
use agent_cli::terminal::escape_list_item;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::{Manifest, ReleaseFile, ReleaseKey};
use serde_json::json;

use super::directory;
use super::dist::NOTICES_FILE;
use crate::cli::plugin::single_argument;

pub(super) fn show(run: &mut Invocation) -> Result<(), Failure> {
    let path = single_argument(run, "DIRECTORY")?;
    let release = directory::read_release(&path)?;
    let mut signers = Vec::new();
    let mut problems = Vec::new();
    for key in release.claimed_signers().collect::<BTreeSet<ReleaseKey>>() {
        let is_valid = release.is_signed_by(&key);
        signers.push(format!("{key} ({})", if is_valid { "valid" } else { "INVALID" }));
        problems.extend((!is_valid).then(|| format!("the release was altered after {key} signed it")));
    }
    problems.extend(signers.is_empty().then(|| "the release is not signed".to_owned()));
    let downloads: BTreeSet<BlobRef> = release.manifest.downloadable_blobs().collect();
    let failures = downloads.iter().filter_map(|blob| directory::read_package_blob(&path, blob).err());
    problems.extend(failures.map(|failure| failure.message));
    if run.wants_json()? {
        let valid = release.claimed_signers().filter(|key| release.is_signed_by(key)).map(|key| key.to_string());
        let valid = BTreeSet::from_iter(valid);
        run.print_json(&json!({"Manifest": release.manifest, "SignedBy": valid, "Problems": problems}))?;
    } else {
        let verdict = if problems.is_empty() { "\n\nAll files are intact." } else { "" };
        run.print_line(&(summary(&release.manifest, &signers) + verdict));
    }
    if !problems.is_empty() {
        return Err(Failure::new(format!("{}\nCopy the release again, or create it again.", problems.join("\n"))));
    }
    Ok(())
}

/// Returns a summary that lists the fields of a release and, for each platform, how much a node must download.
pub(super) fn summary(manifest: &Manifest, signers: &[String]) -> String {
    let Manifest { name, sequence, sites, trusted_keys, version, builds, config } = manifest;
    let mut rows = vec![("Name", name.clone()), ("Sequence", sequence.to_string())];
    rows.extend((!builds.is_empty()).then(|| ("Version", version.clone())));
    rows.push(("Sites", if sites.is_empty() { "all".to_owned() } else { escape_list_item(&sites.join(", ")) }));
    rows.extend(signers.iter().map(|signer| ("Signed by", signer.clone())));
    rows.extend(trusted_keys.iter().map(|key| ("Rotates to", key.to_string())));
    for (platform, build) in builds {
        let files: Vec<&ReleaseFile> = build.plugins.values().chain([&build.binary]).collect();
        let count = build.plugins.keys().filter(|file| *file != NOTICES_FILE).count();
        let plugins = format!("{count} plugin{}", if count == 1 { "" } else { "s" });
        rows.push((platform.as_str(), format!("{plugins}, {}", format_sizes(&files))));
    }
    rows.extend(config.iter().map(|fragment| ("Fragment", format_sizes(&[fragment]))));
    let width = rows.iter().map(|(label, _)| label.len()).max().unwrap_or_default();
    rows.iter().map(|(label, value)| format!("{label:width$}  {value}")).collect::<Vec<_>>().join("\n")
}

fn format_sizes(files: &[&ReleaseFile]) -> String {
    let download_bytes = |has_base: bool| -> u64 {
        files.iter().filter_map(|file| file.smallest_package(|_| has_base)).map(|package| package.blob.size).sum()
    };
    let whole = download_bytes(false);
    let smallest = download_bytes(true);
    let installed = format_size(files.iter().map(|file| file.content.size).sum());
    let delta =
        if smallest < whole { format!(", {} as the smallest delta", format_size(smallest)) } else { String::new() };
    format!("{installed} installed, {} to download{delta}", format_size(whole))
}

/// Formats a size in decimal units, which are the units that data plans use.
fn format_size(bytes: u64) -> String {
    match bytes {
        0..1000 => format!("{bytes} B"),
        1000..1_000_000 => format!("{} kB", bytes / 1000),
        _ => format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10),
    }
}
