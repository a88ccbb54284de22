//! The server side of enrollment: authorizes a certificate request, and signs the certificate.
//!
//! | credential | certificate |
//! |---|---|
//! | an invitation | the role that the invitation names, for one node |
//! | the signature of an invited client's certificate | the same client |
//! | `auto_encrypt`, with `node:write` if ACLs are enabled | a client, and optionally an HTTPS certificate |

use agent_cluster::acl::DENIED;
use agent_cluster::ca::{EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential, names, validity};
use agent_cluster::gossip::encode_key;
use agent_core::acl::{Access, Resource};
use agent_core::ca::enrollment::{AlternativeNames, Refusal, check_node_name, invite, readmit};
use agent_core::ca::identity::{Name, Principal};
use agent_core::digest::Digest;
use agent_core::state::document::Content;
use agent_core::state::{Command, Reply, State};
use agent_tls::issue::{Names, SigningCa};
use agent_tls::names_of_signer;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::ServerApi;
use crate::read::{Consistency, barrier};

/// The URI that marks certificates from `auto_encrypt`. Such a certificate cannot authorize its own renewal, because it
/// would then outlive the ACL token.
const AUTO_ENCRYPT_URI: &str = "lictor:auto-encrypt";

/// The credential that authorized a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credential {
    Invitation,
    Certificate,
    AutoEncrypt,
}

