//! Login with auth methods that contact an issuer: `JWKSURL`, `OIDCDiscoveryURL` and `kubernetes`.

use std::net::TcpListener;

use real::agent::Binary;
use real::tools::{expect_success, installed_tool_command};
use serde_json::{Value, json};

use super::api::{Api, ROOT_TOKEN, eventually, json_str_or_empty, start_default_deny_server};
use super::issuer::{MockIdentityProvider, SigningKey, encode_base64_url, jwt_signing_input};

const UNKNOWN_KEY_ERROR: &str = "no known key successfully validated the token signature";
const KEY_FETCH_ERROR: &str = "could not fetch the signing keys";
const OIDC_DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
const TOKEN_REVIEWS_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

/// Creates a `jwt` auth method that grants the service identity `web`.
fn create_jwt_method(root: &Api, name: &str, config: &Value) {
    root.call_ok(&format!("PUT acl/auth-method {}", json!({"Name": name, "Type": "jwt", "Config": config})));
    root.call_ok(&format!(
        "PUT acl/binding-rule {}",
        json!({"AuthMethod": name, "BindType": "service", "BindName": "web"})
    ));
}

/// Logs in with a JWT, and returns the new token or the error.
fn login(api: &Api, method: &str, jwt: &str) -> Result<Value, String> {
    let anonymous = Api { secret: String::new(), ..*api };
    let response = anonymous.call(&format!("POST acl/login {}", json!({"AuthMethod": method, "BearerToken": jwt})));
    match response.status {
        200 => Ok(serde_json::from_slice(&response.body).expect("a token")),
        _ => Err(response.text()),
    }
}

#[track_caller]
fn assert_rejected(result: Result<Value, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "expected {reason:?}: {result:?}");
}

#[test]
fn login_picks_up_rotated_signing_keys_and_uses_cached_keys_during_an_issuer_outage() {
    let (mut agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let issuer = MockIdentityProvider::start("http");
    let [old, new, unknown] = ["old", "new", "unknown"].map(SigningKey::new);
    let attempt = |key: &SigningKey| login(&root, "m", &key.sign(&json!({})));
    issuer.set_ok_response("/keys", &old.key_set());
    create_jwt_method(&root, "m", &json!({"jwksurl": format!("{}/keys?access=hunter2", issuer.url)}));

    assert_rejected(login(&root, "m", "malformed"), "three parts");
    assert!(issuer.requests().is_empty());
    assert_eq!(attempt(&old).unwrap()["ServiceIdentities"][0]["ServiceName"], "web");
    attempt(&old).unwrap();
    assert_eq!(issuer.requests().len(), 1);

    issuer.set_ok_response("/keys", &new.key_set());
    attempt(&new).unwrap();
    assert_rejected(attempt(&old), UNKNOWN_KEY_ERROR);

    issuer.set_response("/keys", "503 Service Unavailable", &json!({}));
    eventually("failed fetch", || attempt(&unknown).unwrap_err().contains(KEY_FETCH_ERROR));
    attempt(&new).unwrap();
    let warning = agent.wait_for_line(KEY_FETCH_ERROR);
    assert!(warning.contains("unexpected response code 503") && !warning.contains("hunter2"), "{warning}");

    // Any change to the auth method evicts its cached keys.
    let mut method = root.call_ok("GET acl/auth-method/m");
    method["Description"] = "changed".into();
    root.call_ok(&format!("PUT acl/auth-method/m {method}"));
    assert_rejected(attempt(&new), KEY_FETCH_ERROR);
    issuer.set_ok_response("/keys", &new.key_set());
    eventually("login after the outage", || attempt(&new).is_ok());
}

#[test]
fn oidc_discovery_verifies_the_issuer_and_requires_a_trusted_certificate() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let issuer = MockIdentityProvider::start("https");
    let other = MockIdentityProvider::start("https");
    let key = SigningKey::new("a");
    issuer.set_ok_response(
        OIDC_DISCOVERY_PATH,
        &json!({"issuer": issuer.url, "jwks_uri": format!("{}/moved", issuer.url)}),
    );
    issuer.set_response("/moved", "302 Found\r\nlocation: /keys", &json!({}));
    issuer.set_ok_response("/keys", &key.key_set());
    let jwt = key.sign(&json!({"iss": issuer.url}));

    create_jwt_method(&root, "oidc", &json!({"OIDCDiscoveryURL": issuer.url, "OIDCDiscoveryCACert": issuer.ca_pem}));
    login(&root, "oidc", &jwt).unwrap();
    assert_rejected(login(&root, "oidc", &key.sign(&json!({"iss": other.url}))), "invalid issuer");

    let url = format!("{}/keys", issuer.url);
    create_jwt_method(&root, "trusted", &json!({"JWKSURL": url, "JWKSCACert": issuer.ca_pem}));
    create_jwt_method(&root, "other-ca", &json!({"JWKSURL": url, "JWKSCACert": other.ca_pem}));
    create_jwt_method(&root, "system-cas", &json!({"JWKSURL": url}));
    login(&root, "trusted", &jwt).unwrap();
    assert_rejected(login(&root, "other-ca", &jwt), KEY_FETCH_ERROR);
    assert_rejected(login(&root, "system-cas", &jwt), KEY_FETCH_ERROR);
}

