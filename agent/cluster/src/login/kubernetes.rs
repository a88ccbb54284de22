//! Verifies service account tokens with a token review at a Kubernetes API server. Results are not cached, so a
//! revocation applies at once.

use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::kubernetes::{
    ApiServer, ServiceAccount, TOKEN_REVIEW_PATH, TokenReviewError, token_review_request_body,
};
use agent_runtime::env::Env;
use agent_tls::fetch::{Client, append_path, parse_url};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use url::Url;

use super::{LoginError, MethodError};

/// The time limit of a token review, including any wait caused by the limit on concurrent reviews.
const TOKEN_REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of token reviews in flight for one auth method.
const CONCURRENT_TOKEN_REVIEWS_MAX: usize = 8;

/// The shortest interval between two warnings about one auth method.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

enum Failure {
    /// The token is invalid. The client receives the reason.
    Rejected(TokenReviewError),
    /// The API server gave no decision about the token. The reason is logged.
    Unavailable(String),
}

pub(super) struct TokenReviewer {
    url: Url,
    token: String,
    client: Client,
    slots: Semaphore,
    next_warning: Mutex<Instant>,
}

impl TokenReviewer {
    pub(super) fn new(server: ApiServer) -> Result<TokenReviewer, MethodError> {
        Ok(TokenReviewer {
            // Require HTTPS, because the token review and the service account lookup both send credentials.
            url: parse_url(&server.url, true)
                .map_err(|error| MethodError::InvalidUrl { setting: "Config.Host", error })?,
            client: Client::new(&server.ca_pem)
                .map_err(|error| MethodError::InvalidCa { setting: "Config.CACert", error })?,
            token: server.token,
            slots: Semaphore::new(CONCURRENT_TOKEN_REVIEWS_MAX),
            next_warning: Mutex::new(Instant::START),
        })
    }

    /// The service account that `token` belongs to.
    pub(super) async fn review(&self, env: &Env, method: &str, token: &str) -> Result<ServiceAccount, LoginError> {
        let error = match tokio::time::timeout(TOKEN_REVIEW_TIMEOUT, self.look_up_service_account(env, token)).await {
            Ok(Ok(account)) => return Ok(account),
            Ok(Err(Failure::Rejected(reason))) => return Err(LoginError::ReviewRejected(reason)),
            Ok(Err(Failure::Unavailable(error))) => error,
            Err(_) => format!("the API server did not respond within {TOKEN_REVIEW_TIMEOUT:?}"),
        };
        let mut next_warning = self.next_warning.lock();
        if *next_warning <= env.now() {
            *next_warning = env.now() + WARNING_INTERVAL;
            tracing::warn!(method, %error, "could not review a Kubernetes service account token");
        }
        Err(LoginError::ApiServerUnavailable(method.to_owned()))
    }

    async fn look_up_service_account(&self, env: &Env, token: &str) -> Result<ServiceAccount, Failure> {
        let _slot = self.slots.acquire().await;
        let review = self.call(env, TOKEN_REVIEW_PATH, Some(token_review_request_body(token))).await?;
        let account = ServiceAccount::from_review(&review).map_err(Failure::Rejected)?;
        let object = self.call(env, &account.path(), None).await?;
        account.with_annotations(&object).map_err(Failure::Rejected)
    }

    /// Sends a request to the API server. The body of an error response is dropped, because it may repeat a token.
    async fn call(&self, env: &Env, path: &str, body: Option<String>) -> Result<Bytes, Failure> {
        let response = self.client.send(env, &append_path(&self.url, path), Some(&self.token), body).await;
        let response = response.map_err(|error| Failure::Unavailable(error.to_string()))?;
        let status = response.status().as_u16();
        let remedy = match status {
            200 | 201 => return Ok(response.into_body()),
            401 => ": replace the auth method's ServiceAccountJWT",
            403 => ": allow the auth method's service account to create tokenreviews and to get serviceaccounts",
            _ => "",
        };
        Err(Failure::Unavailable(format!("{path}: unexpected response code {status}{remedy}")))
    }
}
