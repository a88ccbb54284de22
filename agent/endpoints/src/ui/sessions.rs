//! Web UI sessions.
//!
//! The browser holds a random session ID in an HttpOnly cookie; the token stays in the agent's memory. The cookie is
//! accepted only with a header that cross-origin pages cannot send.
//!
//! Browsers also send the cookie to every other port of the host. Changing ACLs or the fleet therefore requires a second
//! value, the page key, which the page stores for its own origin. [`super::scope`] limits the rest.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_cluster::acl::Secret;
use agent_http::message::{ApiError, Request};
use agent_runtime::env::Env;
use hyper::header::{COOKIE, HeaderMap, HeaderName};
use tokio::time::Instant;

use super::scope;

/// How long one stays signed in.
const LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// How many may be signed in at a time. One more ends the oldest.
const SESSIONS_MAX: usize = 64;

/// Stands where the token of a session was that has ended: no token is called so.
pub(super) const ENDED: &str = "signed out";

/// What a page says whose user has signed in: the browser may have forgotten that.
const SIGNED_IN: &str = "signed-in";

/// What only pages of this agent send.
static OWN_PAGE: HeaderName = HeaderName::from_static("x-lictor-ui");

/// The header with the page key.
static PAGE_KEY: HeaderName = HeaderName::from_static("x-lictor-ui-key");

/// Who has signed in.
pub struct Sessions {
    env: Env,
    /// The cookie's name. Cookies know no ports: two agents on one host have two.
    cookie: String,
    open: Mutex<Vec<Session>>,
}

/// Somebody who has signed in.
struct Session {
    name: String,
    token: Secret,
    page_key: Secret,
    until: Instant,
}

impl Sessions {
    /// Nobody yet. `node_id` is this agent's.
    pub fn new(env: Env, node_id: &str) -> Sessions {
        Sessions { env, cookie: format!("lictor-{node_id}"), open: Mutex::default() }
    }

    fn open(&self) -> MutexGuard<'_, Vec<Session>> {
        // Every change of it is complete in itself, so a panic elsewhere leaves it usable.
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        open.retain(|session| now < session.until);
        open
    }

    /// Signs somebody in; returns the cookie to set. `is_encrypted` tells whether the browser may send it in the clear.
    pub fn begin(&self, token: &str, page_key: &str, is_encrypted: bool) -> String {
        let name = self.env.uuid();
        let (mut open, until) = (self.open(), Instant::now() + LIFETIME);
        if open.len() >= SESSIONS_MAX {
            open.remove(0);
        }
        open.push(Session {
            name: name.clone(),
            token: Secret(token.to_owned()),
            page_key: Secret(page_key.to_owned()),
            until,
        });
        self.cookie(&name, LIFETIME, is_encrypted)
    }

    /// Signs somebody out; returns the cookie that takes theirs away.
    pub fn end(&self, name: &str) -> String {
        self.open().retain(|session| session.name != name);
        self.cookie("", Duration::ZERO, false)
    }

    fn cookie(&self, name: &str, lifetime: Duration, is_encrypted: bool) -> String {
        let secure = if is_encrypted { "; Secure" } else { "" };
        let seconds = lifetime.as_secs();
        format!("{}={name}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}", self.cookie)
    }

    /// Gives a request without a token that of whoever has signed in, if it comes from one of the pages.
    ///
    /// # Errors
    /// 403 for a request that a session may not make.
    pub fn attach_session_token(&self, request: &mut Request, headers: &HeaderMap) -> Result<(), ApiError> {
        if !request.authorizer.token().is_empty() {
            return Ok(());
        }
        let Some(page) = headers.get(&OWN_PAGE) else { return Ok(()) };
        let sent = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
        let mut pairs = sent.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
        let name = pairs.find(|(cookie, _)| *cookie == self.cookie).map(|(_, name)| name);
        if name.is_none() && page != SIGNED_IN {
            return Ok(());
        }
        let open = self.open();
        let session = open.iter().find(|session| Some(session.name.as_str()) == name);
        if let Some(session) = session {
            scope::check(request, headers.get(&PAGE_KEY).is_some_and(|key| *key == session.page_key.0))?;
        }
        request.session = session.map(|session| Box::new(session.name.clone()));
        request.authorizer.or_token(|| session.map_or(ENDED.to_owned(), |session| session.token.0.clone()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::Method;

    use super::*;

    /// The token of a request with these headers.
    fn token(sessions: &Sessions, headers: &[(&'static str, &str)]) -> String {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().expect("a header value"));
        }
        let uri = "/v1/agent/self".parse().expect("a URI");
        let mut request = Request::new(Method::GET, &uri, &map, Bytes::new(), None).expect("a good request");
        sessions.attach_session_token(&mut request, &map).expect("a session may read this");
        request.authorizer.token().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn a_cookie_counts_beside_the_header_of_own_pages_and_for_a_time() {
        let sessions = Sessions::new(Env::real(), "n1");
        let cookie = sessions.begin("secret", "key", true);
        assert!(cookie.contains("HttpOnly; SameSite=Strict; Secure") && !cookie.contains("secret"), "{cookie}");
        let sent = format!("other=1; {}", cookie.split(';').next().unwrap_or_default());
        let own = ("x-lictor-ui", "1");
        assert_eq!(token(&sessions, &[("cookie", &sent), own]), "secret");
        assert_eq!(token(&sessions, &[("cookie", &sent)]), "", "any page's request has the cookie");
        assert_eq!(token(&sessions, &[("x-lictor-ui", SIGNED_IN)]), ENDED);
        assert_eq!(token(&sessions, &[("cookie", &sent), own, ("x-consul-token", "other")]), "other");
        let of_another_agent = sent.replace("lictor-n1", "lictor-n2");
        assert_eq!(token(&sessions, &[("cookie", &of_another_agent), own]), "");

        tokio::time::advance(LIFETIME).await;
        assert_eq!(token(&sessions, &[("cookie", &sent), own]), ENDED);
    }

    #[test]
    fn there_is_room_for_some_and_the_newest_stay() {
        let sessions = Sessions::new(Env::real(), "n1");
        let cookies: Vec<String> =
            (0..=SESSIONS_MAX).map(|number| sessions.begin(&number.to_string(), "key", false)).collect();
        let own = |cookie: &str| token(&sessions, &[("cookie", cookie), ("x-lictor-ui", "1")]);
        assert_eq!((own(&cookies[0]).as_str(), own(&cookies[1]).as_str()), (ENDED, "1"));
        let name = cookies[1].split(['=', ';']).nth(1).expect("it has a value");
        sessions.end(name);
        assert_eq!(own(&cookies[1]), ENDED);
    }
}