#[test]
fn a_login_fails_and_the_cause_is_logged_if_the_issuer_misbehaves() {
    let (mut agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let issuer = MockIdentityProvider::start("https");
    let plain = MockIdentityProvider::start("http");
    let key = SigningKey::new("a");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = &issuer.url;
    let plain_keys = format!("{}/keys", plain.url);
    plain.set_ok_response("/keys", &key.key_set());
    issuer.set_ok_response("/huge", &json!({"keys": key.key_set()["keys"], "padding": "x".repeat(1 << 20)}));
    issuer.set_ok_response("/text", &json!("not a key set"));
    issuer.set_response("/loop", "302 Found\r\nlocation: /loop", &json!({}));
    issuer.set_response("/downgrade", &format!("302 Found\r\nlocation: {plain_keys}"), &json!({}));
    issuer.set_ok_response(
        &format!("/a{OIDC_DISCOVERY_PATH}"),
        &json!({"issuer": format!("{url}/a"), "jwks_uri": plain_keys}),
    );
    issuer.set_ok_response(&format!("/b{OIDC_DISCOVERY_PATH}"), &json!({"issuer": url, "jwks_uri": plain_keys}));
    let jwks = |path: &str| json!({"JWKSURL": format!("{url}{path}"), "JWKSCACert": issuer.ca_pem});
    let oidc = |path: &str| json!({"OIDCDiscoveryURL": format!("{url}{path}"), "OIDCDiscoveryCACert": issuer.ca_pem});

    for (name, config, cause) in [
        ("huge", jwks("/huge"), "a response of up to 1048576 bytes"),
        ("text", jwks("/text"), "must be a JSON object"),
        ("loop", jwks("/loop"), "more than 3 redirects"),
        ("downgrade", jwks("/downgrade"), "the redirect target must be an https:// URL"),
        ("plain-keys", oidc("/a"), "jwks_uri must be an https:// URL"),
        ("other-issuer", oidc("/b"), "names the issuer"),
        ("silent", json!({"JWKSURL": format!("http://{}", silent.local_addr().unwrap())}), "did not respond"),
    ] {
        create_jwt_method(&root, name, &config);
        let error = login(&root, name, &key.sign(&json!({}))).unwrap_err();
        assert!(error.contains(KEY_FETCH_ERROR) && !error.contains("127.0.0.1"), "{error}");
        agent.wait_for_line(cause);
    }
    assert!(plain.requests().is_empty());
}

#[test]
fn rsa_signatures_made_by_openssl_are_verified() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let issuer = MockIdentityProvider::start("http");
    let directory = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str| {
        expect_success(
            installed_tool_command("openssl")
                .args(arguments.split_whitespace())
                .current_dir(&directory)
                .output()
                .unwrap(),
        )
    };
    openssl("genrsa -out key.pem 2048");
    let modulus = openssl("rsa -in key.pem -noout -modulus");
    let hex = modulus.trim().trim_start_matches("Modulus=");
    let modulus: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    issuer.set_ok_response("/", &json!({"keys": [{"kty": "RSA", "n": encode_base64_url(modulus), "e": "AQAB"}]}));
    create_jwt_method(&root, "remote", &json!({"JWKSURL": issuer.url}));
    create_jwt_method(&root, "static", &json!({"JWTValidationPubKeys": [openssl("rsa -in key.pem -pubout")]}));
    let certificate = openssl("req -x509 -key key.pem -subj /CN=issuer");
    create_jwt_method(&root, "certificate", &json!({"JWTValidationPubKeys": [certificate]}));
    create_jwt_method(&root, "rs256-only", &json!({"JWKSURL": issuer.url, "JWTSupportedAlgs": ["RS256"]}));

    for algorithm in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"] {
        let message = jwt_signing_input(&json!({"alg": algorithm}), &json!({}));
        std::fs::write(directory.path().join("message"), &message).unwrap();
        let pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
        let padding = if algorithm.starts_with('P') { pss } else { "" };
        openssl(&format!("dgst -sha{} -sign key.pem {padding} -out signature message", &algorithm[2..]));
        let jwt =
            format!("{message}.{}", encode_base64_url(std::fs::read(directory.path().join("signature")).unwrap()));
        let accepted =
            ["remote", "static", "certificate", "rs256-only"].map(|method| login(&root, method, &jwt).is_ok());
        assert_eq!(accepted, [true, true, true, algorithm == "RS256"], "{algorithm}");
    }
}

