//! Creates and renews the root certificate of the mesh CA.
//!
//! A generated root is renewed with the same key, which the operator may have chosen. A root that the operator supplied
//! is never replaced automatically: servers warn before it expires, and stop signing when it does.

use std::time::Duration;

use agent_core::mesh::authority::{Authority, Kept, Root, put};
use agent_core::mesh::ca_config::{ROOT_TTL_MS, root_ttl_ms};
use agent_core::state::State;
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::watch::Topic;
use agent_http::message::ApiError;
use agent_tls::issue::mesh::{check_root, common_name, cross_sign_root, root};
use agent_tls::issue::{Issued, Validity};
use agent_tls::validity_of;
use serde_json::{Map, Value};

use super::{overtaken, write};
use crate::ServerApi;
use crate::view::time;

/// The setting with a supplied key. It is never shown again.
pub(super) const KEY: &str = "PrivateKey";

/// The setting with a supplied root certificate.
pub(super) const CERTIFICATE: &str = "RootCert";

/// The remedy for an expiring root.
pub(super) const REPLACE: &str = "supply a new RootCert and PrivateKey with `lictor connect ca set-config`";

/// How far a generated root is backdated. Hosts without a clock battery can be years behind.
const BACKDATE_MS: UnixMs = 2 * 365 * 24 * 3600 * 1000;

/// How often the expiry is checked. Polling notices a stepped clock, which a deadline would miss.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Renews the root or warns of its expiry, for as long as it is polled.
pub(super) async fn maintain(api: &ServerApi) {
    loop {
        let changed = api.store.watch(&[Topic::documents(Collection::MeshAuthority)]);
        if let Some(stored) = api.store.read(State::mesh_authority).filter(|_| !api.limits.mesh.connect_disabled) {
            match renewed(api, stored).await {
                Ok(current) => warn_of_expiry(&current.content.known, api.env.clock.wall_ms()),
                Err(error) => tracing::warn!(%error, "could not renew the mesh root certificate"),
            }
        }
        // A timeout and a change both lead to the next check.
        let _ = tokio::time::timeout(CHECK_INTERVAL, changed).await;
    }
}

/// The CA, after renewing a generated root that is due.
///
/// # Errors
/// The new root could not be created or stored.
pub(super) async fn renewed(api: &ServerApi, mut stored: Kept) -> Result<Kept, ApiError> {
    let (authority, now_ms) = (&mut stored.content.known, api.env.clock.wall_ms());
    let is_generated = |root: &Root| common_name(&root.certificate) == Some(generated_name(authority, root.serial));
    let Some(due) = authority.active().filter(|root| authority.root_needs_renewal(now_ms) && is_generated(root)) else {
        return Ok(stored);
    };
    let mut config = authority.config.clone();
    config.remove(CERTIFICATE);
    config.insert(KEY.to_owned(), due.private_key.as_str().into());
    let next = new_root(authority, &config, now_ms).map_err(ApiError::internal)?;
    authority.begin(next, now_ms);
    // If several servers try at once, the index lets one succeed.
    if write(api, vec![put(&stored.content, stored.modify_index)]).await? {
        tracing::info!("renewed the mesh root certificate");
    }
    api.store.read(State::mesh_authority).ok_or_else(overtaken)
}

/// The next root of a CA: the certificate in `config`, or a generated one.
///
/// # Errors
/// The supplied certificate or key is unusable.
pub(super) fn new_root(authority: &Authority, config: &Map<String, Value>, now_ms: UnixMs) -> Result<Root, String> {
    let text = |name: &str| config.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
    let serial = authority.roots.iter().map(|root| root.serial).max().unwrap_or(0) + 1;
    let ttl_ms = root_ttl_ms(config).unwrap_or(ROOT_TTL_MS);
    let validity = Validity { from_ms: now_ms.saturating_sub(BACKDATE_MS), until_ms: now_ms.saturating_add(ttl_ms) };
    let domain = &authority.trust_domain;
    let issued = match (text(CERTIFICATE), text(KEY)) {
        (Some(certificate), Some(key)) => Issued { certificate: certificate.to_owned(), key: key.to_owned() },
        (Some(_), None) => return Err(format!("{CERTIFICATE} needs its {KEY}")),
        (None, key) => root(&generated_name(authority, serial), domain, serial, key, validity)?,
    };
    let (from_ms, until_ms) = validity_of(&issued.certificate).ok_or("RootCert is not a valid PEM certificate")?;
    if until_ms <= now_ms {
        return Err(format!("{CERTIFICATE} expired at {}: supply a current certificate", time(until_ms)));
    }
    if now_ms < from_ms {
        return Err(format!("{CERTIFICATE} is not valid before {}: check the server's clock", time(from_ms)));
    }
    check_root(&issued, Validity { from_ms: now_ms, until_ms })?;
    let previous = authority.active().filter(|root| !root.private_key.is_empty() && now_ms < root.until_ms);
    let cross_signed = previous.map(|previous| {
        let previous = Issued { certificate: previous.certificate.clone(), key: previous.private_key.clone() };
        cross_sign_root(&previous, &issued, domain, Validity { until_ms, ..validity })
    });
    Ok(Root {
        vouched: cross_signed.transpose()?.unwrap_or_default(),
        certificate: issued.certificate,
        private_key: issued.key,
        serial,
        from_ms,
        until_ms,
        trusted_until_ms: 0,
    })
}

/// The common name of a generated root, which also distinguishes it from a supplied one.
fn generated_name(authority: &Authority, serial: u64) -> String {
    format!("lictor mesh {serial} {}", authority.trust_domain.split('-').next().unwrap_or_default())
}

fn warn_of_expiry(authority: &Authority, now_ms: UnixMs) {
    let Some(root) = authority.active().filter(|_| authority.root_needs_renewal(now_ms)) else { return };
    let expiry = time(root.until_ms);
    match now_ms < root.until_ms {
        true => tracing::warn!(expiry, "the mesh root certificate expires soon: {REPLACE}"),
        false => tracing::error!(expiry, "the mesh root certificate has expired: {REPLACE}"),
    }
}
