//! The server side of enrollment: authorizes a certificate request, and signs the certificate.
//! The rules are in [`agent_core::ca::eligibility`].

use agent_cluster::ServerError;
use agent_cluster::acl::UnknownToken;
use agent_cluster::ca::{
    EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential, agent_certificate_names, validity_from_now,
};
use agent_cluster::gossip::encode_key;
use agent_core::ca::eligibility::{
    AUTO_ENCRYPT_URI, Applicant, EligibilityError, IssuingPolicy, check_auto_encrypt_token,
};
use agent_core::ca::enrollment::{AlternativeNames, Refusal, store_invitation_op, unrevoke_node_op};
use agent_core::digest::Digest;
use agent_core::state::document::Content;
use agent_core::state::{Command, Reply, State};
use agent_tls::issue::{IssueError, Names, ParseError, SigningCa};
use agent_tls::{SignerError, names_of_signer};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::ServerApi;
use crate::read::{Consistency, barrier};

/// Why a server issued no certificate. The requesting agent logs the message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnrollError {
    #[error("could not decode the {part}: {cause}")]
    Malformed { part: &'static str, cause: String },
    #[error(transparent)]
    Ineligible(#[from] EligibilityError),
    #[error("{0}")]
    Refused(Refusal),
    #[error(transparent)]
    UnknownToken(#[from] UnknownToken),
    #[error(transparent)]
    Signature(#[from] SignerError),
    #[error("this datacenter has no built-in CA")]
    NoCa,
    #[error("the mesh CA has no active root certificate")]
    NoMeshRoot,
    #[error(transparent)]
    InvalidCa(#[from] ParseError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error(transparent)]
    Raft(#[from] ServerError),
    #[error("{0}")]
    Unavailable(String),
}

fn malformed_error(part: &'static str, cause: impl ToString) -> EnrollError {
    EnrollError::Malformed { part, cause: cause.to_string() }
}

fn unavailable_error(cause: impl ToString) -> EnrollError {
    EnrollError::Unavailable(cause.to_string())
}

/// The credential that authorized a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credential {
    Invitation,
    Certificate,
    AutoEncrypt,
}

/// Answers an [`EnrollRequest`] with an [`EnrollResponse`].
pub(crate) async fn handle_enroll_request(api: &ServerApi, request: &[u8]) -> Result<Vec<u8>, EnrollError> {
    let request: EnrollRequest =
        serde_json::from_slice(request).map_err(|error| malformed_error("certificate request", error))?;
    let public_key = STANDARD
        .decode(&request.public_key)
        .map_err(|error| malformed_error("public key in the certificate request", error))?;
    let applicant = Applicant {
        node: &request.node,
        is_server: request.server,
        has_invitation: request.invitation.is_some(),
        https: request.https.as_ref(),
    };
    issuing_policy(api)
        .check_applicant(applicant, api.consensus.servers().iter().map(|server| server.node.as_str()))?;
    // The invitation or token may have been created so recently that this server has not applied it yet.
    barrier(api, Consistency::Default).await.map_err(unavailable_error)?;
    let authority = api.store.read(|state| select_signing_ca(state, &request)).ok_or(EnrollError::NoCa)?;
    let credential = authorize(api, &authority.certificate, &request, &public_key).await?;

    let signer = SigningCa::read(authority.certificate.as_bytes(), authority.private_key.as_bytes())?;
    let mut names =
        agent_certificate_names(&request.node, request.server, &api.identity.datacenter, &api.identity.domain);
    let (mut gossip_keys, mut https_chain) = (Vec::new(), None);
    match credential {
        Credential::Invitation => {
            let keys = api.gossip.inspect(|machine| machine.keys().keys().map(encode_key).collect()).await;
            gossip_keys = keys.map_err(unavailable_error)?;
        }
        Credential::Certificate => {}
        Credential::AutoEncrypt => {
            names.uris.push(AUTO_ENCRYPT_URI.to_owned());
            if let Some(alternative) = &request.https {
                // A failure of the mesh CA must not cut the client off from the servers.
                let signed = sign_for_https(api, &signer, &public_key, names.clone(), alternative).await;
                let warn = |error: &EnrollError| tracing::warn!(node = request.node, %error, "could not issue an HTTPS certificate");
                https_chain = signed.inspect_err(warn).ok();
            }
        }
    }
    let validity = validity_from_now(api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    let certificate = signer.sign(&public_key, &names, validity)?;
    tracing::info!(node = request.node, server = request.server, ?credential, "issued a certificate");
    let answer = EnrollResponse { certificate, authority: authority.certificate, gossip_keys, https_chain };
    serde_json::to_vec(&answer).map_err(unavailable_error)
}

/// Returns the CA that signs a request. A client pins its CA, so a renewal uses the client's original CA even if a
/// snapshot restore has replaced it.
fn select_signing_ca(state: &State, request: &EnrollRequest) -> Option<agent_core::ca::enrollment::AgentCa> {
    let chain = request.renewal.as_ref().map_or("", |renewed| &renewed.certificate);
    let former = state.former_cas().into_iter().find(|former| chain.ends_with(&former.certificate));
    former.or_else(|| state.agent_ca())
}

fn issuing_policy(api: &ServerApi) -> IssuingPolicy<'_> {
    let tls = api.servers.tls().settings();
    IssuingPolicy {
        datacenter: &api.identity.datacenter,
        domain: &api.identity.domain,
        allows_auto_encrypt: tls.gives_certificates,
        has_certificate_file: !tls.cert_file.is_empty(),
    }
}

async fn authorize(
    api: &ServerApi,
    authority: &str,
    request: &EnrollRequest,
    public_key: &[u8],
) -> Result<Credential, EnrollError> {
    if let Some(invited) = &request.invitation {
        return redeem_invitation(api, invited, request, Digest::of(public_key)).await.map(|()| Credential::Invitation);
    }
    let credential = match &request.renewal {
        Some(renewed) if is_invited_client(api, authority, renewed, &request.node, public_key)? => {
            Credential::Certificate
        }
        _ => authorize_auto_encrypt(api, request).await.map(|()| Credential::AutoEncrypt)?,
    };
    check_not_revoked(api, &request.node).map(|()| credential)
}

async fn authorize_auto_encrypt(api: &ServerApi, request: &EnrollRequest) -> Result<(), EnrollError> {
    issuing_policy(api).check_auto_encrypt()?;
    let token = api.access.resolve(&api.store, &request.token).await?;
    Ok(check_auto_encrypt_token(&request.node, token.as_ref().map(|token| &token.rights))?)
}

fn check_not_revoked(api: &ServerApi, node: &str) -> Result<(), EnrollError> {
    if api.store.read(|state| state.is_revoked(node)) { Err(EnrollError::Refused(Refusal::Revoked)) } else { Ok(()) }
}

/// Redeems an invitation, and records its use.
async fn redeem_invitation(
    api: &ServerApi,
    invited: &InvitationCredential,
    request: &EnrollRequest,
    key: Digest,
) -> Result<(), EnrollError> {
    loop {
        let known =
            api.store.read(|state| state.invitation(invited.id)).ok_or(EnrollError::Refused(Refusal::Unknown))?;
        let now_ms = api.env.clock.wall_ms();
        let used = known.content.known.redeem(&invited.secret, (&request.node, key), request.server, now_ms);
        // Only the first use of an invitation lifts a node's revocation.
        let Some(used) = used.map_err(EnrollError::Refused)? else {
            return check_not_revoked(api, &request.node);
        };
        let content = Content { known: used, ..known.content };
        let ops = vec![store_invitation_op(invited.id, &content, known.index), unrevoke_node_op(&request.node)];
        let applied = api.server().write(Command::Documents(ops)).await?;
        match applied.reply {
            Reply::Bool(false) => barrier(api, Consistency::Default).await.map_err(unavailable_error)?,
            _ => return Ok(()),
        }
    }
}

/// Verifies that an earlier certificate belongs to this client. Returns whether the client originally enrolled with an
/// invitation.
fn is_invited_client(
    api: &ServerApi,
    authority: &str,
    renewed: &RenewalCredential,
    node: &str,
    public_key: &[u8],
) -> Result<bool, EnrollError> {
    let signature = STANDARD
        .decode(&renewed.signature)
        .map_err(|error| malformed_error("signature in the renewal request", error))?;
    let names = names_of_signer(authority, &renewed.certificate, public_key, &signature)?;
    Ok(issuing_policy(api).authorizes_renewal(node, &names)?)
}

/// Signs an HTTPS certificate. Uses the mesh CA if there is a mesh, so that the roots from `/v1/connect/ca/roots`
/// verify the certificate, as in Consul.
async fn sign_for_https(
    api: &ServerApi,
    agent_ca: &SigningCa,
    public_key: &[u8],
    mut names: Names,
    alternative: &AlternativeNames,
) -> Result<String, EnrollError> {
    names.dns_names.extend_from_slice(&alternative.dns_names);
    names.addresses.push(std::net::Ipv6Addr::LOCALHOST.into());
    names.addresses.extend(&alternative.addresses);
    let (now_ms, lifetime) = (api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    if api.mesh_authority.is_some() {
        let mesh = api.mesh_ca().get_or_create().await.map_err(unavailable_error)?.content.known;
        let root = mesh.active_root().ok_or(EnrollError::NoMeshRoot)?;
        // A replaced root stays trusted for one leaf TTL.
        let lifetime = lifetime.min(std::time::Duration::from_millis(mesh.leaf_ttl_ms()));
        let signer = SigningCa::read(root.certificate.as_bytes(), root.private_key.as_bytes())?;
        return Ok(signer.sign(public_key, &names, validity_from_now(now_ms, lifetime))? + root.cross_signed.as_str());
    }
    Ok(agent_ca.sign(public_key, &names, validity_from_now(now_ms, lifetime))?)
}
