//! A client for one repository of an OCI registry, with Basic and Bearer token authentication.
//!
//! Credentials go only to the registry and to the token service that the registry itself names.

use agent_core::digest::Digest;
use agent_node_rules::plugin::oci::{AuthChallenge, Reference, token_scopes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use serde_json::Value;
use url::Url;

use super::http::{RegistryHttpClient, Request, Response, origin};

/// The media type of an OCI image manifest.
pub(super) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// The media type of an OCI image index.
pub(super) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// The maximum number of characters that an error quotes from a registry.
const QUOTED_CHARS_MAX: usize = 300;

pub(super) struct Credentials {
    pub(super) username: String,
    pub(super) password: String,
}

pub(super) struct Options {
    pub(super) credentials: Option<Credentials>,
    /// The file with the trusted CAs; empty for the system's CAs.
    pub(super) ca_file: String,
    pub(super) plain_http: bool,
    /// The actions to request a token for: `pull` or `pull,push`.
    pub(super) actions: &'static str,
}

pub(super) struct Registry {
    http: RegistryHttpClient,
    /// The URL of the repository, ending in `/`.
    base: Url,
    repository: String,
    actions: &'static str,
    /// The credentials as a Basic authorization.
    basic: Option<HeaderValue>,
    /// The `Authorization` header that answers the registry's last challenge.
    authorization: Option<HeaderValue>,
}

impl Registry {
    /// Creates a client for the repository in `reference`, without opening a connection.
    pub(super) async fn new(reference: &Reference, options: Options) -> Result<Registry, String> {
        let scheme = if options.plain_http { "http" } else { "https" };
        // Docker Hub serves its API under another host name.
        let host = if reference.registry == "docker.io" { "registry-1.docker.io" } else { &reference.registry };
        let base = Url::parse(&format!("{scheme}://{host}/v2/{}/", reference.repository));
        let basic = |Credentials { username, password }| {
            authorization_header("Basic", &STANDARD.encode(format!("{username}:{password}")))
        };
        Ok(Registry {
            http: RegistryHttpClient::new(&options.ca_file, options.plain_http).await?,
            base: base.map_err(|error| format!("the registry address is invalid: {error}"))?,
            repository: reference.repository.clone(),
            actions: options.actions,
            basic: options.credentials.map(basic).transpose()?,
            authorization: None,
        })
    }

    /// Downloads a manifest by tag or digest, without verifying it.
    pub(super) async fn download_manifest(&mut self, reference: &str) -> Result<Bytes, String> {
        let request = self.request(Method::GET, &format!("manifests/{reference}"))?;
        let response = self.send(&Request { header: Some((ACCEPT, MANIFEST_TYPE)), ..request }).await?;
        Ok(self.require_success(response, "download the manifest")?.body)
    }

    /// Downloads a blob and verifies its size and digest.
    pub(super) async fn download_verified_blob(&mut self, digest: &Digest, size: u64) -> Result<Bytes, String> {
        let request = self.request(Method::GET, &format!("blobs/{digest}"))?;
        let response = self.send(&Request { response_bytes_max: size, ..request }).await?;
        let body = self.require_success(response, "download a blob")?.body;
        if body.len() as u64 != size || Digest::of(&body) != *digest {
            return Err(format!("the registry sent content that does not match the digest and size of blob {digest}"));
        }
        Ok(body)
    }

    /// Uploads a blob, unless the repository has it already.
    pub(super) async fn put_blob(&mut self, digest: &Digest, bytes: &[u8]) -> Result<(), String> {
        if self.send(&self.request(Method::HEAD, &format!("blobs/{digest}"))?).await?.status.is_success() {
            return Ok(());
        }
        let started = self.send(&self.request(Method::POST, "blobs/uploads/")?).await?;
        let mut url = self.require_success(started, "start an upload")?.location()?;
        url.query_pairs_mut().append_pair("digest", &digest.to_string());
        let header = Some((CONTENT_TYPE, "application/octet-stream"));
        let body = Bytes::copy_from_slice(bytes);
        let response = self.send(&Request { header, body, ..Request::new(Method::PUT, url) }).await?;
        self.require_success(response, "upload a blob").map(drop)
    }

    /// Downloads the index that has this tag, if there is one.
    pub(super) async fn download_index(&mut self, tag: &str) -> Result<Option<Bytes>, String> {
        let request = self.request(Method::GET, &format!("manifests/{tag}"))?;
        let response = self.send(&Request { header: Some((ACCEPT, INDEX_TYPE)), ..request }).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(self.require_success(response, "download the list of referrers")?.body))
    }

    /// Uploads a manifest or an index under a tag or under its digest.
    ///
    /// Returns `true` if the registry has recorded the upload as an OCI referrer. The registry reports this with the
    /// `OCI-Subject` header, after it has processed the manifest's `subject` field.
    pub(super) async fn put_manifest(
        &mut self,
        reference: &str,
        media_type: &'static str,
        manifest: Vec<u8>,
    ) -> Result<bool, String> {
        let request = self.request(Method::PUT, &format!("manifests/{reference}"))?;
        let header = Some((CONTENT_TYPE, media_type));
        let body = manifest.into();
        let response = self.send(&Request { header, body, ..request }).await?;
        Ok(self.require_success(response, "upload the manifest")?.headers.contains_key("oci-subject"))
    }

    fn request(&self, method: Method, path: &str) -> Result<Request, String> {
        Ok(Request::new(method, self.base.join(path).map_err(|error| format!("invalid registry URL: {error}"))?))
    }

    /// Sends a request. If the registry responds with 401, authenticates and repeats the request once. A 401 from
    /// another origin, such as a redirect target, is returned unchanged.
    async fn send(&mut self, request: &Request) -> Result<Response, String> {
        let registry = self.base.origin();
        let is_registry = request.url.origin() == registry;
        let response = self.http.send(request, self.authorization.as_ref().filter(|_| is_registry)).await?;
        if response.status != StatusCode::UNAUTHORIZED || !is_registry || response.url.origin() != registry {
            return Ok(response);
        }
        let mut headers = response.headers.get_all(WWW_AUTHENTICATE).into_iter();
        self.authorization = match headers.find_map(|header| AuthChallenge::parse(header.to_str().ok()?)) {
            Some(AuthChallenge::Bearer { realm, service, scopes }) => {
                Some(self.fetch_bearer_token(&realm, service.as_deref(), &scopes).await?)
            }
            Some(AuthChallenge::Basic) if self.basic.is_some() => self.basic.clone(),
            Some(AuthChallenge::Basic) | None => return Ok(response),
        };
        self.http.send(request, self.authorization.as_ref()).await
    }

    /// Requests a token, anonymously if there are no credentials.
    async fn fetch_bearer_token(
        &self,
        realm: &str,
        service: Option<&str>,
        scopes: &[String],
    ) -> Result<HeaderValue, String> {
        let mut url = Url::parse(realm).map_err(|error| format!("the registry's token URL is invalid: {error}"))?;
        let scopes = token_scopes(scopes, &self.repository, self.actions).into_iter().map(|scope| ("scope", scope));
        url.query_pairs_mut().extend_pairs(service.map(|name| ("service", name))).extend_pairs(scopes);
        let response = self.http.send(&Request::new(Method::GET, url), self.basic.as_ref()).await?;
        let body = self.require_success(response, "get a registry token")?.body;
        let document: Value = serde_json::from_slice(&body).unwrap_or_default();
        let token = ["token", "access_token"].into_iter().find_map(|field| document[field].as_str());
        authorization_header("Bearer", token.ok_or("the response of the registry's token service has no token")?)
    }

    fn require_success(&self, response: Response, operation: &str) -> Result<Response, String> {
        if response.status.is_success() {
            return Ok(response);
        }
        let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let detail =
            document["errors"][0]["message"].as_str().map(|message| format!(" ({})", quote_for_terminal(message)));
        let remedy = match (response.status.as_u16(), &self.basic) {
            (401 | 403, None) => ": log in with -username and -password-file",
            (401 | 403, Some(_)) => ": check the credentials and their permissions for this repository",
            _ => "",
        };
        let origin = origin(&response.url);
        let status = response.status;
        let detail = detail.unwrap_or_default();
        Err(format!("could not {operation}: {origin} responded with {status}{detail}{remedy}"))
    }
}

fn authorization_header(scheme: &str, value: &str) -> Result<HeaderValue, String> {
    let header = HeaderValue::from_str(&format!("{scheme} {value}"));
    let mut header = header.map_err(|_| "the registry token contains invalid characters")?;
    header.set_sensitive(true);
    Ok(header)
}

/// Truncates and quotes text from a registry, so that the text is safe to print.
pub(super) fn quote_for_terminal(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS_MAX).collect::<String>())
}
