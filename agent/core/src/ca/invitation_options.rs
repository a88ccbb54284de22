//! Validates the options of `lictor invite`.

use std::time::Duration;

use agent_compat::duration;

use super::invitation::{AddressError, check_addresses};

/// The default lifetime of an invitation.
const TTL_DEFAULT: Duration = Duration::from_secs(3600);

/// The maximum lifetime of an invitation, except a site invitation.
const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The maximum lifetime of a site invitation. A site's device may stay in a warehouse for years before it is used.
const SITE_INVITATION_TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The options of a new invitation. If the `server`, `wan` and `site` fields are all false, the invitation is for a
/// client agent.
#[derive(Clone, Copy, Debug, Default)]
pub struct InvitationOptions<'a> {
    /// Whether the invitation is for a server of this datacenter.
    pub server: bool,
    /// Whether the invitation is for a datacenter that joins the WAN federation.
    pub wan: bool,
    /// Whether the invitation is for sites.
    pub site: bool,
    /// Whether any of `-uses`, `-clients`, `-names`, `-label` and `-approve` is set.
    pub has_site_options: bool,
    /// The addresses to dial instead of the servers' own addresses.
    pub addresses: &'a [String],
    /// The lifetime as a Go duration; empty for the default.
    pub ttl: &'a str,
}

/// Why the options of an invitation are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum OptionsError {
    #[error("cannot create an invitation: -server cannot be combined with -wan or -site")]
    ServerWithDatacenter,
    #[error("-wan and -site cannot be combined")]
    WanWithSite,
    #[error("-clients, -uses, -names, -label and -approve require -site")]
    SiteOptionsWithoutSite,
    #[error("-address requires -site or -wan")]
    AddressWithoutDatacenter,
    #[error("-address: {0}")]
    Address(#[from] AddressError),
    #[error("TTL {text:?} must be a duration from 1s to {}h", max.as_secs() / 3600)]
    Ttl { text: String, max: Duration },
}

impl InvitationOptions<'_> {
    /// Validates the options, and returns the invitation's lifetime.
    ///
    /// # Errors
    /// The options conflict, or an address or the lifetime is invalid.
    pub fn validate_and_parse_ttl(self) -> Result<Duration, OptionsError> {
        let InvitationOptions { server, wan, site, has_site_options, addresses, ttl } = self;
        if server && (wan || site) {
            return Err(OptionsError::ServerWithDatacenter);
        }
        if wan && site {
            return Err(OptionsError::WanWithSite);
        }
        if has_site_options && !site {
            return Err(OptionsError::SiteOptionsWithoutSite);
        }
        if !(site || wan || addresses.is_empty()) {
            return Err(OptionsError::AddressWithoutDatacenter);
        }
        check_addresses(addresses)?;
        if ttl.is_empty() {
            return Ok(TTL_DEFAULT);
        }
        let max = if site { SITE_INVITATION_TTL_MAX } else { TTL_MAX };
        let parsed = duration::parse(ttl).ok().and_then(|nanoseconds| u64::try_from(nanoseconds).ok());
        let valid = parsed.map(Duration::from_nanos).filter(|ttl| (Duration::from_secs(1)..=max).contains(ttl));
        valid.ok_or_else(|| OptionsError::Ttl { text: ttl.to_owned(), max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_invitation_options_are_rejected() {
        let client = InvitationOptions::default();
        let addresses = ["hub.example".to_owned()];
        for (options, error) in [
            (InvitationOptions { server: true, site: true, ..client }, OptionsError::ServerWithDatacenter),
            (InvitationOptions { wan: true, site: true, ..client }, OptionsError::WanWithSite),
            (InvitationOptions { wan: true, has_site_options: true, ..client }, OptionsError::SiteOptionsWithoutSite),
            (InvitationOptions { addresses: &addresses, ..client }, OptionsError::AddressWithoutDatacenter),
        ] {
            assert_eq!(options.validate_and_parse_ttl(), Err(error));
        }
        let site = InvitationOptions { site: true, has_site_options: true, addresses: &addresses, ..client };
        assert_eq!(site.validate_and_parse_ttl(), Ok(TTL_DEFAULT));
    }

    #[test]
    fn only_a_site_invitation_can_be_valid_for_more_than_30_days() {
        let lifetime =
            |site, ttl| InvitationOptions { site, ttl, ..InvitationOptions::default() }.validate_and_parse_ttl().ok();
        assert_eq!(
            ["720h", "721h", "0s", "-1h", "x"].map(|ttl| lifetime(false, ttl)),
            [Some(TTL_MAX), None, None, None, None]
        );
        assert_eq!(["87600h", "87601h"].map(|ttl| lifetime(true, ttl)), [Some(SITE_INVITATION_TTL_MAX), None]);
    }
}
