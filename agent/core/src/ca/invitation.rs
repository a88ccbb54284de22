//! The text format of an invitation, which lets a new agent or datacenter join.
//!
//! Servers decide whether an invitation is still valid: see [`crate::ca::enrollment`].

use std::fmt;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::plugin::digest::Digest;

/// How every invitation begins.
pub const PREFIX: &str = "lictor-invitation:";

/// The first byte behind the prefix. A later version may write others.
const VERSION: u8 = 1;

/// How much of a digest shows that the line is whole, in bytes.
const CHECK_BYTES: usize = 4;

/// Servers that are named at most: a new agent needs one that answers.
pub const SERVERS_MAX: usize = 5;

/// Where one server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerEndpoint {
    /// Its address.
    pub address: IpAddr,
    /// The port on which it answers agents.
    pub server_port: u16,
    /// The port on which it gossips.
    pub gossip_port: u16,
}

/// What the line says.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The data centre.
    pub datacenter: String,
    /// Its servers, or some of them.
    pub servers: Vec<ServerEndpoint>,
    /// The certificate of the authority that proves them.
    pub authority: Digest,
    /// Which invitation it is.
    pub id: u64,
    /// What proves that whoever comes was invited.
    pub secret: [u8; 16],
}

impl fmt::Debug for Invitation {
    /// Without the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Invitation { datacenter, servers, authority, id, secret: _ } = self;
        write!(f, "invitation {id:x} to {datacenter} by {servers:?}, authority {authority:?}")
    }
}

impl fmt::Display for Invitation {
    /// The line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = postcard::to_allocvec(self).expect("it has no type that is refused");
        let digest = Digest::of(&body);
        let check = &digest.as_bytes()[..CHECK_BYTES];
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode([&[VERSION], check, &body].concat()))
    }
}

impl Invitation {
    /// Reads a line; blanks and line breaks in it don't count, for terminals put them there.
    ///
    /// # Errors
    /// What is wrong with it, and what to do.
    pub fn parse(line: &str) -> Result<Invitation, String> {
        let line: String = line.chars().filter(|letter| !letter.is_whitespace()).collect();
        let incomplete = "the invitation is truncated or corrupted: copy the whole line that `lictor invite` printed";
        let digits = line.strip_prefix(PREFIX).ok_or_else(|| format!("an invitation must start with {PREFIX}"))?;
        let bytes = URL_SAFE_NO_PAD.decode(digits).map_err(|_| incomplete)?;
        match bytes.split_first() {
            Some((&VERSION, rest)) if rest.len() > CHECK_BYTES => {
                let (check, body) = rest.split_at(CHECK_BYTES);
                if Digest::of(body).as_bytes()[..CHECK_BYTES] != *check {
                    return Err(incomplete.to_owned());
                }
                postcard::from_bytes(body).map_err(|_| incomplete.to_owned())
            }
            Some((&version, _)) if version > VERSION => {
                Err("the invitation was created by a newer lictor version: upgrade this agent first".to_owned())
            }
            _ => Err(incomplete.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn invitation() -> Invitation {
        let servers = vec![
            ServerEndpoint { address: IpAddr::from([192, 168, 1, 7]), server_port: 8300, gossip_port: 8301 },
            ServerEndpoint { address: "fd00::7".parse().unwrap(), server_port: 8300, gossip_port: 8301 },
        ];
        Invitation { datacenter: "dc1".to_owned(), servers, authority: Digest::of(b"ca"), id: 7, secret: [9; 16] }
    }

    #[test]
    fn it_is_one_word_that_a_shell_leaves_alone() {
        let line = invitation().to_string();
        assert!(line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_:".contains(&byte)), "{line}");
        assert!(line.len() < 180, "{line}");
        assert_eq!(Invitation::parse(&line), Ok(invitation()));
        assert!(!format!("{:?}", invitation()).contains("9, 9"));
    }

    #[test]
    fn line_breaks_of_a_terminal_do_no_harm_and_missing_ends_are_noticed() {
        let line = invitation().to_string();
        let (first, second) = line.split_at(80);
        assert_eq!(Invitation::parse(&format!("{first}\r\n   {second}\n")), Ok(invitation()));
        for length in PREFIX.len()..line.len() {
            let refused = Invitation::parse(&line[..length]).unwrap_err();
            assert!(refused.contains("truncated"), "{length}: {refused}");
        }
        assert!(Invitation::parse("10.0.0.1").unwrap_err().contains("must start with"));
    }

    #[test]
    fn a_later_version_is_named() {
        let line = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([VERSION + 1, 1, 2, 3]));
        assert!(Invitation::parse(&line).unwrap_err().contains("newer lictor"));
    }

    proptest! {
        #[test]
        fn whatever_is_changed_is_noticed(at in 0..100_usize, letter in "[a-zA-Z0-9_-]") {
            let line = invitation().to_string();
            let at = PREFIX.len() + at;
            let changed = format!("{}{letter}{}", &line[..at], &line[at + 1..]);
            prop_assert!(changed == line || Invitation::parse(&changed).is_err());
        }
    }
}
