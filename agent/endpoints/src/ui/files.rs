//! Serves the web UI's files, embedded by `build.rs` or read from a directory.
//!
//! Asset paths contain a content hash, so browsers cache them indefinitely and never mix versions; only the index page
//! is revalidated. Embedded files are stored and sent compressed.

use std::io;
use std::path::{Component, Path};

use agent_http::message::{Request, Response};
use hyper::{Method, StatusCode};

use super::{Ui, links};
use crate::AgentApi;

/// A file's name and compressed content.
type File = (&'static str, &'static [u8]);

include!(concat!(env!("OUT_DIR"), "/ui.rs"));

/// The content security policy. It lets a page load files only from this agent, and send requests only to this agent.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// The meta tag that holds the relative path from the page to the agent's root.
const API_BASE_META_TAG: &str = r#"name="agent" content="..""#;

/// Serves a web UI request. Returns `None` if the request is not for the UI.
pub async fn serve_ui_request(api: &AgentApi, request: &Request) -> Option<Response> {
    let ui = api.limits.ui.as_ref().filter(|_| matches!(request.method, Method::GET | Method::HEAD))?;
    serve_ui_path(ui, &request.path, &api.identity.datacenter).await
}

/// Returns the response for a path under the UI's path.
async fn serve_ui_path(ui: &Ui, path: &str, datacenter: &str) -> Option<Response> {
    if let Some(above) = ui.path.strip_suffix('/').filter(|whole| *whole == path && !whole.is_empty()) {
        let last = above.rsplit('/').next().unwrap_or_default();
        return Some(redirect_response(&format!("{last}/")));
    }
    let name = path.strip_prefix(&ui.path).filter(|name| !name.starts_with("v1/"))?;
    Some(match &ui.folder {
        Some(folder) => serve_directory_file(ui, folder, name).await,
        None => serve_embedded_file(ui, name, datacenter),
    })
}

/// Returns a redirect to `location`.
pub(crate) fn redirect_response(location: &str) -> Response {
    let mut response = Response::empty(StatusCode::FOUND);
    response.set_header("location", location);
    response
}

fn serve_embedded_file(ui: &Ui, name: &str, datacenter: &str) -> Response {
    if matches!(name, "" | "index.html") {
        return index_page_response(ui, INDEX.to_owned());
    }
    let Some(name) = name.strip_prefix(MARK).and_then(|rest| rest.strip_prefix('/')) else {
        return redirect_response(&links::redirect_target(name, datacenter));
    };
    let Some((name, bytes)) = FILES.iter().find(|(known, _)| *known == name) else {
        return Response::empty(StatusCode::NOT_FOUND);
    };
    let mut response = file_response(name, *bytes);
    response.set_header("content-encoding", "gzip");
    response.set_header("cache-control", "public, max-age=31536000, immutable");
    response
}

/// Serves a file from a directory. As in Consul's UI, an unknown path gets the index page, which handles the routing.
async fn serve_directory_file(ui: &Ui, folder: &Path, name: &str) -> Response {
    let is_below = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
    let name = if name.is_empty() || !is_below { "index.html" } else { name };
    let read = match tokio::fs::read(folder.join(name)).await {
        Ok(bytes) if name != "index.html" => return file_response(name, bytes),
        Ok(bytes) => Ok(bytes),
        Err(_) => tokio::fs::read(folder.join("index.html")).await,
    };
    match read.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)) {
        Ok(text) => index_page_response(ui, text),
        Err(error) => {
            let text = format!("could not read index.html in {} (ui_config.dir): {error}", folder.display());
            Response::text(StatusCode::NOT_FOUND, text)
        }
    }
}

fn index_page_response(ui: &Ui, text: String) -> Response {
    let up = match ui.path.matches('/').count() {
        0 | 1 => ".".to_owned(),
        slashes => vec![".."; slashes - 1].join("/"),
    };
    let text = text.replacen(API_BASE_META_TAG, &API_BASE_META_TAG.replace("..", &up), 1);
    file_response("index.html", text)
}

fn file_response(name: &str, bytes: impl Into<bytes::Bytes>) -> Response {
    let mut response = Response::text(StatusCode::OK, bytes);
    let kind = match name.rsplit_once('.').map_or("", |(_, kind)| kind) {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "json" | "map" => "application/json",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff" => "font/woff",
        "woff2" => "font/woff2",
        "txt" | "LICENSE" | "" => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    };
    for (header, value) in [
        ("content-type", kind),
        ("cache-control", "no-cache"),
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("referrer-policy", "no-referrer"),
        ("x-content-type-options", "nosniff"),
    ] {
        response.set_header(header, value);
    }
    response
}

