//! The state that the requests of one run share: cookies and authentication challenges. The agent creates a new
//! instance of a plugin for each run, so no other run or check sees this state.

use std::cell::RefCell;

use super::auth::{AuthScheme, Challenge, ChallengeCache, Credentials};
use super::cookies::CookieJar;
use super::redirect::without_query;
use super::{Request, Response, transport};
use crate::Result;

const UNAUTHORIZED: u16 = 401;
const FORBIDDEN: u16 = 403;

/// A redirect to a URL with one of these words asks for credentials.
const LOGIN_PAGE_WORDS: [&str; 4] = ["login", "logon", "signin", "auth"];

thread_local! {
    static SESSION: RefCell<Session> = RefCell::default();
}

#[derive(Default)]
struct Session {
    cookies: CookieJar,
    challenges: ChallengeCache,
}

/// Sends a request with the run's cookies, and authenticates it. Follows no redirect.
pub(super) fn send(request: &Request) -> Result<Response> {
    SESSION.with_borrow_mut(|session| match &request.credentials {
        Some(credentials) if !request.has_header("authorization") => session.authenticate(request, credentials),
        _ => session.exchange(request, None),
    })
}

/// Whether to repeat an anonymous request with Basic authentication. curl sends a URL's credentials unasked, and some
/// servers rely on that. A request that has succeeded, or a write that the server may have acted on, is not repeated.
fn needs_unasked_credentials(request: &Request, response: &Response) -> bool {
    let is_read = matches!(request.method.as_str(), "GET" | "HEAD") && request.needs_body;
    let is_repeatable = match response.status {
        UNAUTHORIZED => response.header_values("www-authenticate").next().is_none(),
        FORBIDDEN => true,
        // Devices also act on a GET, and may then redirect to the result.
        ..=399 => is_read && leads_to_login(response),
        _ => is_read,
    };
    is_repeatable && request.has_credentials_from_url && request.auth_scheme == AuthScheme::Auto
}

fn leads_to_login(response: &Response) -> bool {
    let location = String::from_utf8_lossy(response.redirect_location().unwrap_or_default()).to_ascii_lowercase();
    let page = without_query(&location).replace(['-', '_'], "");
    LOGIN_PAGE_WORDS.iter().any(|word| page.contains(word))
}

impl Session {
    fn authenticate(&mut self, request: &Request, credentials: &Credentials) -> Result<Response> {
        let (_, _, uri) = transport::split(&request.url)?;
        let respond = |challenge: &mut Challenge| challenge.respond(credentials, &request.method, &uri);
        let mut challenge = match (request.auth_scheme, self.challenges.take(&request.url, credentials)) {
            (AuthScheme::Basic, _) => return self.exchange(request, Some(respond(&mut Challenge::Basic)?)),
            (AuthScheme::Digest, Some(Challenge::Basic)) => None,
            (AuthScheme::Auto | AuthScheme::Digest, cached) => cached,
        };
        let mut retries = 0;
        loop {
            let response = self.exchange(request, challenge.as_mut().map(respond).transpose()?)?;
            if challenge.is_none() && needs_unasked_credentials(request, &response) {
                challenge = Some(Challenge::Basic);
                continue;
            }
            if response.status != UNAUTHORIZED {
                if let Some(challenge) = challenge {
                    self.challenges.insert(&request.url, credentials, challenge);
                }
                return Ok(response);
            }
            // Devices lock an account after a few failures, so a rejected password is not tried again.
            challenge = Challenge::select(&response, request.auth_scheme)?
                .filter(|next| retries == 0 || retries == 1 && next.is_stale());
            if challenge.is_none() {
                return Ok(response);
            }
            retries += 1;
        }
    }

    fn exchange(&mut self, request: &Request, authorization: Option<String>) -> Result<Response> {
        let mut headers = request.headers_with_defaults();
        let own: Vec<_> = headers.extract_if(.., |(name, _)| name == "cookie").map(|(_, value)| value).collect();
        let cookies = self.cookies.header(&request.url, &String::from_utf8_lossy(&own.join(&b"; "[..])));
        if !cookies.is_empty() {
            headers.push(("cookie".to_owned(), cookies.into_bytes()));
        }
        headers.extend(authorization.map(|value| ("authorization".to_owned(), value.into_bytes())));
        let response = transport::exchange(request, &headers)?;
        self.cookies.update(&request.url, &response);
        Ok(response)
    }
}
