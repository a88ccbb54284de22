//! The text format of an invitation, which lets a new agent or datacenter join.
//!
//! Servers decide whether an invitation is still valid: see [`crate::ca::enrollment`].

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The prefix of every invitation.
pub const INVITATION_PREFIX: &str = "lictor-invitation:";

/// The newest version of the invitation format. An invitation stores its version in the first byte after the prefix.
///
/// Format 2 adds the fields `is_site` and `addresses`. An invitation that sets neither uses format 1.
///
/// [`InviteeSettings`] needs no new format. It follows all other fields in both formats.
const VERSION: u8 = 2;

/// The maximum number of hub addresses.
pub const ADDRESSES_MAX: usize = 8;

/// The length of the checksum, in bytes. The checksum is a truncated digest that detects a corrupted invitation.
const CHECKSUM_BYTES: usize = 4;

/// The maximum number of servers listed in an invitation. A new agent needs only one server that responds.
pub const LISTED_SERVERS_MAX: usize = 5;

/// Whether a join address is meant as an invitation, even if it is malformed. Such an address must never be logged.
pub fn looks_like_invitation(text: &str) -> bool {
    // Exclude a host name that ends in "invitation". In that case, the text after the colon is a port instead of a
    // secret.
    let is_secret = |(_, rest): (&str, &str)| rest.trim().parse::<u16>().is_err();
    text.to_ascii_lowercase().split_once("invitation:").is_some_and(is_secret)
}

/// A server's address and ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerEndpoint {
    /// The IP address.
    pub address: IpAddr,
    /// The RPC port for agents.
    pub server_port: u16,
    /// The gossip port.
    pub gossip_port: u16,
}

impl ServerEndpoint {
    /// Returns the WAN address to dial. The result is meaningful only if the endpoint comes from an invitation for
    /// another datacenter.
    pub fn wan_address(&self) -> String {
        SocketAddr::new(self.address, self.gossip_port).to_string()
    }
}

/// Why the public addresses of a datacenter are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// An address is not a host with an optional port.
    #[error("{0:?} must be a reachable host name or IP address, with an optional port")]
    Invalid(String),
    /// There are too many addresses.
    #[error("an invitation can list at most {ADDRESSES_MAX} addresses")]
    TooMany,
}

/// Validates the public addresses of a datacenter.
///
/// # Errors
/// There are too many addresses, or an address is not a host with an optional port.
pub fn check_addresses(addresses: &[String]) -> Result<(), AddressError> {
    let is_valid = |address: &&String| {
        let (host, port) = address.split_once(':').unwrap_or((address, "1"));
        if host == "0.0.0.0" || *address == "::" {
            return false;
        }
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        is_name && (1..=253).contains(&host.len()) && port.parse::<std::num::NonZeroU16>().is_ok()
            || address.parse::<std::net::SocketAddrV6>().is_ok()
            || address.parse::<IpAddr>().is_ok()
    };
    match addresses.iter().find(|address| !is_valid(address)) {
        Some(address) => Err(AddressError::Invalid(address.clone())),
        None if addresses.len() > ADDRESSES_MAX => Err(AddressError::TooMany),
        None => Ok(()),
    }
}

/// Lists the `current` addresses of a datacenter, and then its `earlier` ones while there is space, because their
/// servers may return.
pub fn merge_addresses(current: &[String], earlier: &[String]) -> Vec<String> {
    let earlier = earlier.iter().filter(|address| !current.contains(address));
    current.iter().chain(earlier).take(ADDRESSES_MAX).cloned().collect()
}

/// Why a datacenter cannot be a site of a hub.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum SiteEligibilityError {
    /// The datacenter has the same name as the hub.
    #[error("the site and its hub are both named {hub}: set the site's -datacenter to a different name")]
    SameName { hub: String },
    /// The hub is the primary datacenter of the site.
    #[error(
        "a site cannot use its hub as the primary datacenter for ACL tokens: remove primary_datacenter = {hub:?} \
         from the site's configuration"
    )]
    HubIsPrimary { hub: String },
    /// The datacenter's name is not a valid site name.
    #[error("{}", crate::sites::INVALID_SITE_NAME)]
    InvalidName,
}

