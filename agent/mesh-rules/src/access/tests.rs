//! Tests of authorization decisions for connections and requests, with real JWT signatures.

use std::borrow::Cow;

use agent_core::state::test_harness::StateHarness;
use agent_core::state::{Command, State};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use super::*;
use crate::routing::{HeaderChanges, RequestHead};

const NOW_S: u64 = 1_800_000_000;

/// A test request: its request line (`METHOD TARGET`) and its headers.
pub struct Request<'a>(pub &'a str, pub &'a [(&'a str, &'a str)]);

impl RequestHead for Request<'_> {
    fn method(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    fn path(&self) -> &str {
        self.0.split([' ', '?']).nth(1).unwrap_or_default()
    }

    fn query(&self) -> &str {
        self.0.split_once('?').unwrap_or_default().1
    }

    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        self.1.iter().find(|header| header.0 == name).map(|header| header.1.into())
    }
}

/// Returns a state that contains these config entries. The entries are stored without validation, to simulate entries
/// that an earlier version stored.
fn state_with_entries(entries: &[Value]) -> State {
    let mut trial = StateHarness::new();
    let put = |entry| Entry::decode(entry).expect("a well-formed entry").put_op(None);
    trial.apply(Command::Documents(entries.iter().map(put).collect()));
    trial.state
}

fn connection_access(state: &State, source: &str, default: bool) -> ConnectionAccess {
    let intentions = ServiceIntentions::compile(&|kind, name| Entry::find(state, kind, name), "db");
    intentions.authorize_connection(source, "", &Decision { allowed: default, reason: String::new() })
}

fn authorize(state: &State, source: &str, default: bool, request: &Request<'_>) -> Result<HeaderChanges, u16> {
    match connection_access(state, source, default) {
        ConnectionAccess::Allow => Ok(HeaderChanges::default()),
        ConnectionAccess::Deny(_) => Err(0),
        ConnectionAccess::PerRequest(rules) => {
            rules.authorize(request, &|_| None, NOW_S * 1000).map_err(|denial| denial.status)
        }
    }
}

/// Returns the HTTP status of a request from `web`: 200 if it is allowed, and 0 if the whole connection is denied.
fn status_for_request(state: &State, default: bool, request: &Request<'_>) -> u16 {
    authorize(state, "web", default, request).err().unwrap_or(200)
}

fn intentions_entry(name: &str, sources: Value) -> Value {
    json!({"Kind": Kind::ServiceIntentions, "Name": name, "Sources": sources})
}

fn key_pair_from_seed(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("any seed is a key")
}

fn jwt_provider_entry(mut fields: Value) -> Value {
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(key_pair_from_seed(1).public_key())}]});
    (fields["Kind"], fields["Name"]) = (Kind::JwtProvider.name().into(), "idp".into());
    fields["JSONWebKeySet"] = json!({"Local": {"JWKS": STANDARD.encode(keys.to_string())}});
    fields
}

