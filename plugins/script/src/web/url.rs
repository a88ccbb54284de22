//! The parsers behind `url.js` and `url_search_params.js`. Errors never quote a URL, because it may contain a secret.

use lictor_plugin::{Context, Result, bail};
use rquickjs::Object;
use url::{Url, form_urlencoded, quirks};

use crate::call::{Call, define_function};

type Getter = fn(&Url) -> &str;

const PARTS: [(&str, Getter); 10] = [
    ("href", quirks::href),
    ("protocol", quirks::protocol),
    ("username", quirks::username),
    ("password", quirks::password),
    ("host", quirks::host),
    ("hostname", quirks::hostname),
    ("port", quirks::port),
    ("pathname", quirks::pathname),
    ("search", quirks::search),
    ("hash", quirks::hash),
];

/// Defines `URL(url, base)` and `set(url, part, value)`, which return a URL's parts, and the codec of queries.
pub fn define_functions(native: &Object<'_>) -> Result<()> {
    native.set("partNames", PARTS.map(|(name, _)| name).to_vec())?;
    define_function(native, "URL", |call| parts(call, &resolve(call)?))?;
    define_function(native, "set", |call| parts(call, &replace_part(call)?))?;
    define_function(native, "parseQuery", |call| {
        let query = call.argument(0, "the query").text()?;
        let pairs = form_urlencoded::parse(query.strip_prefix('?').unwrap_or(&query).as_bytes());
        Ok(pairs.into_owned().map(|(name, value)| vec![name, value]).collect::<Vec<_>>())
    })?;
    define_function(native, "escape", |call| {
        Ok(form_urlencoded::byte_serialize(call.argument(0, "the text").text()?.as_bytes()).collect::<String>())
    })
}

fn resolve(call: &Call<'_>) -> Result<Url> {
    let url = call.argument(0, "the URL").coerce_to_text()?;
    let base = call.argument(1, "the base");
    let parsed = match base.is_undefined() {
        true => Url::parse(&url),
        false => Url::parse(&base.coerce_to_text()?).context("URL(): the base is invalid")?.join(&url),
    };
    parsed.context("URL(): the URL is invalid")
}

/// Fails for an invalid value, which a browser would ignore.
fn replace_part(call: &Call<'_>) -> Result<Url> {
    let mut url = Url::parse(&call.argument(0, "the URL").text()?)?;
    let part = call.argument(1, "the part").text()?;
    let value = call.argument(2, &part).coerce_to_text()?;
    let mut result = Ok(());
    match part.as_str() {
        "href" => result = quirks::set_href(&mut url, &value).map_err(drop),
        "protocol" => result = quirks::set_protocol(&mut url, &value),
        "username" => result = quirks::set_username(&mut url, &value),
        "password" => result = quirks::set_password(&mut url, &value),
        "host" => result = quirks::set_host(&mut url, &value),
        "hostname" => result = quirks::set_hostname(&mut url, &value),
        "port" => result = quirks::set_port(&mut url, &value),
        "pathname" => quirks::set_pathname(&mut url, &value),
        "search" => quirks::set_search(&mut url, &value),
        "hash" => quirks::set_hash(&mut url, &value),
        _ => bail!("a URL has no {part}"),
    }
    result.ok().with_context(|| format!("the new {part} of the URL is invalid"))?;
    Ok(url)
}

fn parts<'js>(call: &Call<'js>, url: &Url) -> Result<Object<'js>> {
    let parts = Object::new(call.js.clone())?;
    parts.set("origin", quirks::origin(url))?;
    for (name, get) in PARTS {
        parts.set(name, get(url))?;
    }
    Ok(parts)
}
