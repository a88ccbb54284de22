//! Tests of the rules for token writes.

use agent_compat::duration::{HOUR, MILLISECOND, MINUTE};

use super::TokenError::*;
use super::*;
use crate::acl::record::MANAGEMENT_POLICY_ID;
use crate::state::Command;
use crate::state::test_harness::{StateHarness, uuid_from_letter};

const NOW_MS: UnixMs = 1_000_000;
const EXPIRES_MS: UnixMs = NOW_MS + 3_600_000;

fn token_request(edit: impl FnOnce(&mut TokenRequest)) -> TokenRequest {
    let mut request = TokenRequest::default();
    edit(&mut request);
    request
}

fn id_generator(first: char) -> impl FnMut() -> String {
    let mut letters = first..;
    move || uuid_from_letter(letters.next().unwrap())
}

/// A state with one token: accessor `a`, secret `b`, valid until [`EXPIRES_MS`].
fn state_with_token(fields: &[(&str, &str)]) -> State {
    let mut trial = StateHarness::new();
    let mut token = create(&trial.state, &token_request(|new| new.ttl_ns = HOUR), NOW_MS, id_generator('a')).unwrap();
    fields.iter().for_each(|(name, value)| token.set(name, (*value).into()));
    trial.apply(Command::Documents(vec![token.conditional_put_op()]));
    trial.state
}

#[test]
fn the_accessor_and_secret_ids_of_a_new_token_must_be_valid_and_unused() {
    let state = state_with_token(&[]);
    let cases = [
        (token_request(|new| new.accessor = "short".into()), AccessorLength),
        (token_request(|new| new.secret = "short".into()), InvalidId("SecretID")),
        (token_request(|new| new.accessor = MANAGEMENT_POLICY_ID.into()), ReservedId),
        (token_request(|new| new.accessor = uuid_from_letter('b')), IdInUse("AccessorID")),
        (token_request(|new| new.secret = uuid_from_letter('a')), IdInUse("SecretID")),
        (token_request(|new| new.auth_method = "jwt".into()), AuthMethodSet),
        (token_request(|new| new.rules = "acl = \"write\"".into()), RulesSet),
    ];
    for (request, expected) in cases {
        assert_eq!(create(&state, &request, NOW_MS, id_generator('c')).err(), Some(expected));
    }
    let token =
        create(&state, &token_request(|new| new.secret = uuid_from_letter('f')), NOW_MS, id_generator('c')).unwrap();
    assert_eq!((token.id, token.name, token.expires_ms), (uuid_from_letter('c'), uuid_from_letter('f'), 0));
}

#[test]
fn a_token_lifetime_must_be_between_a_minute_and_a_day() {
    let cases = [
        (MINUTE, None, Ok(Some(NOW_MS + TTL_MIN_MS))),
        (24 * HOUR, None, Ok(Some(NOW_MS + TTL_MAX_MS))),
        (MINUTE - 1, None, Err(LifetimeTooShort(TTL_MIN_MS - 1))),
        (24 * HOUR + MILLISECOND, None, Err(LifetimeTooLong(TTL_MAX_MS + 1))),
        (1, None, Err(LifetimeTooShort(0))),
        (-1, None, Err(NegativeTtl(-1))),
        (0, Some(2_000_000), Ok(Some(2_000_000))),
        (0, Some(0), Err(AlreadyExpired)),
        (0, Some(-1), Err(AlreadyExpired)),
        (HOUR, Some(2_000_000), Err(AmbiguousExpiration)),
    ];
    for (ttl_ns, expires_ms, expected) in cases {
        assert_eq!(
            requested_expiration_ms(&TokenRequest { ttl_ns, expires_ms, ..TokenRequest::default() }, NOW_MS),
            expected
        );
    }
}

#[test]
fn an_update_may_include_immutable_fields_only_if_they_are_unchanged() {
    let state = state_with_token(&[]);
    let cases = [
        (token_request(|new| new.secret = uuid_from_letter('b')), None),
        (token_request(|new| new.expires_ms = Some(EXPIRES_MS.cast_signed())), None),
        (token_request(|new| new.secret = uuid_from_letter('c')), Some(SecretChanged)),
        (token_request(|new| new.local = true), Some(LocalChanged(uuid_from_letter('a')))),
        (token_request(|new| new.auth_method = "jwt".into()), Some(AuthMethodChanged(uuid_from_letter('a')))),
        (token_request(|new| new.ttl_ns = HOUR), Some(ExpirationChanged(uuid_from_letter('a')))),
        (token_request(|new| new.expires_ms = Some(2_000_000)), Some(ExpirationChanged(uuid_from_letter('a')))),
    ];
    for (request, expected) in cases {
        assert_eq!(update(&state, &uuid_from_letter('a'), &request, NOW_MS).err(), expected);
    }
    assert_eq!(
        update(&state, &uuid_from_letter('a'), &TokenRequest::default(), EXPIRES_MS).err(),
        Some(NotFound(uuid_from_letter('a')))
    );
}

#[test]
fn a_cloned_token_expires_at_the_same_time_as_the_original() {
    let original = find(&state_with_token(&[("Description", "first")]), &uuid_from_letter('a'), NOW_MS).unwrap();
    let token = clone_token(original, "", NOW_MS + 1, id_generator('c')).unwrap();
    assert_eq!(token.string_field("Description"), "first");
    assert_eq!(
        (token.id, token.name, token.expires_ms, token.modify_index),
        (uuid_from_letter('c'), uuid_from_letter('d'), EXPIRES_MS, 0)
    );
}

#[test]
fn a_legacy_token_can_be_upgraded_but_not_cloned() {
    let state = state_with_token(&[("Type", "management"), ("Rules", "x"), ("Future", "preserved")]);
    assert_eq!(
        clone_token(find(&state, &uuid_from_letter('a'), NOW_MS).unwrap(), "", NOW_MS, id_generator('c')).err(),
        Some(LegacyClone)
    );
    let token = update(&state, &uuid_from_letter('a'), &TokenRequest::default(), NOW_MS).unwrap();
    assert_eq!(["Type", "Rules", "Future"].map(|field| token.string_field(field)), ["", "", "preserved"]);
}

#[test]
fn a_token_cannot_delete_itself() {
    let results = ['b', 'c'].map(|caller| {
        check_deletion(&state_with_token(&[]), &uuid_from_letter('a'), &uuid_from_letter(caller), NOW_MS)
    });
    assert_eq!(results, [Err(SelfDeletion), Ok(())]);
}
