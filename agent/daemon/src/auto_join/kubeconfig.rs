//! Finds the Kubernetes API server and the credentials for it: in a kubeconfig file, or in the pod's service account.

use std::env;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use agent_compat::{go, text};
use agent_node_rules::health::spec::TlsOptions;
use agent_render::data_formats::{json, yaml};
use agent_tls::fetch::{Client, parse_url};
use agent_tls::{OwnCertificate, TlsConnector, TrustedRoots};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use url::Url;

const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The kubeconfig fields that are rejected. Ignoring such a field would change the identity or the route of the
/// request.
const UNSUPPORTED_FIELDS: [&str; 7] = ["exec", "auth-provider", "username", "as", "as-uid", "as-groups", "proxy-url"];

/// An API server with its credentials. It has no `Debug`, because it contains a token.
pub(super) struct ApiServer {
    pub url: Url,
    pub client: Client,
    pub token: Option<String>,
}

impl ApiServer {
    /// Finds the API server, using the first source that is available: (1) the file `kubeconfig`, if that path is not
    /// empty; (2) `KUBECONFIG` or `~/.kube/config`; (3) the pod's service account. Performs blocking I/O.
    pub fn find(kubeconfig: &str) -> Result<ApiServer, String> {
        let Some(path) = (!kubeconfig.is_empty()).then(|| kubeconfig.into()).or_else(default_path) else {
            return ApiServer::in_cluster();
        };
        ApiServer::from_file(&path).map_err(|error| format!("could not use the kubeconfig {}: {error}", path.display()))
    }

    fn in_cluster() -> Result<ApiServer, String> {
        let (Ok(host), Ok(port)) = (env::var("KUBERNETES_SERVICE_HOST"), env::var("KUBERNETES_SERVICE_PORT")) else {
            return Err("found no kubeconfig file, and the agent is not in a pod: set kubeconfig=PATH".to_owned());
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let cluster = json!({"server": format!("https://{host}:{port}"), "certificate-authority": "ca.crt"});
        ApiServer::new(&cluster, &json!({"tokenFile": "token"}), Path::new(SERVICE_ACCOUNT_DIRECTORY))
            .map_err(|error| format!("could not use the pod's service account: {error}"))
    }

    fn from_file(path: &Path) -> Result<ApiServer, String> {
        // The parser's message is omitted, because it may quote a credential.
        let config = parse_yaml(&read(path)?).ok_or("the file is not valid YAML")?;
        let section = |kind: &str, name: &Value| {
            let mut entries = config[format!("{kind}s")].as_array().into_iter().flatten();
            let entry = entries.find(|entry| entry["name"] == *name);
            entry.map(|entry| &entry[kind]).ok_or_else(|| format!("the file has no {kind} named {name}"))
        };
        let context = section("context", &config["current-context"])?;
        let user =
            if string_field(context, "user").is_empty() { &Value::Null } else { section("user", &context["user"])? };
        ApiServer::new(section("cluster", &context["cluster"])?, user, path.parent().unwrap_or(Path::new("")))
    }

    /// Creates an `ApiServer` from the `cluster` and `user` sections of a kubeconfig. Paths are relative to
    /// `directory`.
    fn new(cluster: &Value, user: &Value, directory: &Path) -> Result<ApiServer, String> {
        if let Some(field) =
            UNSUPPORTED_FIELDS.iter().find(|field| !(user[**field].is_null() && cluster[**field].is_null()))
        {
            return Err(format!("{field} is not supported: connect directly, with a token or a client certificate"));
        }
        let url = parse_url(string_field(cluster, "server"), false).map_err(|remedy| format!("server {remedy}"))?;
        let mut tls = TlsConnector::default();
        if let Some(pem) = read_pem_field(cluster, "certificate-authority", directory)? {
            let mut roots = TrustedRoots::none();
            roots.add_pem(&pem).map_err(|error| format!("invalid certificate-authority: {error}"))?;
            tls = TlsConnector::trusting(roots);
        }
        if let Some(chain) = read_pem_field(user, "client-certificate", directory)? {
            let key = read_pem_field(user, "client-key", directory)?.unwrap_or_default();
            let identity =
                OwnCertificate::from_pem(&chain, &key).map_err(|_| "invalid client-certificate or client-key")?;
            tls = tls.with_client_certificate(identity);
        }
        let token = match string_field(user, "tokenFile") {
            "" => string_field(user, "token").to_owned(),
            file => read(&directory.join(file))?,
        };
        let tls_options = TlsOptions {
            server_name: string_field(cluster, "tls-server-name").to_owned(),
            skip_verify: cluster["insecure-skip-tls-verify"] == true,
        };
        let token = (!token.is_empty()).then(|| token.trim().to_owned());
        Ok(ApiServer { url, client: Client::with_tls(tls, tls_options), token })
    }
}

/// The first existing file in `KUBECONFIG`, or else `~/.kube/config`.
fn default_path() -> Option<PathBuf> {
    let listed = env::var_os("KUBECONFIG").unwrap_or_default();
    let in_home = env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
    env::split_paths(&listed).chain(in_home).find(|path| path.is_file())
}

fn parse_yaml(text: &str) -> Option<Value> {
    serde_json::from_str(&json::write(&yaml::read(text).ok()?, json::Style::COMPACT).ok()?).ok()
}

fn string_field<'a>(section: &'a Value, field: &str) -> &'a str {
    section[field].as_str().unwrap_or_default()
}

/// The PEM text in `FIELD-data`, or in the file that `FIELD` names.
fn read_pem_field(section: &Value, field: &str, directory: &Path) -> Result<Option<String>, String> {
    match (string_field(section, &format!("{field}-data")), string_field(section, field)) {
        ("", "") => Ok(None),
        ("", file) => read(&directory.join(file)).map(Some),
        (data, _) => {
            let decoded = BASE64_STANDARD.decode(data.split_whitespace().collect::<String>());
            let decoded = decoded.map_err(|_| format!("{field}-data is not valid base64"))?;
            Ok(Some(String::from_utf8_lossy(&decoded).into_owned()))
        }
    }
}

fn read(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let length = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if length.map_err(|error| format!("open {}: {}", path.display(), go::format_io_error(&error)))? as u64
        > FILE_BYTES_MAX
    {
        return Err(format!("{} is larger than {FILE_BYTES_MAX} bytes", path.display()));
    }
    Ok(text::decode(&bytes).map_err(|error| format!("{}: {error}", path.display()))?.into_owned())
}
