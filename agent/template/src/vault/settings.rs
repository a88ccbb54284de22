//! The `vault` block, with the `VAULT_*` environment variables as its defaults.

use std::fmt;
use std::time::Duration;

use agent_api::TlsConfig;
use agent_compat::go::parse_bool;

use super::endpoint::Endpoint;
use crate::config_block::ConfigBlock;
use crate::consul::{RetryPolicy, parse_retry_block};

/// Where Kubernetes mounts the token of a pod's service account.
const SERVICE_ACCOUNT_TOKEN_FILE: &str = "/run/secrets/kubernetes.io/serviceaccount/token";

/// How to reach Vault, and when to refresh secrets.
#[derive(Clone, Debug, PartialEq)]
pub struct VaultSettings {
    pub(super) endpoint: Endpoint,
    pub(super) tls: TlsConfig,
    /// CA certificates in PEM format, or empty.
    pub(super) ca_pem: String,
    pub(super) namespace: Option<String>,
    pub(super) user_agent: Option<String>,
    /// The Vault token, or the service account token for `login`.
    pub(super) token: TokenSource,
    pub(super) login: Option<KubernetesLogin>,
    /// Whether the configured token is a wrapping token.
    pub(super) unwrap_token: bool,
    pub(super) renew_token: bool,
    /// The refresh interval of secrets without a lease.
    pub(super) default_lease_duration: Duration,
    /// A non-renewable secret is replaced after this fraction of its lifetime.
    pub(super) lease_renewal_threshold: f64,
    pub(crate) retry: RetryPolicy,
}

/// A login with Vault's Kubernetes auth method.
#[derive(Clone, Debug, PartialEq)]
pub struct KubernetesLogin {
    pub role: String,
    /// The path at which the auth method is enabled.
    pub mount: String,
}

/// Where the token comes from.
#[derive(Clone, PartialEq)]
pub enum TokenSource {
    /// A token from the configuration or the environment. Empty if a proxy adds the token.
    Fixed(String),
    /// A file that another process may rewrite.
    File(String),
}

/// Formats the source without revealing the token.
impl fmt::Debug for TokenSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenSource::Fixed(_) => out.write_str("Fixed(hidden)"),
            TokenSource::File(path) => write!(out, "File({path})"),
        }
    }
}

impl VaultSettings {
    /// Decodes the `vault` block. Returns `None` if Vault is disabled or no address is set.
    pub(crate) fn decode(mut block: ConfigBlock) -> Result<Option<VaultSettings>, String> {
        let enabled = block.take_bool("enabled")?.unwrap_or(true);
        let address = string_setting_or_env(&mut block, "address", "VAULT_ADDR")?;
        let mut ssl = block.take_block("ssl")?.unwrap_or_default();
        let ca_pem = string_setting_or_env(&mut ssl, "ca_cert_bytes", "VAULT_CACERT_BYTES")?.unwrap_or_default();
        let (tls, https) = decode_ssl_block(ssl)?;
        let file = string_setting_or_env(&mut block, "vault_agent_token_file", "")?;
        let fixed = string_setting_or_env(&mut block, "token", "VAULT_TOKEN")?;
        let (token, login, renews_by_default) = match (file, fixed, decode_kubernetes_login(&mut block)?) {
            (Some(file), ..) => (TokenSource::File(file), None, false),
            (None, None, Some((login, source))) => (source, Some(login), true),
            (None, token, _) => {
                let token = token.or_else(|| address.as_ref().and_then(|_| read_vault_cli_token())).unwrap_or_default();
                (TokenSource::Fixed(token.trim().to_owned()), None, !token.is_empty())
            }
        };
        let threshold = block.take_string("lease_renewal_threshold")?.map_or(Ok(0.9), |text| text.parse::<f64>());
        let settings = VaultSettings {
            endpoint: Endpoint::default(),
            tls,
            ca_pem,
            namespace: string_setting_or_env(&mut block, "namespace", "VAULT_NAMESPACE")?,
            user_agent: string_setting_or_env(&mut block, "client_user_agent", "")?,
            token,
            login,
            unwrap_token: bool_setting_or_env(&mut block, "unwrap_token", "VAULT_UNWRAP_TOKEN")?.unwrap_or(false),
            renew_token: bool_setting_or_env(&mut block, "renew_token", "VAULT_RENEW_TOKEN")?
                .unwrap_or(renews_by_default),
            default_lease_duration: match block.take_duration("default_lease_duration")? {
                None | Some(Duration::ZERO) => Duration::from_secs(300),
                Some(duration) => duration.max(Duration::from_secs(1)),
            },
            lease_renewal_threshold: threshold
                .ok()
                .filter(|fraction| *fraction > 0.0 && *fraction <= 1.0)
                .ok_or("vault.lease_renewal_threshold must be a number greater than 0 and at most 1")?,
            retry: parse_retry_block(&mut block)?,
        };
        // Ignore these settings, which only tune consul-template's own Vault client.
        drop((block.take_block("transport")?, block.take_string("grace")?));
        block.finish()?;
        let Some(address) = address.filter(|_| enabled) else { return Ok(None) };
        let endpoint = Endpoint::parse(&address, https).map_err(|error| format!("vault.address: {error}"))?;
        Ok(Some(VaultSettings { endpoint, ..settings }))
    }
}