/// Checks that `datacenter` can be a site of `hub`.
///
/// # Errors
/// The datacenter cannot be a site of `hub`. The message names the setting to change.
pub fn check_site_eligibility(
    hub: &str,
    datacenter: &str,
    primary_datacenter: &str,
) -> Result<(), SiteEligibilityError> {
    if hub.eq_ignore_ascii_case(datacenter) {
        return Err(SiteEligibilityError::SameName { hub: hub.to_owned() });
    }
    if hub.eq_ignore_ascii_case(primary_datacenter) {
        return Err(SiteEligibilityError::HubIsPrimary { hub: hub.to_owned() });
    }
    match crate::labels::is_valid_name(&datacenter.to_ascii_lowercase()) {
        true => Ok(()),
        false => Err(SiteEligibilityError::InvalidName),
    }
}

/// The kind of member that an invitation is for. An invitation can also be for a hub's site. That case has no variant
/// here, and is marked by `Invitation::is_site` instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Invitee {
    /// A client agent of the inviting datacenter.
    Client,
    /// A server of the inviting datacenter.
    Server,
    /// Another datacenter of the WAN federation.
    Datacenter,
}

/// The part of an invitation from which `lictor init` configures the new agent. The servers do not rely on it when they
/// admit the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteeSettings {
    /// The role of the invitee.
    pub invitee: Invitee,
    /// Whether the datacenter has its own default-deny ACLs, and requires certificates.
    pub is_secured: bool,
    /// Whether the inviting datacenter is a site of a hub.
    pub is_at_site: bool,
    /// The datacenter's `wan.addresses`, if the invitee is a server.
    pub wan_addresses: Vec<String>,
    /// The primary datacenter, if the invitee is or belongs to a secure secondary that replicates tokens; otherwise
    /// empty. It follows the other fields, and an invitation created by lictor 0.8 lacks it.
    #[serde(skip)]
    pub primary: String,
    /// The name and CA of the hub, if the invitee is a site's server. It follows `primary`.
    #[serde(skip)]
    pub hub: Option<(String, Digest)>,
}

impl InviteeSettings {
    /// Returns a site invitation that admits nobody, but lets the invitee recognize its hub.
    pub fn hub_reference(&self) -> Option<Invitation> {
        let (datacenter, authority) = self.hub.clone()?;
        let (servers, addresses, id, secret) = Default::default();
        Some(Invitation { datacenter, servers, authority, id, secret, is_site: true, addresses, membership: None })
    }
}

/// A decoded invitation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The datacenter that issued the invitation.
    pub datacenter: String,
    /// Some or all of the datacenter's servers.
    pub servers: Vec<ServerEndpoint>,
    /// The fingerprint of the CA certificate that authenticates the servers.
    pub authority: Digest,
    /// The invitation ID.
    pub id: u64,
    /// The secret that authenticates the invitee.
    pub secret: [u8; 16],
    /// Whether the invitation is for a site.
    #[serde(skip)]
    pub is_site: bool,
    /// The host names or addresses to dial instead of `servers`.
    #[serde(skip)]
    pub addresses: Vec<String>,
    /// The settings that `lictor init` needs, including the invitee's role. `None` in a site invitation, and in an
    /// invitation created by lictor 0.7.
    #[serde(skip)]
    pub membership: Option<InviteeSettings>,
}

impl fmt::Debug for Invitation {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Invitation { datacenter, servers, authority, id, .. } = self;
        write!(f, "invitation {id:x} to datacenter {datacenter} (servers {servers:?}, CA fingerprint {authority:?})")
    }
}

