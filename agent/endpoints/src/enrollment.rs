//! The server side of enrollment: authorizes a certificate request, and signs the certificate.
//! The rules are in [`agent_core::ca::eligibility`] and [`agent_core::ca::node_keys`].

use std::net::IpAddr;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::acl::UnknownToken;
use agent_cluster::ca::server_certificate::path_through_former_cas;
use agent_cluster::ca::{
    EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential, agent_certificate_names, validity_from_now,
};
use agent_cluster::gossip::{decode_key, encode_key};
use agent_core::acl::DefaultPolicy;
use agent_core::ca::eligibility::{
    AUTO_ENCRYPT_URI, Applicant, EligibilityError, IssuingPolicy, check_auto_encrypt_token,
};
use agent_core::ca::enrollment::{AgentCa, AlternativeNames, Refusal, store_invitation_op};
use agent_core::ca::node_keys::{
    CertificateRejection, CertificateToRenew, NodeKey, RequestCredential, admit_node_ops, certificate_issuance_ops,
};
use agent_core::ca::revocation::KeyRotations;
use agent_core::ca::server_names::{ServerNames, remove_foreign_names};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::document::DocumentBody;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_rules::history::{ChangeOrigin, add_history_events};
use agent_gossip::Status;
use agent_tls::issue::{CertificateNames, IssuanceError, ParseError, SigningCa};
use agent_tls::{SignerError, public_key_digest, verify_and_get_signer_names};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::timeout;

use crate::ServerApi;
use crate::read::{Consistency, barrier};