fn signed_jwt(seed: u8, claims: &Value) -> String {
    let message = [&json!({"alg": "EdDSA"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(key_pair_from_seed(seed).sign(message.as_bytes())))
}

fn intentions_requiring_jwt(claims: Value) -> Value {
    let mut entry =
        intentions_entry("db", json!([{"Name": "web", "Action": "allow"}, {"Name": "bad", "Action": "deny"}]));
    entry["JWT"] = json!({"Providers": [{"Name": "IdP", "VerifyClaims": claims}]});
    entry
}

#[test]
fn the_first_matching_permission_allows_or_denies_a_request_under_any_default_policy() {
    let permissions = json!([
        {"action": "deny", "http": [{"path_prefix": "/admin"}]},
        {"Action": "allow", "HTTP": {"PathRegex": "/items/[0-9]+", "Methods": ["GET"]}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/public", "Header": {"Name": "X-Role", "Exact": "staff"}}},
    ]);
    let state = state_with_entries(&[intentions_entry("db", json!({"Name": "web", "Permissions": permissions}))]);
    let staff = &[("x-role", "staff")][..];
    for (line, headers, expected) in [
        ("GET /items/7", &[][..], [200, 200]),
        ("PUT /items/7", &[], [403, 200]),
        ("GET /items/7/x", &[], [403, 200]),
        ("GET /public/a", staff, [200, 200]),
        ("GET /public/a%2Fb;v=1", staff, [200, 200]),
        ("GET /admin/x", staff, [403, 403]),
        ("GET //admin", &[], [403, 403]),
        ("GET /public/..%2Fadmin", staff, [403, 403]),
        ("GET /public/..;/admin", staff, [403, 403]),
    ] {
        assert_eq!(
            [false, true].map(|default| status_for_request(&state, default, &Request(line, headers))),
            expected,
            "{line}"
        );
    }
}

#[test]
fn a_denied_path_is_denied_in_every_encoding() {
    for (field, rule, denied, allowed) in [
        ("PathPrefix", "/users/@me", "/users/@me /users/%40me/x /x/..%2Fusers/%40me", "/users/%2540me /users/me"),
        ("PathExact", "/job:run", "/job%3Arun /job%3Arun;x", "/job%3Arun2"),
        ("PathPrefix", "/café", "/café /caf%C3%A9/%FF", "/caf%C3%A8"),
        ("PathPrefix", "/caf%c3%a9", "/café /caf%C3%A9", "/cafe"),
        ("PathExact", "/%7Eadmin", "/~admin", "/admin"),
        ("PathPrefix", "/.", "/.git", "/a%20b"),
        ("PathRegex", "/users/@me/.*", "/users/%40me/%0A /users/%40me/%FF", "/users/%40you/"),
        ("PathRegex", "/a%20b", "/a%20b", "/a%20c"),
    ] {
        let permissions =
            json!([{"Action": "deny", "HTTP": {field: rule}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]);
        let state = state_with_entries(&[intentions_entry("db", json!({"Name": "web", "Permissions": permissions}))]);
        for (paths, expected) in [(denied, 403), (allowed, 200)] {
            for path in paths.split(' ') {
                assert_eq!(
                    status_for_request(&state, false, &Request(&format!("GET {path}"), &[])),
                    expected,
                    "{rule}: {path}"
                );
            }
        }
    }
}

#[test]
fn an_intention_with_an_invalid_http_path_denies_the_whole_connection() {
    let permission = json!({"Action": "deny", "HTTP": {"PathExact": "/admin?x=1"}});
    let state = state_with_entries(&[intentions_entry("db", json!({"Name": "web", "Permissions": permission}))]);
    assert_eq!(status_for_request(&state, true, &Request("GET /admin?x=1", &[])), 0);
}

#[test]
fn percent_encoding_a_path_grants_no_extra_access() {
    let jwt = json!({"Providers": [{"Name": "idp"}]});
    let permissions = json!([
        {"Action": "allow", "HTTP": {"PathPrefix": "/@me"}, "JWT": jwt},
        {"Action": "allow", "HTTP": {"PathRegex": "/files/[a-z0-9%]+"}},
        {"Action": "allow", "HTTP": {"PathExact": "/job:run"}},
    ]);
    let state = state_with_entries(&[
        jwt_provider_entry(json!({})),
        intentions_entry("db", json!({"Name": "web", "Permissions": permissions})),
    ]);
    for (line, default, expected) in
        [("GET /%40me", true, 401), ("GET /files/a%20b", false, 200), ("GET /job%3Arun", false, 403)]
    {
        assert_eq!(status_for_request(&state, default, &Request(line, &[])), expected, "{line}");
    }
}

#[test]
fn a_connection_is_allowed_only_if_the_authorize_endpoint_would_allow_it() {
    let allow_all = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]);
    let rules = [
        json!({"Action": "allow"}),
        json!({"Action": "deny"}),
        json!({"Permissions": allow_all}),
        json!({"Action": "allow", "Permissions": allow_all}),
        json!({"Permissions": {"Action": "allow", "HTTP": {"Unknown": 1}}}),
        json!({"Action": "allow", "Partition": "team"}),
        json!({"Action": "allow", "SamenessGroup": "group"}),
    ];
    let named = |rule: &Value, name: &str| {
        let mut source = rule.clone();
        source["Name"] = name.into();
        source
    };
    for (exact, wildcard) in rules.iter().flat_map(|one| rules.iter().map(move |other| (one, other))) {
        let state = state_with_entries(&[
            intentions_entry("db", json!([named(exact, "web")])),
            intentions_entry("*", json!([named(wildcard, "*"), named(exact, "api")])),
        ]);
        for (source, rule) in [("WEB", exact), ("api", exact), ("other", wildcard)] {
            let decision = intention::authorize_l4_connection(
                &state,
                &NamespacedName::new("", source),
                "",
                &NamespacedName::new("", "db"),
                true,
            );
            let access = connection_access(&state, source, true);
            assert_eq!(matches!(access, ConnectionAccess::Allow), decision.allowed, "{source}: {rule}");
            assert_eq!(matches!(access, ConnectionAccess::PerRequest(_)), *rule == rules[2], "{source}: {rule}");
        }
    }
}

#[test]
fn a_stored_jwt_block_without_providers_denies_all_connections() {
    let permission = json!({"Action": "allow", "JWT": {"Providers": []}});
    let mut whole_entry = intentions_entry("db", json!([{"Name": "web", "Action": "allow"}]));
    whole_entry["JWT"] = json!({});
    for entry in [whole_entry, intentions_entry("db", json!([{"Name": "web", "Permissions": [permission]}]))] {
        assert_eq!(status_for_request(&state_with_entries(&[entry]), true, &Request("GET /", &[])), 0);
    }
}

#[test]
fn a_jwt_is_rejected_if_its_signature_or_claims_are_invalid() {
    let entries = [
        jwt_provider_entry(json!({"Issuer": "us", "Audiences": ["db"]})),
        intentions_requiring_jwt(json!([{"Path": ["perms", "roles"], "Value": "admin"}])),
    ];
    let state = state_with_entries(&entries);
    let valid = json!({"iss": "us", "aud": ["x", "db"], "exp": NOW_S - 20, "perms": {"roles": ["admin"]}});
    let with = |state: &State, token: String| {
        status_for_request(state, true, &Request("GET /", &[("authorization", &format!("bearer {token}"))]))
    };
    assert_eq!(with(&state, signed_jwt(1, &valid)), 200);
    assert_eq!(with(&state, signed_jwt(2, &valid)), 401);
    assert_eq!(with(&state_with_entries(&entries[1..]), signed_jwt(1, &valid)), 401, "the provider does not exist");
    for (claim, value, expected) in [
        ("iss", json!("them"), 401),
        ("aud", json!("x"), 401),
        ("exp", json!(NOW_S - 40), 401),
        ("exp", json!("never"), 401),
        ("nbf", json!(NOW_S + 40), 401),
        ("perms", json!({"roles": "user"}), 403),
        ("perms", json!("admin"), 403),
    ] {
        let mut claims = valid.clone();
        claims[claim] = value;
        assert_eq!(with(&state, signed_jwt(1, &claims)), expected, "{claims}");
    }
    let query = format!("GET /?access_token={}", signed_jwt(1, &valid));
    assert_eq!(status_for_request(&state, true, &Request(&query, &[])), 200);
    assert_eq!(status_for_request(&state, true, &Request(&query, &[("authorization", "Bearer other")])), 401);
    let without = ["web", "unlisted", "bad"].map(|source| authorize(&state, source, true, &Request("GET /", &[])));
    assert_eq!(without, [Err(401), Err(401), Err(0)]);
}

#[test]
fn a_path_that_requires_a_jwt_is_denied_without_one_even_if_the_default_is_allow() {
    let permission =
        json!({"Action": "allow", "HTTP": {"PathPrefix": "/admin"}, "JWT": {"Providers": {"Name": "idp"}}});
    let state = state_with_entries(&[
        jwt_provider_entry(json!({"Locations": {"Cookie": {"Name": "id"}}})),
        intentions_entry("db", json!({"Name": "web", "Permissions": permission})),
    ]);
    let cookie = format!("a=b; id={}", signed_jwt(1, &json!({})));
    assert_eq!(status_for_request(&state, true, &Request("GET /admin", &[])), 401);
    assert_eq!(status_for_request(&state, true, &Request("GET /admin", &[("cookie", &cookie)])), 200);
    assert_eq!(status_for_request(&state, true, &Request("GET /", &[])), 200);
}

#[test]
fn only_a_verified_jwt_payload_is_forwarded_to_the_service() {
    let forwarding =
        jwt_provider_entry(json!({"Forwarding": {"HeaderName": "X-Payload", "PadForwardPayloadHeader": true}}));
    let sources = json!([
        {"Name": "web", "Permissions": {"Action": "allow", "JWT": {"Providers": {"Name": "idp"}}}},
        {"Name": "api", "Action": "allow"},
    ]);
    let state = state_with_entries(&[forwarding, intentions_entry("db", sources)]);
    let bearer = format!("Bearer {}", signed_jwt(1, &json!({})));
    let request = Request("GET /", &[("authorization", &bearer), ("x-payload", "forged")]);
    let [verified, unverified] = ["web", "api"].map(|source| authorize(&state, source, false, &request).unwrap());
    assert_eq!(verified.set, [("x-payload".to_owned(), "e30=".to_owned())]);
    assert_eq!(verified.remove, ["authorization"]);
    assert_eq!((unverified.remove, unverified.set), (vec!["x-payload".to_owned()], vec![]));
}

#[test]
fn a_remote_jwks_is_not_fetched_if_its_trusted_ca_is_not_inline_pem() {
    let fetched = |trusted: Value| {
        let remote =
            json!({"URI": "https://idp.test/keys", "JWKSCluster": {"TLSCertificates": {"TrustedCA": trusted}}});
        let provider = json!({"Kind": Kind::JwtProvider, "Name": "idp", "JSONWebKeySet": {"Remote": remote}});
        let state = state_with_entries(&[provider, intentions_requiring_jwt(Value::Null)]);
        let intentions = ServiceIntentions::compile(&|kind, name| Entry::find(&state, kind, name), "db");
        intentions.remote_jwks().into_iter().map(|remote| remote.ca_pem).collect::<Vec<_>>()
    };
    assert_eq!(fetched(Value::Null), [""]);
    let pem = "-----BEGIN CERTIFICATE-----";
    assert_eq!(fetched(json!({"InlineString": pem})), [pem]);
    assert!(fetched(json!({"InlineString": "junk"})).is_empty());
    assert_eq!(fetched(json!({"Filename": "/ca.pem"})), Vec::<String>::new());
}