impl fmt::Display for Invitation {
    /// Encodes the invitation as one line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (version, body) = match self.is_site || !self.addresses.is_empty() {
            true => (2, postcard::to_vec(&(self, self.is_site, &self.addresses))),
            false => (1, postcard::to_vec(self)),
        };
        let body = match &self.membership {
            Some(membership @ InviteeSettings { primary, hub: Some(hub), .. }) => {
                body.and_then(|body| postcard::serialize_with_flavor(&(membership, primary, hub), body))
            }
            Some(membership) if membership.primary.is_empty() => {
                body.and_then(|body| postcard::serialize_with_flavor(membership, body))
            }
            Some(membership) => {
                body.and_then(|body| postcard::serialize_with_flavor(&(membership, &membership.primary), body))
            }
            None => body,
        };
        let body = body.expect("postcard supports every type in an invitation");
        let digest = Digest::of(&body);
        let check = &digest.as_bytes()[..CHECKSUM_BYTES];
        write!(f, "{INVITATION_PREFIX}{}", URL_SAFE_NO_PAD.encode([&[version], check, &body].concat()))
    }
}

/// Why a line is not a valid invitation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// The line does not start with [`INVITATION_PREFIX`].
    #[error("an invitation must start with {INVITATION_PREFIX}")]
    MissingPrefix,
    /// The invitation text is truncated or corrupted.
    #[error("the invitation is truncated or corrupted: copy the whole line that `lictor invite` printed")]
    Corrupted,
    /// The invitation has a newer format.
    #[error("the invitation was created by a newer lictor version: upgrade this agent first")]
    NewerVersion,
}

impl Invitation {
    /// Parses a join address as a site invitation. Returns `None` if the address is anything else.
    pub fn parse_site_invitation(text: &str) -> Option<Invitation> {
        Invitation::parse(text).ok().filter(|invitation| invitation.is_site)
    }

    /// Returns a copy with the secret set to zeros. The copy still identifies the inviter, but cannot be used to join.
    #[must_use]
    pub fn without_secret(&self) -> Invitation {
        Invitation { secret: [0; 16], ..self.clone() }
    }

    /// Whether the invitation is not a copy from [`Invitation::without_secret`].
    pub fn has_secret(&self) -> bool {
        self.secret != [0; 16]
    }

    /// The addresses that an invited datacenter dials.
    pub fn wan_addresses(&self) -> Vec<String> {
        match self.addresses.is_empty() {
            true => self.servers.iter().map(ServerEndpoint::wan_address).collect(),
            false => self.addresses.clone(),
        }
    }