#[test]
fn an_unsafe_auth_method_setting_is_rejected_with_the_reason() {
    let (_agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let plain = MockIdentityProvider::start("http");
    let jwt = SigningKey::new("a").sign(&json!({}));
    let https = plain.url.replace("http", "https");
    for (kind, config, reason) in [
        ("jwt", json!({"JWKSURL": "file:///keys"}), "JWKSURL must be an http:// or https:// URL"),
        ("jwt", json!({"JWKSURL": plain.url.replace("//", "//me:hunter2@")}), "must not contain credentials"),
        ("jwt", json!({"JWKSURL": plain.url, "JWKSCACert": plain.ca_pem}), "if JWKSCACert is set"),
        ("jwt", json!({"JWKSURL": https, "JWKSCACert": "ca.pem"}), "JWKSCACert must contain CA certificates"),
        ("jwt", json!({"JWKSURL": https, "jwksurl": https}), "JWKSURL is set twice"),
        ("kubernetes", json!({"ServiceAccountJWT": jwt}), "Config.Host is required"),
        ("kubernetes", json!({"Host": plain.url, "ServiceAccountJWT": jwt}), "Host must be an https:// URL"),
        ("kubernetes", json!({"Host": https, "ServiceAccountJWT": "hunter2"}), "is not a valid JWT"),
        ("kubernetes", json!({"Host": https, "ServiceAccountJWT": jwt, "MapNamespaces": true}), "MapNamespaces"),
    ] {
        let error = root.call(&format!("PUT acl/auth-method {}", json!({"Name": "m", "Type": kind, "Config": config})));
        assert!(error.text().contains(reason) && !error.text().contains("hunter2"), "{}", error.text());
    }
    assert!(root.list("acl/auth-methods").is_empty());
}

#[test]
fn a_kubernetes_login_gets_the_permissions_that_are_bound_to_its_service_account() {
    let (mut agent, root) = start_default_deny_server(Binary::Lictor, &[]);
    let cluster = MockIdentityProvider::start("https");
    let key = SigningKey::new("a");
    let [expired, reviewer, pod] = ["expired", "reviewer", "pod"].map(|subject| key.sign(&json!({"sub": subject})));
    let acl = |words: &[&str]| {
        let (succeeded, output) = agent.run_cli(&[&["acl"], words, &["-token", ROOT_TOKEN]].concat());
        assert!(succeeded, "{output}");
    };
    let host = format!("-kubernetes-host={}", cluster.url.trim_start_matches("https://"));
    let ca = format!("-kubernetes-ca-cert={}", cluster.ca_pem);
    let jwt_flag = "-kubernetes-service-account-jwt";
    acl(&["auth-method", "create", "-name=k8s", "-type=kubernetes", &host, &ca, jwt_flag, &expired]);
    acl(&["auth-method", "update", "-name=k8s", jwt_flag, &reviewer]);
    acl(&["policy", "create", "-name=shop", r#"-rules=key_prefix "shop/" { policy = "write" }"#]);
    let rule = ["binding-rule", "create", "-method=k8s", "-selector=serviceaccount.namespace==shop"];
    acl(&[&rule[..], &["-bind-name=${serviceaccount.name}"]].concat());
    acl(&[&rule[..], &["-bind-type=policy", "-bind-name=${serviceaccount.namespace}"]].concat());
    let of_jwt = json!({"AuthMethod": "k8s", "BindType": "service", "BindName": "a", "Selector": "value.a != b"});
    assert!(root.call(&format!("PUT acl/binding-rule {of_jwt}")).text().contains("Selector is invalid"));
    let authenticate = |namespace: &str, annotations: Value| {
        let user = json!({"username": format!("system:serviceaccount:{namespace}:web"), "uid": "u1"});
        cluster.set_response(
            TOKEN_REVIEWS_PATH,
            "201 Created",
            &json!({"status": {"authenticated": true, "user": user}}),
        );
        let object = json!({"metadata": {"uid": "u1", "annotations": annotations}});
        cluster.set_ok_response(&format!("/api/v1/namespaces/{namespace}/serviceaccounts/web"), &object);
        login(&root, "k8s", &pod)
    };

    let token = authenticate("shop", json!(null)).unwrap();
    assert_eq!(token["ServiceIdentities"][0]["ServiceName"], "web");
    let holder = Api::of(&agent, json_str_or_empty(&token["SecretID"]));
    assert_eq!(["PUT kv/shop/a v", "PUT kv/other v"].map(|line| holder.call_for_status(line)), [200, 403]);
    let requests = cluster.requests();
    assert!(requests[0].starts_with("POST") && requests[0].contains(&pod), "{requests:?}");
    assert!(requests.iter().all(|request| request.contains(&format!("Bearer {reviewer}"))), "{requests:?}");
    let renamed = authenticate("shop", json!({"consul.hashicorp.com/service-name": "front"})).unwrap();
    assert_eq!(renamed["ServiceIdentities"][0]["ServiceName"], "front");
    assert_rejected(authenticate("other", json!(null)), "Permission denied");

    cluster.set_response(
        TOKEN_REVIEWS_PATH,
        "201 Created",
        &json!({"status": {"error": format!("{pod} was revoked")}}),
    );
    assert_eq!(login(&root, "k8s", &pod).unwrap_err().trim(), "lookup failed: service account jwt not valid");
    cluster.set_response(TOKEN_REVIEWS_PATH, "403 Forbidden", &json!({"message": reviewer}));
    assert_rejected(login(&root, "k8s", &pod), "could not query the Kubernetes API server");
    agent.wait_for_line("to create tokenreviews");
    assert!(!agent.output_lines().iter().any(|line| line.contains(&reviewer) || line.contains(&pod)));
    assert!(!root.call("GET acl/auth-methods").text().contains(&reviewer));
}