/// How long the holder of a node name may take to accept a connection.
const NAME_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
    Rejected(#[from] CertificateRejection),
    #[error(transparent)]
    UnknownToken(#[from] UnknownToken),
    #[error(transparent)]
    Signature(#[from] SignerError),
    #[error("this datacenter has no built-in CA")]
    NoCa,
    #[error("the mesh CA has no active root certificate")]
    NoMeshRoot,
    #[error("an agent named {node} is running at {address}: choose another name with -node, or stop that agent")]
    NameInUse { node: String, address: IpAddr },
    #[error(transparent)]
    InvalidCa(#[from] ParseError),
    #[error(transparent)]
    Issue(#[from] IssuanceError),
    #[error(transparent)]
    Raft(#[from] ServerError),
    #[error("{0}")]
    Unavailable(String),
}

fn malformed_request_error(part: &'static str, cause: impl ToString) -> EnrollError {
    EnrollError::Malformed { part, cause: cause.to_string() }
}

fn unavailable_error(cause: impl ToString) -> EnrollError {
    EnrollError::Unavailable(cause.to_string())
}

/// Answers an [`EnrollRequest`] with an [`EnrollResponse`].
pub(crate) async fn handle_enroll_request(api: &ServerApi, request: &[u8]) -> Result<Vec<u8>, EnrollError> {
    let request: EnrollRequest =
        serde_json::from_slice(request).map_err(|error| malformed_request_error("certificate request", error))?;
    serde_json::to_vec(&enroll(api, request, false).await?).map_err(unavailable_error)
}

/// Issues a certificate. If `is_admitted_by_hub` is true, the hub has already admitted the client agent, so the agent
/// needs no invitation, token or earlier certificate.
pub(crate) async fn enroll(
    api: &ServerApi,
    request: EnrollRequest,
    is_admitted_by_hub: bool,
) -> Result<EnrollResponse, EnrollError> {
    let public_key = STANDARD
        .decode(&request.public_key)
        .map_err(|error| malformed_request_error("public key in the certificate request", error))?;
    let applicant = Applicant {
        node: &request.node,
        is_server: request.server,
        has_invitation: request.invitation.is_some(),
        https: request.https.as_ref(),
    };
    issuing_policy(api)
        .check_applicant(applicant, api.consensus.servers().iter().map(|server| server.node.as_str()))?;
    // Catch up with the leader first, because the invitation or token may be so new that this server has not applied it
    // yet.
    barrier(api, Consistency::Default).await.map_err(unavailable_error)?;
    let grant =
        if is_admitted_by_hub { RequestCredential::Approval } else { authorize(api, &request, &public_key).await? };
    issue_certificate(api, &request, &public_key, grant).await
}

/// Records the requesting node's public key, and issues its certificate. The caller must already have authorized
/// `request`.
pub(crate) async fn issue_certificate(
    api: &ServerApi,
    request: &EnrollRequest,
    public_key: &[u8],
    grant: RequestCredential,
) -> Result<EnrollResponse, EnrollError> {
    let authority = store_node_key(api, request, Digest::of(public_key), grant).await?;
    let signer = SigningCa::read(authority.certificate.as_bytes(), authority.private_key.as_bytes())?;
    let mut names =
        agent_certificate_names(&request.node, request.server, &api.identity.datacenter, &api.identity.domain);
    let mut gossip_keys = Vec::new();
    if !matches!(grant, RequestCredential::Token) || has_replaced_gossip_key(api, request) {
        let keys = api.gossip.inspect(|machine| machine.keys().keys().map(encode_key).collect()).await;
        gossip_keys = keys.map_err(unavailable_error)?;
    }
    let mut https_chain = None;
    if matches!(grant, RequestCredential::Token) {
        names.uris.push(AUTO_ENCRYPT_URI.to_owned());
        if let Some(requested) = request.https.clone() {
            let alternative = permitted_https_names(api, request, requested).await?;
            // If the mesh CA fails, log the error and continue, because that failure must not cut the client off from
            // the servers.
            let signed = sign_https_certificate(api, &signer, public_key, names.clone(), &alternative).await;
            let warn = |error: &EnrollError| tracing::warn!(node = request.node, %error, "could not issue an HTTPS certificate");
            https_chain = signed.inspect_err(warn).ok();
        }
    }
    let validity = validity_from_now(api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    let certificate = signer.sign(public_key, &names, validity)?;
    let invitation = request.invitation.as_ref().map(|invitation| format!("{:016x}", invitation.id));
    tracing::info!(
        node = request.node,
        server = request.server,
        credential = grant.name(),
        invitation,
        "issued a certificate"
    );
    let hub_cas = api.store.read(|state| {
        state.hubs().filter_map(|(name, hub)| Some((name.to_owned(), hub.cas.first()?.fingerprint()))).collect()
    });
    Ok(EnrollResponse { certificate, authority: authority.certificate, gossip_keys, https_chain, hub_cas })
}

/// Records the requesting node's public key in the replicated state, and returns the CA that will sign the certificate.
/// Writes nothing if `certificate_issuance_ops` requires no change.
async fn store_node_key(
    api: &ServerApi,
    request: &EnrollRequest,
    key: Digest,
    grant: RequestCredential,
) -> Result<AgentCa, EnrollError> {
    let node = NodeKey { node: &request.node, is_server: request.server, key };
    loop {
        let (authority, ops) = api.store.read(|state| {
            let authority = state.agent_ca().ok_or(EnrollError::NoCa)?;
            let ops = certificate_issuance_ops(state, node, &authority, grant, api.env.clock.wall_ms())?;
            Ok::<_, EnrollError>((authority, ops))
        })?;
        if ops.is_empty() || api.server().write_documents(ops).await? {
            return Ok(authority);
        }
    }
}

/// Returns the CA that issued the certificate being renewed. This only looks at the certificate chain, and does not
/// verify the signature.
fn issuer_of(state: &State, renewed: &RenewalCredential) -> Option<AgentCa> {
    let former = state.former_cas().into_iter().find(|former| renewed.certificate.ends_with(&former.certificate));
    former.or_else(|| state.agent_ca())
}

/// Whether an `auto_encrypt` client has presented a gossip key that a revocation has replaced. Its token is then
/// sufficient for the current keys, provided that a request without a token would have been denied.
fn has_replaced_gossip_key(api: &ServerApi, request: &EnrollRequest) -> bool {
    let key = request.former_gossip_key.as_deref().and_then(|key| decode_key(key).ok());
    denies_by_default(api) && key.is_some_and(|key| api.store.read(KeyRotations::of).has_replaced(&key))
}

pub(crate) fn denies_by_default(api: &ServerApi) -> bool {
    api.access.settings.enabled && api.access.settings.default == DefaultPolicy::Deny
}

/// Returns the names that a client may have in its HTTPS certificate, and logs the others.
async fn permitted_https_names(
    api: &ServerApi,
    request: &EnrollRequest,
    mut names: AlternativeNames,
) -> Result<AlternativeNames, EnrollError> {
    let removed = server_names(api).remove_from(&mut names).join(", ");
    if !removed.is_empty() {
        tracing::warn!(
            node = request.node,
            "left {removed} out of a client's HTTPS certificate, because that names a server: \
             correct auto_encrypt.dns_san or ip_san on the client"
        );
    }
    let Some(token) = api.access.resolve(&api.store, &request.token).await? else { return Ok(names) };
    let roster = api.gossip.roster();
    let alive = roster.members.iter().filter(|member| member.status == Status::Alive);
    let members: Vec<_> = alive.map(|member| (&*member.profile.name, member.profile.address.ip())).collect();
    let shared_name = format!("client.{}.{}", api.identity.datacenter, api.identity.domain.trim_end_matches('.'));
    let removed = remove_foreign_names(&mut names, &request.node, &token.rights, &shared_name, &members).join(", ");
    if !removed.is_empty() {
        tracing::warn!(
            node = request.node,
            "left {removed} out of a client's HTTPS certificate, because its agent token does not cover that: give the \
             token node:write on each name in auto_encrypt.dns_san, and on the agent that has an address in ip_san"
        );
    }
    Ok(names)
}

fn server_names(api: &ServerApi) -> ServerNames {
    let mut names = ServerNames::default();
    api.https_tls.certificate_names().iter().for_each(|name| names.add(name));
    for server in api.consensus.servers() {
        names.add_node(&server.node, &api.identity.datacenter, &api.identity.domain);
        names.add(&server.address.ip().to_string());
        if let Some(node) = api.store.read(|state| state.node(&server.node).value) {
            node.tagged_addresses.values().chain([&node.address]).for_each(|address| names.add(address));
        }
    }
    names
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
    request: &EnrollRequest,
    public_key: &[u8],
) -> Result<RequestCredential, EnrollError> {
    let current = api.store.read(State::agent_ca).ok_or(EnrollError::NoCa)?;
    if let Some(invited) = &request.invitation {
        let node = NodeKey { node: &request.node, is_server: request.server, key: Digest::of(public_key) };
        return redeem_invitation(api, invited, node, &current).await.map(|()| RequestCredential::Invitation);
    }
    if let Some(renewed) = &request.renewal
        && let Some(earlier) = verify_invited_client(api, renewed, &request.node, public_key)?
    {
        return Ok(RequestCredential::Renewal(earlier));
    }
    authorize_auto_encrypt(api, request).await.map(|()| RequestCredential::Token)
}

async fn authorize_auto_encrypt(api: &ServerApi, request: &EnrollRequest) -> Result<(), EnrollError> {
    issuing_policy(api).check_auto_encrypt_enabled()?;
    let token = api.access.resolve(&api.store, &request.token).await?;
    Ok(check_auto_encrypt_token(&request.node, token.as_ref().map(|token| &token.rights))?)
}

/// Redeems an invitation, and records its use.
async fn redeem_invitation(
    api: &ServerApi,
    invited: &InvitationCredential,
    node: NodeKey<'_>,
    authority: &AgentCa,
) -> Result<(), EnrollError> {
    loop {
        let known =
            api.store.read(|state| state.invitation(invited.id)).ok_or(EnrollError::Refused(Refusal::Unknown))?;
        let now_ms = api.env.clock.wall_ms();
        let used = known.content.known.redeem(&invited.secret, (node.node, node.key), node.is_server, now_ms);
        // If this node has redeemed the invitation before, `used` is `None`. Stop here in that case. The code below
        // lifts any revocation of the node, and a revoked node must not get back in by reusing its old invitation.
        let Some(used) = used.map_err(EnrollError::Refused)? else { return Ok(()) };
        require_unused_name(api, node).await?;
        let mut ops = api.store.read(|state| admit_node_ops(state, node, authority));
        ops.push(store_invitation_op(invited.id, &DocumentBody { known: used, ..known.content }, known.index));
        let ops = api.store.read(|state| add_history_events(state, ops, &ChangeOrigin::hub(now_ms)));
        if api.server().write_documents(ops).await? {
            return Ok(());
        }
    }
}

/// Fails if another agent of this name responds. Gossip alone does not tell, because it notices a failure late.
async fn require_unused_name(api: &ServerApi, node: NodeKey<'_>) -> Result<(), EnrollError> {
    let roster = api.gossip.roster();
    let holder = roster
        .members
        .iter()
        .find(|member| member.status == Status::Alive && member.profile.name.eq_ignore_ascii_case(node.node));
    if let Some(address) = holder.map(|member| member.profile.address)
        && api.store.read(|state| state.is_name_of_another_key(node))
        && let Ok(Ok(_)) = timeout(NAME_PROBE_TIMEOUT, api.env.network.connect(address)).await
    {
        return Err(EnrollError::NameInUse { node: node.node.to_owned(), address: address.ip() });
    }
    Ok(())
}

/// Verifies that the certificate being renewed belongs to this client, and returns its key and issuer. Returns `None`
/// if the client did not enroll with an invitation, because the certificate then cannot authorize its own renewal.
fn verify_invited_client(
    api: &ServerApi,
    renewed: &RenewalCredential,
    node: &str,
    public_key: &[u8],
) -> Result<Option<CertificateToRenew>, EnrollError> {
    let signature = STANDARD
        .decode(&renewed.signature)
        .map_err(|error| malformed_request_error("signature in the renewal request", error))?;
    let issuer = api.store.read(|state| issuer_of(state, renewed)).ok_or(EnrollError::NoCa)?;
    let names = verify_and_get_signer_names(&issuer.certificate, &renewed.certificate, public_key, &signature)?;
    let leaf = CertificateDer::from_pem_slice(renewed.certificate.as_bytes()).map_err(SignerError::InvalidPem)?;
    let key = public_key_digest(&leaf).ok_or(SignerError::Malformed)?;
    let earlier = CertificateToRenew { key, issuer: Digest::of(&issuer.der()) };
    Ok(issuing_policy(api).can_renew_with_certificate(node, &names)?.then_some(earlier))
}

/// Signs an HTTPS certificate. Uses the mesh CA if there is a mesh, so that the roots from `/v1/connect/ca/roots`
/// verify the certificate, as in Consul.
async fn sign_https_certificate(
    api: &ServerApi,
    agent_ca: &SigningCa,
    public_key: &[u8],
    mut names: CertificateNames,
    alternative: &AlternativeNames,
) -> Result<String, EnrollError> {
    names.dns_names.extend_from_slice(&alternative.dns_names);
    names.addresses.push(std::net::Ipv6Addr::LOCALHOST.into());
    names.addresses.extend(&alternative.addresses);
    let now_ms = api.env.clock.wall_ms();
    let lifetime = api.limits.certificate_lifetime;
    if api.mesh_authority.is_some() {
        let mesh = api.mesh_ca().get_or_create().await.map_err(unavailable_error)?.content.known;
        let root = mesh.active_root().ok_or(EnrollError::NoMeshRoot)?;
        // After a rotation of the mesh CA, the old root stays trusted only for the TTL of a leaf certificate. This
        // certificate must therefore not be valid for longer than that TTL.
        let lifetime = lifetime.min(Duration::from_millis(mesh.leaf_ttl_ms()));
        let signer = SigningCa::read(root.certificate.as_bytes(), root.private_key.as_bytes())?;
        return Ok(signer.sign(public_key, &names, validity_from_now(now_ms, lifetime))? + root.cross_signed.as_str());
    }
    let former = api.store.read(State::former_ca_records);
    let validity = validity_from_now(now_ms, lifetime);
    let cross_signed = path_through_former_cas(&former, agent_ca, validity).map_err(unavailable_error)?;
    Ok(agent_ca.sign(public_key, &names, validity)? + cross_signed.as_str())
}
