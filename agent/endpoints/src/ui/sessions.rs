//! Web UI sessions.
//!
//! The browser holds a random session ID in an HttpOnly cookie; the token stays in the agent's memory. The cookie is
//! accepted only with a header that cross-origin pages cannot send.
//!
//! Browsers also send the cookie to every other port of the host. Changing ACLs or the fleet therefore requires a
//! second value, the page key, which the page stores for its own origin. [`super::scope`] limits which requests a
//! session may make.

use std::time::Duration;

use agent_cluster::acl::Secret;
use agent_http::message::{ApiError, Request, Sender};
use agent_runtime::env::Env;
use hyper::Method;
use hyper::header::{COOKIE, HeaderMap, HeaderName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{LOGIN_PATH, scope};

/// The lifetime of a session.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// The maximum number of sessions. At this limit, a new session evicts the oldest session.
const SESSIONS_MAX: usize = 64;

/// The placeholder token of an ended session. It matches no real token.
pub(super) const ENDED_SESSION_TOKEN: &str = "signed out";

/// The header value that a page sends after signing in. It lets the agent recognize an ended session even if the
/// browser has dropped the cookie.
const SIGNED_IN_HEADER_VALUE: &str = "signed-in";

/// The header that only this agent's pages send.
static UI_REQUEST_HEADER: HeaderName = HeaderName::from_static("x-lictor-ui");

/// The header that carries the page key. The page key is a second session secret, which the UI page stores. Changing
/// ACLs or the fleet requires it, and so does reading a revision.
static PAGE_KEY_HEADER: HeaderName = HeaderName::from_static("x-lictor-ui-key");

/// The active sessions.
pub struct Sessions {
    env: Env,
    /// The cookie name. It is unique per agent, because cookies are shared across the ports of a host.
    cookie: String,
    open: Mutex<Vec<Session>>,
}

/// A signed-in user's session.
struct Session {
    name: String,
    token: Secret,
    page_key: Secret,
    until: Instant,
    /// Sends nothing. The session's open requests notice when it is dropped.
    presence: watch::Sender<()>,
}

impl Sessions {
    /// Creates an empty session store for the agent with the ID `node_id`.
    pub fn new(env: Env, node_id: &str) -> Sessions {
        Sessions { env, cookie: format!("lictor-{node_id}"), open: Mutex::default() }
    }

    fn lock_and_remove_expired(&self) -> MutexGuard<'_, Vec<Session>> {
        let mut open = self.open.lock();
        let now = Instant::now();
        open.retain(|session| now < session.until);
        open
    }

    /// Starts a session, and returns the cookie to set. `is_encrypted` marks the cookie as `Secure`.
    pub fn start_session(&self, token: &str, page_key: &str, is_encrypted: bool) -> String {
        let name = self.env.uuid();
        let mut open = self.lock_and_remove_expired();
        let until = Instant::now() + SESSION_LIFETIME;
        if open.len() >= SESSIONS_MAX {
            open.remove(0);
        }
        open.push(Session {
            name: name.clone(),
            token: Secret(token.to_owned()),
            page_key: Secret(page_key.to_owned()),
            until,
            presence: watch::Sender::new(()),
        });
        self.cookie(&name, SESSION_LIFETIME, is_encrypted)
    }

    /// Ends a session, and returns a `Set-Cookie` value that clears the session cookie.
    pub fn end_session(&self, name: &str) -> String {
        self.lock_and_remove_expired().retain(|session| session.name != name);
        self.cookie("", Duration::ZERO, false)
    }

    /// Returns a future that resolves when the session ends, expires or is evicted. Returns `None` if it already has.
    pub(super) fn wait_for_end(&self, name: &str) -> Option<impl Future<Output = ()> + Send + Sync + use<>> {
        let open = self.lock_and_remove_expired();
        let session = open.iter().find(|session| session.name == name)?;
        let until = session.until;
        let mut presence = session.presence.subscribe();
        // Both results mean that the session is over.
        Some(async move { _ = timeout_at(until, presence.changed()).await })
    }

    fn cookie(&self, name: &str, lifetime: Duration, is_encrypted: bool) -> String {
        let secure = if is_encrypted { "; Secure" } else { "" };
        let seconds = lifetime.as_secs();
        format!("{}={name}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}", self.cookie)
    }

    fn name_in_cookie<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let sent = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
        let mut pairs = sent.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
        pairs.find(|(cookie, _)| *cookie == self.cookie).map(|(_, name)| name)
    }

    /// Attaches the session's token to a request that has no token and comes from a UI page.
    ///
    /// # Errors
    /// Returns 403 if sessions are not allowed to make this request. The token is still attached in that case, because
    /// the audit log needs it.
    pub(crate) fn attach_session_token(&self, request: &mut Request, headers: &HeaderMap) -> Result<(), ApiError> {
        let client = request.sender.client_address();
        let Some(page) = headers.get(&UI_REQUEST_HEADER).filter(|_| request.authorizer.token().is_empty()) else {
            // Every sign-in replaces the cookie, so it must end the cookie's session. It gets no token from it.
            if request.method == Method::POST && request.path == LOGIN_PATH {
                request.sender = Sender::Client { client, session: self.name_in_cookie(headers).map(Box::from) };
            }
            return Ok(());
        };
        let name = self.name_in_cookie(headers);
        if name.is_none() && page != SIGNED_IN_HEADER_VALUE {
            return Ok(());
        }
        let open = self.lock_and_remove_expired();
        let session = open.iter().find(|session| Some(session.name.as_str()) == name);
        request.sender = Sender::Client { client, session: session.map(|session| session.name.as_str().into()) };
        super::scope::hide_listed_secrets_from_ui_session(request);
        request
            .authorizer
            .set_token_if_missing(|| session.map_or(ENDED_SESSION_TOKEN.to_owned(), |session| session.token.0.clone()));
        let Some(session) = session else { return Ok(()) };
        let has_page_key = headers.get(&PAGE_KEY_HEADER).is_some_and(|key| *key == session.page_key.0);
        scope::check_ui_session_access(request, has_page_key)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;

    use super::*;

    /// Returns the token that a request with these headers gets.
    fn token_for_headers(sessions: &Sessions, headers: &[(&'static str, &str)]) -> String {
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
    async fn a_session_cookie_is_accepted_only_with_the_ui_header_and_only_until_it_expires() {
        let sessions = Sessions::new(Env::real(), "n1");
        let cookie = sessions.start_session("secret", "key", true);
        assert!(cookie.contains("HttpOnly; SameSite=Strict; Secure") && !cookie.contains("secret"), "{cookie}");
        let sent = format!("other=1; {}", cookie.split(';').next().unwrap_or_default());
        let own = ("x-lictor-ui", "1");
        assert_eq!(token_for_headers(&sessions, &[("cookie", &sent), own]), "secret");
        assert_eq!(token_for_headers(&sessions, &[("cookie", &sent)]), "", "any page's request has the cookie");
        assert_eq!(token_for_headers(&sessions, &[("x-lictor-ui", SIGNED_IN_HEADER_VALUE)]), ENDED_SESSION_TOKEN);
        assert_eq!(token_for_headers(&sessions, &[("cookie", &sent), own, ("x-consul-token", "other")]), "other");
        let of_another_agent = sent.replace("lictor-n1", "lictor-n2");
        assert_eq!(token_for_headers(&sessions, &[("cookie", &of_another_agent), own]), "");

        tokio::time::advance(SESSION_LIFETIME).await;
        assert_eq!(token_for_headers(&sessions, &[("cookie", &sent), own]), ENDED_SESSION_TOKEN);
    }

    #[tokio::test(start_paused = true)]
    async fn open_requests_learn_of_expiry_and_eviction() {
        let sessions = Sessions::new(Env::real(), "n1");
        let start_and_watch = || {
            let cookie = sessions.start_session("token", "key", false);
            Box::pin(sessions.wait_for_end(cookie.split(['=', ';']).nth(1).unwrap()).unwrap())
        };
        let started = Instant::now();
        let mut ends = Vec::from_iter((0..=SESSIONS_MAX).map(|_| start_and_watch()));
        assert_eq!([0, 1].map(|place| (&mut ends[place]).now_or_never()), [Some(()), None]);

        ends.remove(1).await;
        assert_eq!(started.elapsed().as_secs(), SESSION_LIFETIME.as_secs());
    }

    #[test]
    fn the_oldest_session_is_evicted_at_the_limit() {
        let sessions = Sessions::new(Env::real(), "n1");
        let cookies: Vec<String> =
            (0..=SESSIONS_MAX).map(|number| sessions.start_session(&number.to_string(), "key", false)).collect();
        let own = |cookie: &str| token_for_headers(&sessions, &[("cookie", cookie), ("x-lictor-ui", "1")]);
        assert_eq!((own(&cookies[0]).as_str(), own(&cookies[1]).as_str()), (ENDED_SESSION_TOKEN, "1"));
        let name = cookies[1].split(['=', ';']).nth(1).expect("it has a value");
        sessions.end_session(name);
        assert_eq!(own(&cookies[1]), ENDED_SESSION_TOKEN);
    }
}
