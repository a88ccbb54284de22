//! Decides which agent may get which certificate from the built-in CA.
//!
//! | The agent presents | The agent gets |
//! |---|---|
//! | An invitation | A certificate for one node, with the role that the invitation names |
//! | A signature by the key of a client certificate that came from an invitation | A renewal of that certificate |
//! | `auto_encrypt`, with `node:write` if ACLs are enabled | A client certificate, and optionally one for HTTPS |

use super::enrollment::{AlternativeNames, NameError, check_node_name};
use super::identity::{Principal, SubjectAltName};
use crate::acl::rights::Permissions;
use crate::acl::{Access, Resource};

/// The URI that marks certificates from `auto_encrypt`. Such a certificate cannot authorize its own renewal. Otherwise,
/// an agent could keep renewing the certificate after the agent's ACL token has become invalid.
pub const AUTO_ENCRYPT_URI: &str = "lictor:auto-encrypt";

/// Why an agent may not get the certificate that it requested.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EligibilityError {
    /// The node name or an alternative name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A server certificate was requested without an invitation.
    #[error("a server certificate requires an invitation: run `lictor invite -server`")]
    ServerNeedsInvitation,
    /// A client agent requested the node name of a server.
    #[error("the node name {0} belongs to a server, so a client agent cannot use that name: choose another node name")]
    NameOfServer(String),
    /// The agent has no credential, and `auto_encrypt` is disabled.
    #[error("an agent needs an invitation to get a certificate: run `lictor invite` on a cluster member")]
    NeedsInvitation,
    /// The agent's token lacks `node:write` on the requested node name.
    #[error(
        "Permission denied: auto_encrypt requires node:write on {0:?}; set acl.tokens.agent to a token with that \
         permission"
    )]
    NeedsNodeWrite(String),
    /// The certificate to renew was not issued to this node.
    #[error(
        "cannot renew the certificate because it was not issued to node {0}: rejoin the node with a new invitation \
         from `lictor invite`"
    )]
    OtherOwner(String),
}

/// The role and the names that an agent requests.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// The node name.
    pub node: &'a str,
    /// Whether the agent requests a server certificate.
    pub is_server: bool,
    /// Whether the request includes an invitation, valid or not.
    pub has_invitation: bool,
    /// The additional names for an HTTPS certificate.
    pub https: Option<&'a AlternativeNames>,
}

/// The settings of the server that receives a certificate request.
#[derive(Clone, Copy, Debug)]
pub struct IssuingPolicy<'a> {
    /// The datacenter.
    pub datacenter: &'a str,
    /// The domain of the names in certificates.
    pub domain: &'a str,
    /// Whether `auto_encrypt.allow_tls` is set.
    pub allows_auto_encrypt: bool,
    /// Whether the server's own certificate comes from `cert_file`.
    pub has_certificate_file: bool,
}

impl IssuingPolicy<'_> {
    /// Checks the requested role and names. Call this method before an invitation is redeemed.
    ///
    /// # Errors
    /// The agent is not allowed to have the requested role or one of the requested names.
    pub fn check_applicant<'a>(
        &self,
        Applicant { node, is_server, has_invitation, https }: Applicant<'_>,
        server_names: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), EligibilityError> {
        check_node_name(node)?;
        // A request for a server certificate always needs an invitation. Renewals never reach this check: a server has
        // access to the CA, and issues its next certificate itself.
        if is_server && !has_invitation {
            return Err(EligibilityError::ServerNeedsInvitation);
        }
        if !is_server && server_names.into_iter().any(|name| name.eq_ignore_ascii_case(node)) {
            return Err(EligibilityError::NameOfServer(node.to_owned()));
        }
        Ok(https.map_or(Ok(()), |names| names.check(self.datacenter, self.domain))?)
    }

    /// Whether the agent's current certificate is sufficient to authorize a renewal. `certificate_names` are the names
    /// in that certificate. If the result is false, the renewal must be authorized like a new `auto_encrypt` request.
    ///
    /// # Errors
    /// The certificate was not issued to the client agent `node`.
    pub fn can_renew_with_certificate(
        &self,
        node: &str,
        certificate_names: &[String],
    ) -> Result<bool, EligibilityError> {
        let owner = Principal::of(
            certificate_names.iter().map(|name| SubjectAltName::from(&**name)),
            self.domain,
            self.datacenter,
        );
        if owner
            != (Principal::Client { datacenter: self.datacenter.to_ascii_lowercase(), node: Some(node.to_owned()) })
        {
            return Err(EligibilityError::OtherOwner(node.to_owned()));
        }
        // A certificate from `auto_encrypt` cannot authorize its own renewal. Such a certificate is recognized in two
        // ways:
        //
        // - It contains `AUTO_ENCRYPT_URI`. A certificate stored by version 0.6 lacks that name, so this test is not
        //   enough.
        // - This server has a `cert_file`. Such a server issues no invitations, so it assumes that every client
        //   certificate came from `auto_encrypt`.
        Ok(!self.has_certificate_file && !certificate_names.iter().any(|name| name == AUTO_ENCRYPT_URI))
    }

    /// Checks that an agent may get a certificate without an invitation.
    ///
    /// # Errors
    /// `auto_encrypt` is disabled.
    pub fn check_auto_encrypt_enabled(&self) -> Result<(), EligibilityError> {
        if self.allows_auto_encrypt { Ok(()) } else { Err(EligibilityError::NeedsInvitation) }
    }
}