    /// Parses a line. Whitespace and quotation marks are ignored, because terminals and pasting add them.
    ///
    /// # Errors
    /// The line is not a valid invitation. The message includes the remedy.
    pub fn parse(line: &str) -> Result<Invitation, InvitationError> {
        let line: String =
            line.chars().filter(|letter| !letter.is_whitespace() && !"\"'`“”‘’".contains(*letter)).collect();
        let digits = line.strip_prefix(INVITATION_PREFIX).ok_or(InvitationError::MissingPrefix)?;
        let bytes = URL_SAFE_NO_PAD.decode(digits).map_err(|_| InvitationError::Corrupted)?;
        match bytes.split_first() {
            Some((&version @ 1..=VERSION, rest)) if rest.len() > CHECKSUM_BYTES => {
                let (check, body) = rest.split_at(CHECKSUM_BYTES);
                if Digest::of(body).as_bytes()[..CHECKSUM_BYTES] != *check {
                    return Err(InvitationError::Corrupted);
                }
                let (invitation, rest) = postcard::take_from_bytes(body).map_err(|_| InvitationError::Corrupted)?;
                let appended =
                    if version == 1 { Ok((Default::default(), rest)) } else { postcard::take_from_bytes(rest) };
                let ((is_site, addresses), rest) = appended.map_err(|_| InvitationError::Corrupted)?;
                let membership = postcard::take_from_bytes(rest).ok().map(|(settings, rest)| {
                    let (primary, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
                    InviteeSettings { primary, hub: postcard::from_bytes(rest).ok(), ..settings }
                });
                Ok(Invitation { is_site, addresses, membership, ..invitation })
            }
            Some((&version, _)) if version > VERSION => Err(InvitationError::NewerVersion),
            _ => Err(InvitationError::Corrupted),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample_invitation() -> Invitation {
        let servers = vec![
            ServerEndpoint { address: IpAddr::from([192, 168, 1, 7]), server_port: 8300, gossip_port: 8301 },
            ServerEndpoint { address: "fd00::7".parse().unwrap(), server_port: 8300, gossip_port: 8301 },
        ];
        Invitation {
            datacenter: "dc1".to_owned(),
            servers,
            authority: Digest::of(b"ca"),
            id: 7,
            secret: [9; 16],
            is_site: false,
            addresses: Vec::new(),
            membership: None,
        }
    }

    #[test]
    fn an_invitation_is_a_single_shell_safe_word() {
        let line = sample_invitation().to_string();
        assert!(line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_:".contains(&byte)), "{line}");
        assert!(line.len() < 180, "{line}");
        assert_eq!(Invitation::parse(&line), Ok(sample_invitation()));
        assert!(!format!("{:?}", sample_invitation()).contains("9, 9"));
    }

    #[test]
    fn line_breaks_in_an_invitation_are_ignored_but_truncation_is_an_error() {
        let line = sample_invitation().to_string();
        let (first, second) = line.split_at(80);
        assert_eq!(Invitation::parse(&format!("{first}\r\n   {second}\n")), Ok(sample_invitation()));
        for length in INVITATION_PREFIX.len()..line.len() {
            let refused = Invitation::parse(&line[..length]).unwrap_err();
            assert!(refused.to_string().contains("truncated"), "{length}: {refused}");
        }
        assert_eq!(Invitation::parse(&format!("\"{line}\"")), Ok(sample_invitation()));
        assert!(looks_like_invitation(&format!("KEY='{}", &line[3..])) && !looks_like_invitation("my-invitation:8301"));
        assert!(Invitation::parse("10.0.0.1").unwrap_err().to_string().contains("must start with"));
    }

    #[test]
    fn an_invitation_is_encoded_in_the_oldest_format_version_possible() {
        let site = Invitation { is_site: true, ..sample_invitation() };
        let named = Invitation { addresses: vec!["hub.example.com:443".into()], ..sample_invitation() };
        for (invitation, version) in [(sample_invitation(), 1), (site, 2), (named, 2)] {
            let line = invitation.to_string();
            assert_eq!(URL_SAFE_NO_PAD.decode(&line[INVITATION_PREFIX.len()..]).unwrap()[0], version);
            assert_eq!(Invitation::parse(&line), Ok(invitation));
        }
    }

    #[test]
    fn settings_for_lictor_init_are_encoded_at_the_end_of_an_invitation() {
        let wan_addresses = vec!["hub.example.com".to_owned()];
        let membership = InviteeSettings {
            invitee: Invitee::Server,
            is_secured: true,
            is_at_site: false,
            wan_addresses,
            primary: "dc1".to_owned(),
            hub: Some(("hub".to_owned(), Digest::of(b"CA"))),
        };
        let bytes = |invitation: &Invitation| {
            URL_SAFE_NO_PAD.decode(&invitation.to_string()[INVITATION_PREFIX.len()..]).unwrap()
        };
        for older in [sample_invitation(), Invitation { addresses: vec!["dc1".into()], ..sample_invitation() }] {
            let newer = Invitation { membership: Some(membership.clone()), ..older.clone() };
            assert_eq!(bytes(&newer)[0], bytes(&older)[0]);
            assert!(bytes(&newer)[1 + CHECKSUM_BYTES..].starts_with(&bytes(&older)[1 + CHECKSUM_BYTES..]));
            assert_eq!(Invitation::parse(&newer.to_string()), Ok(newer));
        }
    }

    #[test]
    fn the_error_for_an_invitation_in_a_newer_format_mentions_a_newer_lictor() {
        let line = format!("{INVITATION_PREFIX}{}", URL_SAFE_NO_PAD.encode([VERSION + 1, 1, 2, 3]));
        assert!(Invitation::parse(&line).unwrap_err().to_string().contains("newer lictor"));
    }

    proptest! {
        #[test]
        fn an_invitation_with_any_changed_character_is_rejected(at in 0..100_usize, letter in "[a-zA-Z0-9_-]") {
            let line = sample_invitation().to_string();
            let at = INVITATION_PREFIX.len() + at;
            let changed = format!("{}{letter}{}", &line[..at], &line[at + 1..]);
            prop_assert!(changed == line || Invitation::parse(&changed).is_err());
        }
    }
}
