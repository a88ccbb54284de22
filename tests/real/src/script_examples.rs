//! The device scripts of `docs/plugins/scripts.md`, and a lighttpd that serves the pages that they read.

use std::fs;
use std::path::Path;

use crate::readme::blocks;
use crate::servers::Server;
use crate::tools::{installed_tool_command, tools_dir};

/// The password of the user `monitor`. It needs escaping in a URL and in a form.
pub const PASSWORD: &str = "hunter2&@/";
/// [`PASSWORD`], percent-encoded.
pub const ESCAPED_PASSWORD: &str = "hunter2%26%40%2F";

const LIGHTTPD_SETTINGS: &str = r#"
server.modules = ("mod_auth", "mod_authn_file", "mod_cgi", "mod_setenv")
server.document-root = var.CWD + "/www"
server.upload-dirs = (var.CWD)
auth.backend = "plain"
auth.backend.plain.userfile = var.CWD + "/users"
auth.require = (
  "/ISAPI/" => ("method" => "digest", "realm" => "camera", "require" => "valid-user", "algorithm" => "MD5"),
  "/sha256" => ("method" => "digest", "realm" => "server", "require" => "valid-user", "algorithm" => "SHA-256"),
  "/basic" => ("method" => "basic", "realm" => "router", "require" => "valid-user"),
  "/api/" => ("method" => "basic", "realm" => "queues", "require" => "valid-user"),
)
cgi.assign = ("/login" => "/bin/sh", "/status" => "/bin/sh", "/api" => "/bin/sh")
mimetype.assign = (".latin1" => "application/json; charset=ISO-8859-1", ".utf8" => "application/json; charset=utf-8")
$HTTP["url"] =~ "\.gz$" { setenv.add-response-header = ("Content-Encoding" => "gzip") }
$HTTP["url"] =~ "\.br$" { setenv.add-response-header = ("Content-Encoding" => "br") }
"#;

const LOGIN_CGI: &str = r#"
[ "$CONTENT_TYPE" = application/x-www-form-urlencoded ] && grep -q password=ESCAPED_PASSWORD &&
  printf 'Set-Cookie: session=7; HttpOnly\nLocation: status\nStatus: 302\n'
printf 'Content-Type: text/html\n\n<form>'
"#;

const STATUS_CGI: &str = r#"
[ "$HTTP_COOKIE" = session=7 ] || exec printf 'Location: login\nStatus: 302\n\n'
printf 'Content-Type: text/html\n\n<meta charset="iso-8859-1">'
cat boiler
"#;

const QUEUE_CGI: &str = r#"
[ "$REQUEST_URI" = /api/queues/%2F/orders ] || echo 'Status: 404'
printf 'Content-Type: application/json\n\n{"messages": 3, "consumers": 1}'
"#;

/// Returns the script below the heading that starts with `heading`.
///
/// # Panics
/// If the manual has no such script, or the script has more than ten lines.
pub fn example_script(heading: &str) -> String {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/plugins/scripts.md"));
    let page = page.expect("the manual is readable");
    let (_, section) = page.split_once(&format!("\n### {heading}")).expect("the manual has the heading");
    let script = blocks(section).remove(0).text;
    assert!(script.lines().count() <= 10, "{heading}: the script has more than ten lines");
    script
}

/// Starts lighttpd as a healthy camera, boiler and queue API. It also serves `files`, each a name and its content. The
/// file `boiler` replaces the text of the boiler's status page.
///
/// # Panics
/// If lighttpd is not installed.
pub fn start_web_device(files: &[(&str, &[u8])]) -> Server {
    let storage = b"<hdd><status>ok</status><capacity>30000</capacity><freeSpace>12000</freeSpace></hdd>";
    let login = LOGIN_CGI.replace("ESCAPED_PASSWORD", ESCAPED_PASSWORD);
    let pages: [(&str, &[u8]); 5] = [
        ("ISAPI/ContentMgmt/Storage", storage),
        ("login", login.as_bytes()),
        ("status", STATUS_CGI.as_bytes()),
        ("boiler", b"Vorlauf: 61.5 \xb0C"),
        ("api", QUEUE_CGI.as_bytes()),
    ];
    Server::start(|directory, address| {
        let write = |name: &str, bytes: &[u8]| fs::write(directory.join(name), bytes).expect("a file");
        fs::create_dir_all(directory.join("www/ISAPI/ContentMgmt")).expect("a directory");
        pages.iter().chain(files).for_each(|(name, bytes)| write(&format!("www/{name}"), bytes));
        write("users", format!("monitor:{PASSWORD}\n").as_bytes());
        let ip = address.ip();
        let port = address.port();
        write("lighttpd.conf", format!("server.bind = \"{ip}\"\nserver.port = {port}{LIGHTTPD_SETTINGS}").as_bytes());
        let module = tools_dir().join("lib/mod_auth.so").canonicalize().expect("tests/setup has provided lighttpd");
        let mut command = installed_tool_command("lighttpd");
        command.args(["-D", "-f", "lighttpd.conf", "-m"]).arg(module.with_file_name("")).current_dir(directory);
        command
    })
}
