//! `/v1/connect/ca`: the roots and configuration of the mesh CA, which is created on first use.

use agent_core::mesh::authority::{Authority, Kept, Root, put};
use agent_core::mesh::ca_config;
use agent_core::state::document::Content;
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::state::{Answer, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{first_value, member_of, text_of};
use agent_http::message::{ApiError, Request, Response};
use agent_tls::issue::mesh::marks;
use hyper::StatusCode;
use serde_json::{Map, Value, json};

use super::root::{CERTIFICATE, KEY, new_root};
use super::{overtaken, write};
use crate::ServerApi;
use crate::import_id::import_id;
use crate::read::{Found, ReadOptions, read};
use crate::routes::{Reach, Route, route};
use crate::view::time;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/connect/ca/roots" => roots).open().reaching(Reach::Peers),
    route!(GET "/v1/agent/connect/ca/roots" => roots).open().reaching(Reach::Here),
    route!(GET "/v1/connect/ca/configuration" => configuration).needs(Access::Write, Resource::Operator),
    route!(PUT "/v1/connect/ca/configuration" => configure).needs(Access::Write, Resource::Operator),
];

/// What is said where there is no mesh: Consul's words, and what to do.
const NOT_ENABLED: &str =
    "Connect must be enabled in order to use this endpoint: set connect { enabled = true } on the servers";

/// The member that the authority keeps for whoever sets it, and shows again as its state.
const STATE: &str = "test_state";

/// The authority, made now if there is none.
///
/// # Errors
/// It can't be written down.
pub async fn authority(api: &ServerApi) -> Result<Kept, ApiError> {
    if api.limits.mesh.connect_disabled {
        return Err(ApiError::internal(NOT_ENABLED));
    }
    if let Some(kept) = api.store.read(State::mesh_authority) {
        return Ok(kept);
    }
    let Some(settings) = &api.mesh_authority else { return Err(ApiError::internal(NOT_ENABLED)) };
    let mut config: Map<String, Value> = serde_json::from_str(&settings.0).unwrap_or_default();
    let cluster = config.remove("ClusterID").and_then(|id| Some(id.as_str()?.to_ascii_lowercase()));
    let trust_domain = format!("{}.consul", cluster.unwrap_or_else(|| api.env.uuid()));
    let mut made = Authority { trust_domain, ..Authority::default() };
    let now_ms = api.env.clock.wall_ms();
    let first = new_root(&made, &config, now_ms).map_err(|why| {
        ApiError::internal(format!("could not create the mesh root certificate from connect.ca_config: {why}"))
    })?;
    config.remove(KEY);
    made.config = config;
    made.begin(first, now_ms);
    // Another server may have been quicker.
    write(api, vec![put(&Content::new(made), 0)]).await?;
    api.store
        .read(State::mesh_authority)
        .ok_or_else(|| ApiError::internal("the CA was removed while it was being created: try again"))
}

/// What names of the mesh end in.
///
/// # Errors
/// As [`authority`].
pub(super) async fn trust_domain(api: &ServerApi) -> Result<String, ApiError> {
    authority(api).await.map(|kept| kept.content.known.trust_domain)
}

fn seconds(at_ms: UnixMs) -> String {
    time(at_ms / 1000 * 1000)
}

/// A root as Consul shows it.
fn view(root: &Root, kept: &Kept) -> Value {
    let marks = marks(&root.certificate).ok();
    let of = |part: fn(&agent_tls::issue::mesh::CertificateIds) -> &String| {
        marks.as_ref().map_or("", |marks| part(marks).as_str())
    };
    let vouched = if root.vouched.is_empty() { Value::Null } else { json!([root.vouched]) };
    json!({
        "ID": of(|marks| &marks.id), "Name": "Consul CA Root Cert", "SerialNumber": root.serial,
        "SigningKeyID": of(|marks| &marks.key_id),
        "ExternalTrustDomain": kept.content.known.trust_domain.trim_end_matches(".consul"),
        "NotBefore": seconds(root.from_ms), "NotAfter": seconds(root.until_ms), "RootCert": root.certificate,
        "IntermediateCerts": vouched, "Active": root.trusted_until_ms == 0, "PrivateKeyType": "ec", "PrivateKeyBits": 256,
        "CreateIndex": kept.create_index, "ModifyIndex": kept.modify_index,
    })
}