/// Checks the token of an `auto_encrypt` request. `permissions` is `None` if ACLs are disabled.
///
/// # Errors
/// The token lacks `node:write` on `node`.
pub fn check_auto_encrypt_token(node: &str, permissions: Option<&Permissions>) -> Result<(), EligibilityError> {
    match permissions.is_none_or(|permissions| permissions.allows(Access::Write, Resource::Node(node))) {
        true => Ok(()),
        false => Err(EligibilityError::NeedsNodeWrite(node.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{rights, rules};

    const POLICY: IssuingPolicy<'static> =
        IssuingPolicy { datacenter: "dc1", domain: "consul", allows_auto_encrypt: false, has_certificate_file: false };
    const CLIENT: Applicant<'static> = Applicant { node: "till", is_server: false, has_invitation: false, https: None };

    fn client_certificate_names(datacenter: &str, node: &str) -> Vec<String> {
        vec![format!("{node}.client.{datacenter}.consul")]
    }

    #[test]
    fn a_server_certificate_requires_an_invitation() {
        let server = Applicant { is_server: true, ..CLIENT };
        assert_eq!(POLICY.check_applicant(server, []), Err(EligibilityError::ServerNeedsInvitation));
        assert_eq!(POLICY.check_applicant(Applicant { has_invitation: true, ..server }, ["till"]), Ok(()));
    }

    #[test]
    fn a_client_cannot_use_the_node_name_of_a_server_in_any_letter_case() {
        assert_eq!(POLICY.check_applicant(CLIENT, ["one"]), Ok(()));
        assert_eq!(POLICY.check_applicant(CLIENT, ["TILL"]), Err(EligibilityError::NameOfServer("till".to_owned())));
    }

    #[test]
    fn an_https_certificate_cannot_have_the_dns_name_of_a_server() {
        let names = AlternativeNames { dns_names: vec!["server.dc1.consul".to_owned()], addresses: Vec::new() };
        let result = POLICY.check_applicant(Applicant { https: Some(&names), ..CLIENT }, []);
        assert!(matches!(result, Err(EligibilityError::Name(NameError::ReservedDnsName(_)))), "{result:?}");
    }

    #[test]
    fn a_certificate_authorizes_a_renewal_only_for_its_own_node_and_datacenter() {
        assert_eq!(POLICY.can_renew_with_certificate("till", &client_certificate_names("dc1", "till")), Ok(true));
        for names in [client_certificate_names("dc1", "other"), client_certificate_names("dc2", "till")] {
            assert_eq!(
                POLICY.can_renew_with_certificate("till", &names),
                Err(EligibilityError::OtherOwner("till".to_owned()))
            );
        }
    }

    #[test]
    fn a_certificate_from_auto_encrypt_does_not_authorize_its_own_renewal() {
        let mut names = client_certificate_names("dc1", "till");
        assert_eq!(
            IssuingPolicy { has_certificate_file: true, ..POLICY }.can_renew_with_certificate("till", &names),
            Ok(false)
        );
        names.push(AUTO_ENCRYPT_URI.to_owned());
        assert_eq!(POLICY.can_renew_with_certificate("till", &names), Ok(false));
    }

    #[test]
    fn auto_encrypt_requires_node_write_if_acls_are_enabled() {
        assert_eq!(POLICY.check_auto_encrypt_enabled(), Err(EligibilityError::NeedsInvitation));
        assert_eq!(IssuingPolicy { allows_auto_encrypt: true, ..POLICY }.check_auto_encrypt_enabled(), Ok(()));
        let token = Permissions::new(
            rules::parse(r#"node "till" { policy = "write" }"#, rules::RuleSyntax::Current).unwrap(),
            rights::DefaultPolicy::Deny,
        );
        assert_eq!([None, Some(&token)].map(|token| check_auto_encrypt_token("till", token)), [Ok(()), Ok(())]);
        let denied = Err(EligibilityError::NeedsNodeWrite("other".to_owned()));
        assert_eq!(check_auto_encrypt_token("other", Some(&token)), denied);
    }
}