/// Decodes the `k8s_*` settings into a login and the source of the service account token. Returns `None` if the
/// settings name no role.
fn decode_kubernetes_login(block: &mut ConfigBlock) -> Result<Option<(KubernetesLogin, TokenSource)>, String> {
    let role = string_setting_or_env(block, "k8s_auth_role_name", "VAULT_K8S_AUTH_ROLE_NAME")?;
    let mount = string_setting_or_env(block, "k8s_service_mount_path", "VAULT_K8S_SERVICE_MOUNT_PATH")?;
    let file = string_setting_or_env(block, "k8s_service_account_token_path", "VAULT_K8S_SERVICE_ACCOUNT_TOKEN_PATH")?;
    let source = match string_setting_or_env(block, "k8s_service_account_token", "VAULT_K8S_SERVICE_ACCOUNT_TOKEN")? {
        Some(token) => TokenSource::Fixed(token.trim().to_owned()),
        None => TokenSource::File(file.unwrap_or_else(|| SERVICE_ACCOUNT_TOKEN_FILE.to_owned())),
    };
    Ok(role.map(|role| (KubernetesLogin { role, mount: mount.unwrap_or_else(|| "kubernetes".to_owned()) }, source)))
}

/// Decodes the `ssl` block. Also returns whether an address without a scheme uses TLS.
fn decode_ssl_block(mut block: ConfigBlock) -> Result<(TlsConfig, bool), String> {
    let https = block.take_bool("enabled")?.unwrap_or(true);
    let skips_by_default =
        non_empty_env_variable("VAULT_SKIP_VERIFY").and_then(|value| parse_bool(&value)) == Some(true);
    let client_cert = string_setting_or_env(&mut block, "cert", "VAULT_CLIENT_CERT")?.unwrap_or_default();
    let tls = TlsConfig {
        ca_file: string_setting_or_env(&mut block, "ca_cert", "VAULT_CACERT")?.unwrap_or_default(),
        ca_path: string_setting_or_env(&mut block, "ca_path", "VAULT_CAPATH")?.unwrap_or_default(),
        // One file may contain both the certificate and the key.
        client_key: string_setting_or_env(&mut block, "key", "VAULT_CLIENT_KEY")?
            .unwrap_or_else(|| client_cert.clone()),
        client_cert,
        server_name: string_setting_or_env(&mut block, "server_name", "VAULT_TLS_SERVER_NAME")?.unwrap_or_default(),
        skip_verify: block.take_bool("verify")?.map_or(skips_by_default, |verify| !verify),
    };
    block.finish()?;
    Ok((tls, https))
}

fn string_setting_or_env(block: &mut ConfigBlock, key: &'static str, fallback: &str) -> Result<Option<String>, String> {
    // Replace the usual error message, because it would quote the value, which may be secret.
    let value = block.take_string(key).map_err(|_| format!("{} must be a string", block.full_key_name(key)))?;
    Ok(value.filter(|value| !value.is_empty()).or_else(|| non_empty_env_variable(fallback)))
}

fn bool_setting_or_env(block: &mut ConfigBlock, key: &'static str, fallback: &str) -> Result<Option<bool>, String> {
    Ok(block.take_bool(key)?.or_else(|| parse_bool(&non_empty_env_variable(fallback)?)))
}

fn non_empty_env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the token that `vault login` saves in the home directory.
fn read_vault_cli_token() -> Option<String> {
    super::token::read_token_file(&format!("{}/.vault-token", non_empty_env_variable("HOME")?)).ok()
}
