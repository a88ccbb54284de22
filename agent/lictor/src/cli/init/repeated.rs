//! Decides whether an initialized host already is what a repeated `init` asks for.

use std::path::{Path, PathBuf};

use agent_cluster::ca::certificate_file::CertificateFile;
use agent_cluster::ca::reenrollment::is_for_another_ca;
use agent_core::ca::invitation::{Invitation, Invitee};
use agent_core::digest::Digest;
use agent_daemon::config;
use agent_tls::HostPort;
use agent_wan_rules::dialing::PORT;

use super::directories::InitializedHost;
use super::error::InitError;
use super::plan::{Options, as_own_wan_address, operator_config_files};
use super::render::EXTRA_HCL_FILE;

/// Returns true if this host has joined the hub or cluster that issued `invitation`, in the role that it offers.
pub(super) fn has_joined_issuer(
    InitializedHost { config, data_dir, .. }: &InitializedHost,
    invitation: &Invitation,
) -> bool {
    match invitation.membership.as_ref().map(|membership| &membership.invitee) {
        None if trusts_current_ca_of_hub(data_dir, invitation) => true,
        // A site's client agent learns of the hub's new CA only once a day, and depends only on its site.
        None if !config.server.enabled
            && config.fleet.invitation.as_ref().is_some_and(|known| {
                known.datacenter == invitation.datacenter && known.addresses == invitation.addresses
            }) =>
        {
            invitation.is_site
        }
        None | Some(Invitee::Datacenter) => {
            let known = config.wan.join.iter().filter_map(|entry| Invitation::parse(entry).ok());
            known
                .chain(config.fleet.invitation.clone())
                .any(|known| (known.authority, known.is_site) == (invitation.authority, invitation.is_site))
        }
        Some(invitee) => {
            let files = [CertificateFile::for_agent(data_dir), CertificateFile::for_server(data_dir)];
            (*invitee == Invitee::Server) == config.server.enabled
                && files.iter().filter_map(|file| file.load().ok()?).any(|held| !is_for_another_ca(invitation, &held))
        }
    }
}

/// The configuration has only the CA from before the hub's rotations.
fn trusts_current_ca_of_hub(data_dir: &Path, invitation: &Invitation) -> bool {
    let cas = agent_daemon::stored_hub_cas(data_dir, &invitation.datacenter);

    invitation.is_site && cas.iter().any(|ca| Digest::of(&ca.der()) == invitation.authority)
}

/// Fails if a flag asks for a setting that the host lacks. `init` does not rewrite `file`, which operators may edit.
pub(super) fn require_flags_in_effect(
    options: &Options,
    host: &InitializedHost,
    file: PathBuf,
) -> Result<(), InitError> {
    if let Some(&key) = options.release_keys.iter().find(|key| !host.config.release_keys.contains(key)) {
        return Err(InitError::UnpinnedReleaseKey { key, file });
    }
    let extra = host.config_dir.join(EXTRA_HCL_FILE);
    if options.hcl.as_ref().is_some_and(|hcl| std::fs::read_to_string(&extra).unwrap_or_default().trim() != hcl.trim())
    {
        return Err(InitError::ChangedFlag { flag: "hcl", setting: "the settings", file: extra });
    }
    let mut files = operator_config_files(&host.config_dir)?;
    files.push(file.clone());
    files.sort();
    let [bind] = config::read_string_settings(&files, ["bind_addr"])?;
    let is_dialed = |address: &String| match &host.config.wan.fleet.addresses[..] {
        [] => as_own_wan_address(&host.config, address).is_some(),
        listed => listed.iter().any(|own| HostPort::parse(own, PORT) == HostPort::parse(address, PORT)),
    };
    let flags = [
        ("address", "wan.addresses", options.addresses.iter().all(is_dialed)),
        ("allow-repair", "fleet.allow_repair", !options.allows_repair || host.config.fleet.allow_repair),
        ("allow-dns", "acl.enable_dns_token", !options.allows_dns || host.config.access.creates_dns_token),
        ("bind", "bind_addr", options.bind.is_none() || options.bind == bind),
    ];
    match flags.into_iter().find(|(.., is_in_effect)| !is_in_effect) {
        Some((flag, setting, _)) => Err(InitError::ChangedFlag { flag, setting, file }),
        None => Ok(()),
    }
}