#[cfg(test)]
mod tests {
    use std::fs;

    use agent_core::digest::Digest;
    use serde_json::Value;

    use super::*;

    async fn get(ui: &Ui, path: &str) -> (u16, String, String) {
        let response = serve_ui_path(ui, path, "dc1").await.expect("it is about the UI");
        let location = response.headers.get("location").map_or("", |value| value.to_str().expect("text"));
        (response.status.as_u16(), location.to_owned(), String::from_utf8_lossy(response.body_bytes()).into_owned())
    }

    #[tokio::test]
    async fn the_ui_page_links_to_the_api_wherever_the_ui_is_mounted() {
        for (path, above, root) in [("/ui/", "ui/", ".."), ("/a/b/", "b/", "../.."), ("/", "", ".")] {
            let ui = Ui { path: path.to_owned(), folder: None };
            let (status, _, page) = get(&ui, path).await;
            assert_eq!(status, 200);
            assert!(page.contains(&format!("name=\"agent\" content=\"{root}\"")), "{path}: {page}");
            if !above.is_empty() {
                assert_eq!(get(&ui, path.trim_end_matches('/')).await.1, above);
            }
            assert!(serve_ui_path(&ui, "/v1/nothing", "dc1").await.is_none());
        }
    }

    #[tokio::test]
    async fn assets_are_immutable_and_served_under_a_content_hash() {
        let ui = Ui { path: "/ui/".to_owned(), folder: None };
        let response = serve_ui_path(&ui, &format!("/ui/{MARK}/main.js"), "dc1").await.expect("it is there");
        let header = |name: &str| response.headers[name].to_str().expect("text").to_owned();
        assert_eq!(header("content-type"), "text/javascript; charset=utf-8");
        assert!(header("cache-control").contains("immutable") && header("content-encoding") == "gzip");
        assert_eq!(get(&ui, &format!("/ui/{MARK}/other.js")).await.0, 404);
        assert_eq!(get(&ui, "/ui/dc1/services/web").await.1, "../../#/services/web");
        let served = |name: &str| FILES.iter().any(|(file, _)| *file == name);
        let before = format!("\"{MARK}/");
        let named = INDEX.split(&before).skip(1).filter_map(|rest| rest.split('"').next());
        assert!(named.clone().count() > 10 && named.clone().all(served), "{INDEX}");
        let scripts = FILES.iter().filter(|(name, _)| name.ends_with(".js"));
        let deferred = scripts.map(|(script, _)| *script).filter(|script| named.clone().all(|name| name != *script));
        assert_eq!(deferred.collect::<Vec<_>>(), ["access-form.js", "access.js"], "load all others at once");
    }

    #[tokio::test]
    async fn files_outside_the_custom_ui_directory_are_not_served() {
        let folder = tempfile::tempdir().unwrap();
        let ui = Ui { path: "/ui/".to_owned(), folder: Some(folder.path().join("ui")) };
        fs::write(folder.path().join("secret"), "secret").unwrap();
        assert!(get(&ui, "/ui/").await.2.contains("ui_config.dir"));
        fs::create_dir(folder.path().join("ui")).unwrap();
        fs::write(folder.path().join("ui/index.html"), "page").unwrap();
        fs::write(folder.path().join("ui/app.css"), "style").unwrap();
        for (path, expected) in [
            ("/ui/", "page"),
            ("/ui/app.css", "style"),
            ("/ui/dc1/services", "page"),
            ("/ui/../secret", "page"),
            ("/ui//etc/passwd", "page"),
        ] {
            assert_eq!(get(&ui, path).await.2, expected, "{path}");
        }
    }

    #[test]
    fn vendored_libraries_match_the_digests_in_libraries_json() {
        let vendor = Path::new(env!("CARGO_MANIFEST_DIR")).join("ui/vendor");
        let libraries: Value = serde_json::from_slice(&fs::read(vendor.join("libraries.json")).unwrap()).unwrap();
        let files = libraries.as_array().unwrap().iter().flat_map(|library| library["files"].as_object().unwrap());
        let mut known: Vec<&str> = Vec::new();
        for (name, digest) in files {
            let found = Digest::of(&fs::read(vendor.join(name)).unwrap()).to_string();
            assert_eq!(found, format!("sha256:{}", digest.as_str().unwrap()), "{name}");
            known.push(name);
        }
        let mut served = FILES.iter().filter_map(|(name, _)| name.strip_prefix("vendor/"));
        assert!(served.all(|name| !name.ends_with(".js") || known.contains(&name)));
    }
}