/// Answers an [`EnrollRequest`] with an [`EnrollResponse`].
///
/// # Errors
/// The reason why no certificate was issued, which the requesting agent logs.
pub async fn answer(api: &ServerApi, request: &[u8]) -> Result<Vec<u8>, String> {
    let request: EnrollRequest = serde_json::from_slice(request)
        .map_err(|error| format!("could not decode the certificate request: {error}"))?;
    let public_key = STANDARD
        .decode(&request.public_key)
        .map_err(|error| format!("could not decode the public key in the certificate request: {error}"))?;
    check_request(api, &request)?;
    // The invitation or token may have been created so recently that this server has not applied it yet.
    barrier(api, Consistency::Default).await.map_err(|error| error.to_string())?;
    let authority = api.store.read(|state| issuer(state, &request)).ok_or("this datacenter has no built-in CA")?;
    let credential = authorize(api, &authority.certificate, &request, &public_key).await?;

    let signer = SigningCa::read(authority.certificate.as_bytes(), authority.private_key.as_bytes())
        .map_err(|error| error.to_string())?;
    let mut names = names(&request.node, request.server, &api.identity.datacenter, &api.identity.domain);
    let (mut gossip_keys, mut https_chain) = (Vec::new(), None);
    match credential {
        Credential::Invitation => {
            let keys = api.gossip.inspect(|machine| machine.keys().keys().map(encode_key).collect()).await;
            gossip_keys = keys.map_err(|error| error.to_string())?;
        }
        Credential::Certificate => {}
        Credential::AutoEncrypt => {
            names.uris.push(AUTO_ENCRYPT_URI.to_owned());
            if let Some(alternative) = &request.https {
                // A failure of the mesh CA must not cut the client off from the servers.
                let signed = sign_for_https(api, &signer, &public_key, names.clone(), alternative).await;
                let warn =
                    |error: &String| tracing::warn!(node = request.node, error, "could not issue an HTTPS certificate");
                https_chain = signed.inspect_err(warn).ok();
            }
        }
    }
    let validity = validity(api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    let certificate = signer.sign(&public_key, &names, validity).map_err(|error| error.to_string())?;
    tracing::info!(node = request.node, server = request.server, ?credential, "issued a certificate");
    let answer = EnrollResponse { certificate, authority: authority.certificate, gossip_keys, https_chain };
    serde_json::to_vec(&answer).map_err(|error| error.to_string())
}

/// Returns the CA that signs a request. A client pins its CA, so the client renews with that CA even after a snapshot
/// restore has replaced the CA.
fn issuer(state: &State, request: &EnrollRequest) -> Option<agent_core::ca::enrollment::AgentCa> {
    let chain = request.renewal.as_ref().map_or("", |renewed| &renewed.certificate);
    let former = state.former_cas().into_iter().find(|former| chain.ends_with(&former.certificate));
    former.or_else(|| state.authority())
}

/// Rejects roles and names that the requesting agent may not have. This runs before an invitation is redeemed.
fn check_request(api: &ServerApi, request: &EnrollRequest) -> Result<(), String> {
    let EnrollRequest { node, server, invitation, https, .. } = request;
    check_node_name(node).map_err(|error| error.to_string())?;
    // Servers renew their certificates themselves.
    if *server && invitation.is_none() {
        return Err("a server certificate requires an invitation: run `lictor invite -server`".to_owned());
    }
    if !server && api.consensus.servers().iter().any(|known| known.node.eq_ignore_ascii_case(node)) {
        return Err(format!(
            "the node name {node} belongs to a server, so a client agent cannot use that name: choose another node name"
        ));
    }
    let Some(names) = https else { return Ok(()) };
    names.check(&api.identity.datacenter, &api.identity.domain).map_err(|error| error.to_string())
}

async fn authorize(
    api: &ServerApi,
    authority: &str,
    request: &EnrollRequest,
    public_key: &[u8],
) -> Result<Credential, String> {
    if let Some(invited) = &request.invitation {
        return redeem(api, invited, request, Digest::of(public_key)).await.map(|()| Credential::Invitation);
    }
    let credential = match &request.renewal {
        Some(renewed) if is_invited_client(api, authority, renewed, &request.node, public_key)? => {
            Credential::Certificate
        }
        _ => authorize_auto_encrypt(api, request).await.map(|()| Credential::AutoEncrypt)?,
    };
    check_not_revoked(api, &request.node).map(|()| credential)
}

async fn authorize_auto_encrypt(api: &ServerApi, request: &EnrollRequest) -> Result<(), String> {
    if !api.servers.tls().settings().gives_certificates {
        return Err(
            "an agent needs an invitation to get a certificate: run `lictor invite` on a cluster member".to_owned()
        );
    }
    let resolved = api.access.resolve(&api.store, &request.token).await.map_err(|unknown| unknown.to_string())?;
    match resolved.is_none_or(|resolved| resolved.rights.allows(Access::Write, Resource::Node(&request.node))) {
        true => Ok(()),
        false => Err(format!(
            "{DENIED}: auto_encrypt requires node:write on {:?}; set acl.tokens.agent to a token with that permission",
            request.node
        )),
    }
}

fn check_not_revoked(api: &ServerApi, node: &str) -> Result<(), String> {
    if api.store.read(|state| state.is_revoked(node)) { Err(Refusal::Revoked.to_string()) } else { Ok(()) }
}

/// Redeems an invitation, and records its use.
async fn redeem(
    api: &ServerApi,
    invited: &InvitationCredential,
    request: &EnrollRequest,
    key: Digest,
) -> Result<(), String> {
    loop {
        let known = api.store.read(|state| state.invitation(invited.id)).ok_or(Refusal::Unknown.to_string())?;
        let now_ms = api.env.clock.wall_ms();
        let used = known.content.known.redeem(&invited.secret, (&request.node, key), request.server, now_ms);
        // Only the first use of an invitation lifts a node's revocation.
        let Some(used) = used.map_err(|refusal| refusal.to_string())? else {
            return check_not_revoked(api, &request.node);
        };
        let content = Content { known: used, ..known.content };
        let ops = vec![invite(invited.id, &content, known.index), readmit(&request.node)];
        let applied = api.write(Command::Documents(ops)).await.map_err(|error| error.to_string())?;
        match applied.reply {
            Reply::Bool(false) => barrier(api, Consistency::Default).await.map_err(|error| error.to_string())?,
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
) -> Result<bool, String> {
    let signature = STANDARD
        .decode(&renewed.signature)
        .map_err(|error| format!("could not decode the signature in the renewal request: {error}"))?;
    let names =
        names_of_signer(authority, &renewed.certificate, public_key, &signature).map_err(|error| error.to_string())?;
    let (datacenter, domain) = (&api.identity.datacenter, &api.identity.domain);
    let owner = Principal::of(names.iter().map(|name| Name::from(&**name)), domain, datacenter);
    if owner != (Principal::Client { datacenter: datacenter.to_ascii_lowercase(), node: Some(node.to_owned()) }) {
        return Err(format!(
            "cannot renew the certificate because it was not issued to node {node}: rejoin the node with a new \
             invitation from `lictor invite`"
        ));
    }
    // Certificates from 0.6 have no marker, but servers with a cert_file invite no agents.
    Ok(api.servers.tls().settings().cert_file.is_empty() && !names.iter().any(|name| name == AUTO_ENCRYPT_URI))
}

/// Signs an HTTPS certificate. Uses the mesh CA if there is a mesh, so that the roots from `/v1/connect/ca/roots`
/// verify the certificate, as in Consul.
async fn sign_for_https(
    api: &ServerApi,
    agent_ca: &SigningCa,
    public_key: &[u8],
    mut names: Names,
    alternative: &AlternativeNames,
) -> Result<String, String> {
    names.dns_names.extend_from_slice(&alternative.dns_names);
    names.addresses.push(std::net::Ipv6Addr::LOCALHOST.into());
    names.addresses.extend(&alternative.addresses);
    let (now_ms, lifetime) = (api.env.clock.wall_ms(), api.limits.certificate_lifetime);
    if api.mesh_authority.is_some() {
        let mesh = api.mesh_ca().get_or_create().await.map_err(|error| error.to_string())?.content.known;
        let root = mesh.active().ok_or("the mesh CA has no active root certificate")?;
        // A replaced root stays trusted for one leaf TTL.
        let lifetime = lifetime.min(std::time::Duration::from_millis(mesh.leaf_ttl_ms()));
        let signer = SigningCa::read(root.certificate.as_bytes(), root.private_key.as_bytes())
            .map_err(|error| error.to_string())?;
        return Ok(signer.sign(public_key, &names, validity(now_ms, lifetime)).map_err(|error| error.to_string())?
            + root.cross_signed.as_str());
    }
    agent_ca.sign(public_key, &names, validity(now_ms, lifetime)).map_err(|error| error.to_string())
}
