//! The `http` object and the `fetch` function of scripts. [`crate::response`] builds their results.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_plugin::http::{AuthScheme, Request, display_url, redact_url};
use lictor_plugin::text::Charset;
use lictor_plugin::{Result, anyhow, bail, ensure, explain};
use rquickjs::Object;

use crate::call::{Argument, Call, DEFAULT_TIMEOUT, READ_BYTES_MAX, define_function, define_namespace};
use crate::response::Page;

/// The HTTP methods for which scripts have a function. The flag is true if the function's second argument is a request
/// body.
const METHODS: [(&str, bool); 6] =
    [("get", false), ("head", false), ("delete", false), ("post", true), ("put", true), ("patch", true)];

/// Defines `fetch`, `http.get`, `http.post` and the functions of the other methods.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    let http = define_namespace(globals, "http")?;
    for (method, has_body) in METHODS {
        define_function(&http, method, move |call| send(call, method, has_body))?;
    }
    define_function(globals, "fetch", |call| call.create_promise(fetch(call).map(Object::into_value)))
}

fn send<'js>(call: &Call<'js>, method: &str, has_body: bool) -> Result<Object<'js>> {
    let mut options = Options::new(call, method)?;
    let mut accepts_any_status = false;
    if has_body {
        options.set_body(&call.argument(1, "the body"))?;
    }
    for (key, value) in call.argument(if has_body { 2 } else { 1 }, "options").fields()? {
        match key.as_str() {
            "any_status" => accepts_any_status = value.boolean()?,
            "follow_redirects" => options.follows_redirects = value.boolean()?,
            _ => options.set(&key, &value, "any_status, follow_redirects")?,
        }
    }
    let shown = redact_url(&options.url);
    let page = options.send()?;
    ensure!(accepts_any_status || page.response.status < 400, "{shown} answered {}", page.response.status);
    page.into_plain_object(&call.js)
}

fn fetch<'js>(call: &Call<'js>) -> Result<Object<'js>> {
    let mut options = Options::new(call, "GET")?;
    for (key, value) in call.argument(1, "options").fields()? {
        match key.as_str() {
            "method" | "body" | "headers" | "signal" if value.is_undefined() || value.is_null() => {}
            "method" => options.method = value.text()?.to_ascii_uppercase(),
            "body" => options.set_body(&value)?,
            "redirect" => options.follows_redirects = value.choice(&[("follow", true), ("manual", false)])?,
            "signal" => options.timeout = value.field("timeout_seconds")?.seconds()?,
            // These values describe what happens anyway.
            "cache" => value.choice(&[("no-store", ()), ("no-cache", ())])?,
            "credentials" => value.choice(&[("include", ()), ("same-origin", ())])?,
            _ => options.set(&key, &value, "method, body, redirect, signal")?,
        }
    }
    let allows_body = !matches!(options.method.as_str(), "GET" | "HEAD");
    ensure!(allows_body || options.body.is_empty(), "fetch(): options.body needs a method such as POST");
    options.send()?.into_fetch_object(&call.js)
}

/// A request as a script describes it.
struct Options {
    method: String,
    url: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
    timeout: Duration,
    follows_redirects: bool,
    username: Option<String>,
    password: Option<String>,
    auth: AuthScheme,
    charset: Option<Charset>,
}

impl Options {
    fn new(call: &Call<'_>, method: &str) -> Result<Options> {
        let url = call.argument(0, "the URL");
        Ok(Options {
            method: method.to_owned(),
            url: if url.is_instance_of("URL") { url.coerce_to_text()? } else { url.secret().text()? },
            headers: BTreeMap::new(),
            body: Vec::new(),
            timeout: DEFAULT_TIMEOUT,
            follows_redirects: true,
            username: None,
            password: None,
            auth: AuthScheme::Auto,
            charset: None,
        })
    }

    /// Sets an option that `http` and `fetch` share. `others` lists the caller's own options for the error message.
    fn set(&mut self, key: &str, value: &Argument<'_>, others: &str) -> Result<()> {
        let schemes = [("auto", AuthScheme::Auto), ("basic", AuthScheme::Basic), ("digest", AuthScheme::Digest)];
        match key {
            "headers" => {
                for (name, value) in value.secret().entries()? {
                    self.headers.insert(name.to_ascii_lowercase(), value.text()?);
                }
            }
            "timeout_seconds" => self.timeout = value.seconds()?,
            "username" => self.username = Some(value.secret().text()?),
            "password" => self.password = Some(value.secret().text()?),
            // Other libraries take the password in an option of this name.
            "auth" => self.auth = value.secret().choice(&schemes)?,
            "charset" => self.charset = Some(value.charset()?),
            _ => value.fail_with_unknown_field(&format!(
                "{others}, headers, timeout_seconds, username, password, auth or charset"
            ))?,
        }
        Ok(())
    }

    /// Encodes `URLSearchParams` as a form, and any other object or array as JSON.
    fn set_body(&mut self, body: &Argument<'_>) -> Result<()> {
        let (content_type, text) = if body.is_instance_of("URLSearchParams") {
            ("application/x-www-form-urlencoded", body.coerce_to_text()?)
        } else if body.is_object_or_array() {
            ("application/json", body.json()?)
        } else {
            self.body = if body.is_undefined() { Vec::new() } else { body.bytes()? };
            return Ok(());
        };
        self.headers.entry("content-type".to_owned()).or_insert(content_type.to_owned());
        self.body = text.into_bytes();
        Ok(())
    }

    fn send(self) -> Result<Page> {
        let Options { method, url, headers, body, timeout, follows_redirects, username, password, auth, charset } =
            self;
        let request =
            Request::new(&method, &url).body(body).timeout(timeout).body_max(READ_BYTES_MAX).keep_compressed();
        let request =
            headers.iter().fold(request.auth_scheme(auth), |request, (name, value)| request.header(name, value));
        let request = match (username, password) {
            (Some(username), Some(password)) => request.credentials(&username, &password),
            (None, None) => request,
            _ => bail!("set both options.username and options.password"),
        };
        let result = match follows_redirects {
            true => request.send_tracking_redirects(),
            false => request.send().map(|response| (response, None)),
        };
        // Redact the URL in the error by searching for the exact URL string. `redact_urls` could miss the URL or a part
        // of it, because the URL may contain spaces or lack a scheme.
        let (mut response, target) =
            result.map_err(|error| anyhow!(explain(&error).replacen(&url, &redact_url(&url), 1)))?;
        // As in browsers, the headers describe the response as it was sent.
        let headers = response.headers.clone();
        let body_error = response.decompress(READ_BYTES_MAX).err();
        response.headers = headers;
        Ok(Page {
            response,
            body_error,
            charset,
            is_redirected: target.is_some(),
            url: target.unwrap_or_else(|| display_url(&url)),
        })
    }
}
