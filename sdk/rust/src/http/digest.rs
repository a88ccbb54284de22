//! Reads Digest challenges. Devices repeat parameters and ignore case, which the library rejects.

use http_auth::{ChallengeRef, DigestClient, ParamValue};

use super::challenges::{Parameters, challenges};

const ALGORITHMS: [&str; 6] = ["MD5", "MD5-sess", "SHA-256", "SHA-256-sess", "SHA-512-256", "SHA-512-256-sess"];

/// Returns a client for the first usable Digest challenge in a `WWW-Authenticate` header.
pub(super) fn client_for_header(header: &str) -> Option<DigestClient> {
    let digests = challenges(header).into_iter().filter(|(scheme, _)| scheme.eq_ignore_ascii_case("digest"));
    digests.map(|(_, parameters)| parameters).find_map(client)
}

fn client(parameters: Parameters<'_>) -> Option<DigestClient> {
    let get = |name: &str| parameters.iter().rfind(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| *value);
    let algorithm = get("algorithm").filter(|name| !name.is_empty()).unwrap_or("MD5");
    let algorithm = ALGORITHMS.into_iter().find(|known| known.eq_ignore_ascii_case(algorithm))?;
    let has_auth = |list: &str| list.split([',', ' ']).any(|qop| qop.eq_ignore_ascii_case("auth"));
    let normalized = [
        ("realm", get("realm").or(Some(""))),
        ("nonce", get("nonce")),
        ("opaque", get("opaque")),
        ("stale", get("stale")),
        ("userhash", get("userhash")),
        ("algorithm", Some(algorithm)),
        ("qop", get("qop").filter(|list| !list.is_empty()).map(|list| if has_auth(list) { "auth" } else { list })),
    ];
    let mut challenge = ChallengeRef::new("Digest");
    for (name, value) in normalized.into_iter().filter_map(|(name, value)| Some((name, value?))) {
        challenge.params.push((name, ParamValue::try_from_escaped(value).ok()?));
    }
    DigestClient::try_from(&challenge).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sloppy_challenge_is_read() {
        for header in [
            r#"Digest realm="IP Camera" nonce="a/b==" qop="auth""#,
            r#"digest Realm=IP Camera,qop=auth,auth-int,, nonce=a/b== algorithm="md5-SESS","#,
            r#"Basic realm="a\", b", Digest realm="x"; realm = "IP Camera", nonce="a/b==", qop="", algorithm="""#,
        ] {
            let client = client_for_header(header).expect(header);
            assert_eq!((client.realm(), client.nonce()), ("IP Camera", "a/b=="), "{header}");
        }
    }

    #[test]
    fn no_combination_of_separators_hangs_or_panics() {
        let parts = ["Digest", " ", "=", ",", "\"", "\\", "ü", ";"];
        for number in 0..8_usize.pow(5) {
            let header: String = (0..5).map(|digit| parts[(number >> (3 * digit)) % 8]).collect();
            assert!(client_for_header(&header).is_none(), "{header}");
        }
    }
}
