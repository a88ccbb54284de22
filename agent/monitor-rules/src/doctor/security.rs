//! Checks of certificates, ACLs and encryption.

use super::Severity::{Critical, Warning};
use super::faults::FaultKind;
use super::kind::FindingKind;
use super::{
    AclState, Certificate, CertificateSource, ComponentFailure, Facts, Findings, format_rounded_duration,
    format_truncated_list,
};

/// How far in advance the operator is warned about the expiration of a certificate that must be replaced manually.
const EXPIRY_WARNING_MS: u64 = 30 * 24 * 3_600_000;

/// How far the built-in CA backdates a certificate.
const CERTIFICATE_BACKDATE_MS: u64 = 3_600_000;

pub(super) fn check_certificates(facts: &Facts, findings: &mut Findings<'_>) {
    if facts.lacks_https_certificate {
        findings.of(FindingKind::MissingCertificate).add(
            Critical,
            "HTTPS or encrypted DNS is enabled, but no certificate is loaded.",
            "Set tls.https.cert_file and tls.https.key_file to readable files, and run `lictor reload`.",
        );
    }
    let built_in_root = facts.certificates.iter().find(|it| matches!(it.source, CertificateSource::BuiltInCaRoot));
    for Certificate { name, until_ms, source } in &facts.certificates {
        let (notice_ms, remedy) = match source {
            CertificateSource::File => (EXPIRY_WARNING_MS, "Install a new certificate, and run `lictor reload`."),
            CertificateSource::MeshCa => {
                (EXPIRY_WARNING_MS, "Rotate the mesh root certificate with `lictor connect ca set-config`.")
            }
            CertificateSource::BuiltInCaRoot => (
                EXPIRY_WARNING_MS,
                "Run `lictor operator ca rotate`. Every agent then renews its certificate by itself.",
            ),
            // A certificate that ends with its CA cannot be renewed.
            CertificateSource::BuiltInCa { .. } if built_in_root.is_some_and(|root| root.until_ms <= *until_ms) => {
                continue;
            }
            CertificateSource::BuiltInCa { validity_ms } => (
                validity_ms.saturating_sub(CERTIFICATE_BACKDATE_MS) / 4,
                "The certificate was not renewed on time. Check the agent's log and its connection to the servers. \
                 If this node was revoked with `lictor revoke`, join again with a new invitation.",
            ),
        };
        let distance_ms = until_ms.abs_diff(facts.now_ms);
        if *until_ms <= facts.now_ms {
            findings.of(FindingKind::ExpiringCertificate).about(name).add(
                Critical,
                format!("The {name} expired {} ago.", format_rounded_duration(distance_ms)),
                remedy,
            );
        } else if distance_ms < notice_ms {
            findings.of(FindingKind::ExpiringCertificate).about(name).add(
                Warning,
                format!("The {name} expires in {}.", format_rounded_duration(distance_ms)),
                remedy,
            );
        }
    }
}

pub(super) fn check_acls(facts: &Facts, findings: &mut Findings<'_>) {
    check_api_protection(facts, findings);
    check_default_token(facts, findings);
    check_denied_catalog_writes(facts, findings);
}

fn check_denied_catalog_writes(facts: &Facts, findings: &mut Findings<'_>) {
    let describe = |denials: &[ComponentFailure]| -> Vec<String> {
        denials.iter().map(|ComponentFailure { subject, cause }| format!("{subject} ({cause})")).collect()
    };
    let registrations = describe(&facts.denied_registrations);
    if !registrations.is_empty() {
        let mut message = format!("ACLs deny the catalog update of {}.", format_truncated_list(&registrations));
        if !facts.withdrawn_services.is_empty() {
            let services = format_truncated_list(&facts.withdrawn_services);
            message += &format!(" After a failed check, the agent keeps {services} out of the catalog.");
        }
        findings.of(FindingKind::DeniedRegistrations).listing(&registrations).add(
            Critical,
            message,
            "Register the service or check again with a valid token that has service:write, or node:write for a node \
             check. A definition without a token uses acl.tokens.config_file_service_registration or acl.tokens.default.",
        );
    }
    let remedy = "Set acl.tokens.agent to a valid token that has node:write on this node, such as one created with \
                  `lictor acl token create -node-identity`.";
    if !facts.denied_agent_updates.is_empty() {
        findings.of(FindingKind::InvalidAgentToken).add(
            Critical,
            format!("ACLs deny {}.", format_truncated_list(&describe(&facts.denied_agent_updates))),
            remedy,
        );
    } else if facts.faults_of(FaultKind::AgentToken).next().is_some() {
        findings.of(FindingKind::InvalidAgentToken).add(
            Warning,
            "The agent token has been deleted or has expired.",
            remedy,
        );
    }
}

fn check_default_token(facts: &Facts, findings: &mut Findings<'_>) {
    let exposed = &facts.config.exposed_api;
    if facts.has_default_token && facts.acl == AclState::DefaultDeny && !exposed.is_empty() {
        findings.of(FindingKind::ExposedDefaultToken).listing(exposed).add(
            Warning,
            format!(
                "Any host that reaches the HTTP API on {} gets the permissions of the default token.",
                format_truncated_list(exposed)
            ),
            "Remove acl.tokens.default. Set token in each template, service and watch, and acl.tokens.dns for DNS. Or \
             require client certificates with tls.https.verify_incoming.",
        );
    }
}

fn check_api_protection(facts: &Facts, findings: &mut Findings<'_>) {
    let gap = match facts.acl {
        AclState::DefaultDeny => return,
        AclState::NotBootstrapped => {
            let message = "ACLs are not bootstrapped, so any caller can obtain a management token.";
            return findings.of(FindingKind::AclsNotBootstrapped).add(
                Critical,
                message,
                "Run `lictor acl bootstrap`, and store the token safely.",
            );
        }
        AclState::Disabled => "without ACLs",
        AclState::DefaultAllow => "with the default ACL policy \"allow\"",
    };
    let config = &facts.config;
    if !config.exposed_api.is_empty() {
        findings.of(FindingKind::ExposedApi).listing(&config.exposed_api).add(
            Critical,
            format!("The HTTP API is exposed on {} {gap}.", format_truncated_list(&config.exposed_api)),
            "Set acl.enabled = true and acl.default_policy = \"deny\", or bind the API to 127.0.0.1 with client_addr.",
        );
    }
}

pub(super) fn check_encryption(facts: &Facts, findings: &mut Findings<'_>) {
    if !facts.config.is_networked {
        return;
    }
    if !facts.gossip.is_encrypted {
        findings.of(FindingKind::PlainGossip).add(
            Warning,
            "Gossip is not encrypted, so any host that reaches the gossip port can join.",
            "Generate a gossip key with `lictor keygen`, and set it as `encrypt` on every agent.",
        );
    } else if facts.config.allows_plain_gossip {
        findings.of(FindingKind::UnenforcedGossipKey).add(
            Warning,
            "Gossip encryption is not enforced.",
            "Once every agent has the gossip key, enable encrypt_verify_outgoing and then encrypt_verify_incoming.",
        );
    }
    if !facts.verifies_rpc {
        findings.of(FindingKind::UnverifiedRpc).add(
            Warning,
            "RPC between agents does not require mutual TLS (mTLS).",
            "Set verify_incoming, verify_outgoing and verify_server_hostname in tls.internal_rpc on every agent.",
        );
    }
}
