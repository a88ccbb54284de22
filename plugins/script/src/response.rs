//! The response objects of `http` and `fetch`. Those of `fetch` have a `Headers` object, and return promises.

use std::collections::BTreeMap;
use std::rc::Rc;

use lictor_plugin::http::Response;
use lictor_plugin::text::Charset;
use lictor_plugin::{Error, Result, anyhow};
use rquickjs::function::Constructor;
use rquickjs::{ArrayBuffer, Ctx, IntoJs, Object, Value};

use crate::call::{Call, define_function};
use crate::legibility;
use crate::web::define_lazy;

type BodyReader = for<'js> fn(&Call<'js>, &Page) -> Result<Value<'js>>;

const BODY_READERS: [(&str, BodyReader); 4] = [
    ("text", |call, page| Ok(page.text()?.into_js(&call.js)?)),
    ("json", |call, page| parse_json(&call.js, &page.text()?)),
    ("bytes", |call, page| Ok(call.create_byte_array(page.body()?)?.into_value())),
    ("arrayBuffer", |call, page| Ok(ArrayBuffer::new_copy(call.js.clone(), page.body()?)?.into_value())),
];

/// A response and its origin.
pub struct Page {
    pub response: Response,
    /// Why the body cannot be decompressed. This fails only a script that reads the body.
    pub body_error: Option<Error>,
    pub url: String,
    pub is_redirected: bool,
    /// The encoding that the script has chosen.
    pub charset: Option<Charset>,
}

impl Page {
    /// Returns the result of `http.get`.
    pub fn into_plain_object<'js>(self, js: &Ctx<'js>) -> Result<Object<'js>> {
        let object = self.status_object(js)?;
        let page = Rc::new(self);
        object.set("headers", page.headers())?;
        for (name, read) in BODY_READERS {
            let page = page.clone();
            define_function(&object, name, move |call| read(call, &page))?;
        }
        Ok(object)
    }

    /// Returns the result of `fetch`.
    pub fn into_fetch_object<'js>(self, js: &Ctx<'js>) -> Result<Object<'js>> {
        let object = self.status_object(js)?;
        let page = Rc::new(self);
        object.set("url", &page.url)?;
        // `wasi:http` does not provide the reason phrase.
        object.set("statusText", "")?;
        for (name, read) in BODY_READERS {
            let page = page.clone();
            define_function(&object, name, move |call| call.create_promise(read(call, &page)))?;
        }
        define_lazy(&object, "headers", move |js| {
            Ok(js.globals().get::<_, Constructor<'_>>("Headers")?.construct((page.headers(),))?)
        })?;
        Ok(object)
    }

    fn body(&self) -> Result<&[u8]> {
        self.body_error.as_ref().map_or(Ok(&self.response.body), |error| Err(anyhow!("{error}")))
    }

    fn text(&self) -> Result<String> {
        let body = self.body()?;
        match self.charset {
            Some(_) => legibility::record(self.response.decode(self.charset)?),
            None => legibility::or_replace(self.response.decode(None), body),
        }
    }

    fn status_object<'js>(&self, js: &Ctx<'js>) -> Result<Object<'js>> {
        let object = Object::new(js.clone())?;
        object.set("status", self.response.status)?;
        object.set("ok", (200..300).contains(&self.response.status))?;
        object.set("redirected", self.is_redirected)?;
        Ok(object)
    }

    fn headers(&self) -> BTreeMap<String, String> {
        let mut headers = BTreeMap::<String, String>::new();
        for (name, value) in &self.response.headers {
            // A header that is not UTF-8 is Latin-1.
            let value =
                String::from_utf8(value.clone()).unwrap_or_else(|_| value.iter().copied().map(char::from).collect());
            headers.entry(name.clone()).and_modify(|all| *all = format!("{all}, {value}")).or_insert(value);
        }
        headers
    }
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
