//! Finds the certificate that limits how long clients can connect.
//!
//! Servers send certificates that clients do not use: leftovers of an earlier CA, and cross-signed copies of a root
//! that clients already have. A client needs only one path from the server's certificate to a root.

use crate::certificate::{Certificate, Name};

/// The maximum number of certificates to consider in a chain. Real chains have at most a handful.
const CHAIN_LENGTH_MAX: usize = 16;

/// Whether a CA in Mozilla's list of root certificates has this subject name.
pub fn is_public_root(name: Name<'_>) -> bool {
    webpki_roots::TLS_SERVER_ROOTS.iter().any(|root| name.matches(Name(root.subject.as_ref())))
}

/// Picks the certification path that stays valid the longest, and returns the index of the certificate that expires
/// first on that path. A certificate that is not valid yet counts as expired. A path ends at a self-issued certificate,
/// or at a certificate whose issuer is a root or is missing from `chain`.
pub fn find_first_to_expire(chain: &[Certificate<'_>], now: i64, is_root: impl Fn(Name<'_>) -> bool) -> Option<usize> {
    let chain = &chain[..chain.len().min(CHAIN_LENGTH_MAX)];
    let issuers_of = |certificate: &Certificate<'_>| -> Vec<usize> {
        let mut issuers: Vec<_> =
            (0..chain.len()).filter(|index| chain[*index].subject.matches(certificate.issuer)).collect();
        if !issuers.is_empty() && (certificate.subject.matches(certificate.issuer) || is_root(certificate.issuer)) {
            issuers.clear();
        }
        issuers
    };
    let issuers: Vec<_> = chain.iter().map(issuers_of).collect();
    let lasts_until = |index: &usize| if chain[*index].start > now { now - 1 } else { chain[*index].end };
    // A certificate can have several paths toward a root. The best path is the one that stays valid the longest.
    // `limits[i]` is the index of the first certificate to expire on the best path of certificate `i`. Each iteration
    // extends the paths by one issuer.
    let mut limits: Vec<usize> = (0..chain.len()).collect();
    for _ in 1..chain.len() {
        let limit_of = |index: usize| {
            let best_issuer = issuers[index].iter().map(|issuer| limits[*issuer]).max_by_key(lasts_until);
            best_issuer.filter(|limit| lasts_until(limit) < lasts_until(&index)).unwrap_or(index)
        };
        limits = (0..chain.len()).map(limit_of).collect();
    }
    limits.first().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a name with only a common name.
    fn name(text: &str) -> Name<'static> {
        let length = text.len() as u8;
        let head = [0x31, length + 9, 0x30, length + 7, 6, 3, 0x55, 4, 3, 0x0c, length];
        Name([&head[..], text.as_bytes()].concat().leak())
    }

    fn certificate(subject: &str, issuer: &str, end: i64) -> Certificate<'static> {
        Certificate { subject: name(subject), issuer: name(issuer), start: -100, end }
    }

    /// Builds a chain that starts with a leaf certificate and continues with `others`. Returns the index that
    /// `find_first_to_expire` selects. The leaf is issued by `ca` and expires at time 50.
    fn index_of_first_to_expire(others: impl IntoIterator<Item = Certificate<'static>>) -> Option<usize> {
        let chain: Vec<_> = [certificate("leaf", "ca", 50)].into_iter().chain(others).collect();
        find_first_to_expire(&chain, 0, |name| name.short_name() == "trusted")
    }

    #[test]
    fn the_ca_certificate_is_reported_if_it_expires_before_the_leaf() {
        assert_eq!(index_of_first_to_expire([certificate("root", "root", 10), certificate("CA", "root", 90)]), Some(1));
        assert_eq!(index_of_first_to_expire([certificate("ca", "trusted", -1)]), Some(1));
        assert_eq!(index_of_first_to_expire([Certificate { start: 5, ..certificate("ca", "trusted", 90) }]), Some(1));
    }

    #[test]
    fn an_expired_certificate_is_ignored_if_clients_can_verify_the_leaf_without_it() {
        assert_eq!(index_of_first_to_expire([certificate("other", "root", -1)]), Some(0));
        assert_eq!(index_of_first_to_expire([certificate("ca", "root", -1), certificate("ca", "root", 90)]), Some(0));
        assert_eq!(
            index_of_first_to_expire([certificate("ca", "trusted", 90), certificate("trusted", "old", -1)]),
            Some(0)
        );
    }

    #[test]
    fn the_longest_lasting_certification_path_decides_the_expiry() {
        let others = [certificate("ca", "old", 90), certificate("old", "old", -1), certificate("ca", "new", 40)];
        assert_eq!(index_of_first_to_expire(others), Some(3));
    }

    #[test]
    fn mutually_cross_signed_ca_certificates_do_not_cause_a_loop() {
        assert_eq!(index_of_first_to_expire([certificate("ca", "other", 90), certificate("other", "ca", 20)]), Some(2));
    }
}
