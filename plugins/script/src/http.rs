//! The `http` object of scripts.

use std::collections::BTreeMap;
use std::rc::Rc;

use lictor_plugin::http::{Request, Response};
use lictor_plugin::{Result, anyhow, ensure, explain};
use rquickjs::{Ctx, Object, Value};

use crate::call::{Argument, Call, DEFAULT_TIMEOUT, READ_BYTES_MAX, define_function, define_namespace};
use crate::redact::redact_url;

/// The HTTP methods for which scripts have a function. The flag is true if the function's second argument is a request
/// body.
const METHODS: [(&str, bool); 6] =
    [("get", false), ("head", false), ("delete", false), ("post", true), ("put", true), ("patch", true)];

/// Defines `http.get`, `http.post` and the functions of the other methods.
pub fn define_functions(globals: &Object<'_>) -> Result<()> {
    let http = define_namespace(globals, "http")?;
    for (method, has_body) in METHODS {
        define_function(&http, method, move |call| send(call, method, has_body))?;
    }
    Ok(())
}

fn send<'js>(call: &Call<'js>, method: &str, has_body: bool) -> Result<Object<'js>> {
    let url = call.argument(0, "the URL").text()?;
    let mut request = Request::new(method, &url).timeout(DEFAULT_TIMEOUT).body_max(READ_BYTES_MAX);
    let (mut headers, mut accepts_any_status, mut follows_redirects) = (BTreeMap::new(), false, true);
    if has_body {
        request = request.body(encode_body(&call.argument(1, "the body"), &mut headers)?);
    }
    for (key, value) in call.argument(if has_body { 2 } else { 1 }, "options").fields()? {
        match key.as_str() {
            "headers" => read_headers(&value, &mut headers)?,
            "timeout_seconds" => request = request.timeout(value.seconds()?),
            "any_status" => accepts_any_status = value.boolean()?,
            "follow_redirects" => follows_redirects = value.boolean()?,
            _ => value.fail_with_unknown_field("headers, timeout_seconds, any_status or follow_redirects")?,
        }
    }
    let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
    let response = if follows_redirects { request.send_following_redirects() } else { request.send() };
    // Redact the URL in the error by searching for the exact URL string. `redact_urls` could miss the URL or a part of
    // it, because the URL may contain spaces or lack a scheme.
    let shown = redact_url(&url);
    let response = response.map_err(|error| anyhow!(explain(&error).replacen(&url, &shown, 1)))?;
    ensure!(accepts_any_status || response.status < 400, "{shown} answered {}", response.status);
    response_object(&call.js, response)
}

/// Encodes an object or array as JSON, and sets the content type for it.
fn encode_body(body: &Argument<'_>, headers: &mut BTreeMap<String, String>) -> Result<Vec<u8>> {
    if body.is_object_or_array() {
        headers.insert("content-type".to_owned(), "application/json".to_owned());
        return Ok(body.json()?.into_bytes());
    }
    if body.is_undefined() { Ok(Vec::new()) } else { body.bytes() }
}

fn read_headers(argument: &Argument<'_>, headers: &mut BTreeMap<String, String>) -> Result<()> {
    for (name, value) in argument.fields()? {
        headers.insert(name.to_ascii_lowercase(), value.text()?);
    }
    Ok(())
}

fn response_object<'js>(js: &Ctx<'js>, response: Response) -> Result<Object<'js>> {
    let mut headers = BTreeMap::<String, String>::new();
    for (name, value) in &response.headers {
        let value = String::from_utf8_lossy(value);
        headers.entry(name.clone()).and_modify(|all| *all = format!("{all}, {value}")).or_insert(value.into_owned());
    }
    let object = Object::new(js.clone())?;
    object.set("status", response.status)?;
    object.set("headers", headers)?;
    let response = Rc::new(response);
    let (for_text, for_json) = (response.clone(), response.clone());
    define_function(&object, "text", move |_| Ok(for_text.text()))?;
    define_function(&object, "json", move |call| parse_json(&call.js, &for_json.text()))?;
    define_function(&object, "bytes", move |call| call.create_byte_array(&response.body))?;
    Ok(object)
}

/// Parses a response body as JSON. Ignores a byte order mark or a final NUL, because some devices add these characters.
fn parse_json<'js>(js: &Ctx<'js>, text: &str) -> Result<Value<'js>> {
    js.json_parse(text.trim_matches(['\u{feff}', '\0'])).map_err(|_| {
        // Leave the body out of the error message, because the body may contain credentials.
        match js.catch().as_exception().and_then(|exception| exception.message()) {
            Some(reason) => anyhow!("could not parse the response as JSON: {reason}"),
            None => anyhow!("could not parse the response as JSON"),
        }
    })
}