async fn read_authority(api: &ServerApi, request: &Request) -> Result<Found<Option<Kept>>, ApiError> {
    authority(api).await?;
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::documents(Collection::MeshAuthority)];
    let ask = |state: &State| Answer {
        index: state.documents_changed(Collection::MeshAuthority).max(1),
        value: state.mesh_authority(),
    };
    read(api, &options, topics, ask).await
}

async fn roots(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let found = read_authority(api, request).await?;
    let Some(kept) = &found.value else { return Err(overtaken()) };
    let known = &kept.content.known;
    let now_ms = api.env.clock.wall_ms();
    if request.parameter("pem").is_some_and(|wanted| wanted != "false") {
        let all: String = known.trusted(now_ms).map(|root| root.certificate.as_str()).collect();
        let mut response = found.with_headers(Response::text(StatusCode::OK, all));
        response.set_header("content-type", "application/pem-certificate-chain");
        return Ok(response);
    }
    let views: Vec<Value> = known.trusted(now_ms).map(|root| view(root, kept)).collect();
    let active = views.first().map_or(Value::Null, |root| root["ID"].clone());
    let view = json!({"ActiveRootID": active, "TrustDomain": known.trust_domain, "Roots": views});
    Ok(found.json(api, request, &view))
}

async fn configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let found = read_authority(api, request).await?;
    let Some(kept) = &found.value else { return Err(overtaken()) };
    let mut config: Map<String, Value> =
        [("LeafCertTTL", "72h"), ("IntermediateCertTTL", "8760h"), ("RotationPeriod", "2160h")]
            .map(|(member, value)| (member.to_owned(), value.into()))
            .into_iter()
            .collect();
    config.extend(kept.content.known.config.clone());
    // Earlier versions stored a key that was written as `private_key`.
    config.retain(|name, _| ca_config::canonical_name(name) != Some(KEY));
    let state = config.get(STATE).cloned();
    let view = json!({
        "Provider": "consul", "Config": config, "State": state, "ForceWithoutCrossSigning": false,
        "CreateIndex": kept.create_index, "ModifyIndex": kept.modify_index,
    });
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Takes settings. A key, with or without its certificate, makes a new root.
async fn configure(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decode failed: {why}"));
    let body = first_value(&request.body).map_err(undecoded)?;
    let provider = text_of(&body, "Provider");
    if !matches!(provider, "" | "consul") {
        return Err(ApiError::internal(format!("could not initialize provider: unknown CA provider {provider:?}")));
    }
    let mut config = match member_of(&body, "Config") {
        None => Map::new(),
        Some(Value::Object(config)) => {
            let canonical = |name: &str| ca_config::canonical_name(name).unwrap_or(name).to_owned();
            config.iter().map(|(name, value)| (canonical(name), value.clone())).collect()
        }
        Some(_) => return Err(undecoded("Config must be an object".to_owned())),
    };
    let wrong = |why: String| ApiError::internal(format!("error configuring provider: {why}"));
    ca_config::check(&config).map_err(wrong)?;
    let Kept { mut content, modify_index, .. } = authority(api).await?;
    let is_new = [KEY, CERTIFICATE].iter().any(|member| config.get(*member).is_some_and(|value| *value != ""));
    if is_new {
        if let Some(cluster) = import_id(request)? {
            content.known.trust_domain = format!("{cluster}.consul");
        }
        let now_ms = api.env.clock.wall_ms();
        let next = new_root(&content.known, &config, now_ms).map_err(wrong)?;
        // A supplied certificate may extend the life of the current key.
        let has_certificate = config.get(CERTIFICATE).and_then(Value::as_str).is_some_and(|pem| !pem.is_empty());
        let is_same = content.known.active().is_some_and(|active| match has_certificate {
            true => active.certificate.trim() == next.certificate.trim(),
            false => active.private_key.trim() == next.private_key.trim(),
        });
        if !is_same {
            content.known.begin(next, now_ms);
        }
    }
    config.remove(KEY);
    content.known.config = config;
    if !write(api, vec![put(&content, modify_index)]).await? {
        return Err(overtaken());
    }
    Ok(Response::empty(StatusCode::OK))
}
