//! Tests of a site's lifecycle against the replicated state.

use super::admission::{Applicant, Decision, PENDING_DEVICES_MAX, Rejection, decide};
use super::invitation::{SiteInvitation, become_hub, cancel};
use super::policy::{Policies, SitePolicy};
use super::registry::{ChangeError, Observation, approve, reject, relabel, remove, store_observation_if_changed};
use super::wire::{Caller, Credential, Hello, RuleSet, ServerInfo, Welcome};
use super::*;
use crate::acl::{Access, Resource};
use crate::ca::enrollment::trust_datacenter_op;
use crate::state::{Command, Proposal, Reply, apply};

const DAY_MS: u64 = 24 * 3600 * 1000;

pub(super) fn apply_document_ops(state: &mut State, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
    let (index, command) = (state.index + 1, Command::Documents(ops(state)));
    assert_eq!(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply, Reply::Bool(true));
}

fn parse_label_pairs(pairs: &str) -> Labels {
    pairs.split(' ').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

pub(super) fn invitation(uses: u32) -> SiteInvitation {
    let (secret, labels) = (Digest::of(&[7; 16]), parse_label_pairs("ring=2"));
    SiteInvitation { secret, until_ms: 1_000, uses, used: 0, names: "shop*".into(), labels, approve: false, clients: 0 }
}

/// Returns the state of a hub with one invitation, which has the ID 1 and allows `uses` uses.
pub(super) fn hub_state_with_invitation(uses: u32) -> State {
    let mut state = State::default();
    apply_document_ops(&mut state, |state| vec![become_hub(state, [1, 2, 3, 4]).unwrap(), invitation(uses).create(1)]);
    state
}

fn hello(site: &str, key: u8, invitation: Option<u64>) -> Hello {
    Hello {
        site: site.into(),
        server: ServerInfo::default(),
        instance: 0,
        ca: Digest::of(&[key]),
        external_ca: false,
        invitation: invitation.map(|id| Credential { id, secret: [7; 16] }),
        ticket: String::new(),
        wall_ms: 0,
    }
}

fn pinned_ca_for_key(key: u8) -> PinnedCa {
    PinnedCa::new(Digest::of(&[key]).as_bytes())
}

fn present_hello(state: &mut State, hello: &Hello) -> Result<Decision, Rejection> {
    let ca = &PinnedCa::new(hello.ca.as_bytes());
    let applicant = Applicant { hello, ca, address: ([192, 0, 2, 1], 1).into(), is_name_reserved: false };
    if let Decision::Write(ops) = decide(state, applicant, 500)? {
        apply_document_ops(state, |_| ops);
    }
    decide(state, applicant, 500)
}

pub(super) fn connect(state: &mut State, site: &str, key: u8, invitation: Option<u64>) -> Result<Decision, Rejection> {
    present_hello(state, &hello(site, key, invitation))
}

#[test]
fn a_new_site_is_admitted_only_within_the_terms_of_a_valid_invitation() {
    let state = &mut hub_state_with_invitation(2);
    let expired = SiteInvitation { until_ms: 499, ..invitation(1) };
    let other_secret = SiteInvitation { secret: Digest::of(b"other"), ..invitation(1) };
    apply_document_ops(state, |_| {
        vec![expired.create(2), other_secret.create(3), trust_datacenter_op("shop-dc", String::new())]
    });
    assert_eq!(connect(state, "shop1", 1, None), Err(Rejection::NotInvited));
    assert_eq!(connect(state, "shop1", 1, Some(2)), Err(Rejection::Expired));
    assert_eq!(connect(state, "shop1", 1, Some(3)), Err(Rejection::UnknownInvitation));
    assert_eq!(connect(state, "depot", 1, Some(1)), Err(Rejection::NameNotAllowed));
    assert_eq!(connect(state, "shop-dc", 1, Some(1)), Err(Rejection::NameReserved));
    assert_eq!(connect(state, "shop1", 1, Some(1)), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop2", 1, Some(1)), Err(Rejection::KeyInUse));
    assert_eq!(connect(state, "shop2", 2, Some(1)), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop3", 3, Some(1)), Err(Rejection::Exhausted));
    apply_document_ops(state, |state| vec![cancel(state, 1).unwrap()]);
    assert_eq!(connect(state, "shop1", 1, None), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop1", 4, Some(1)), Err(Rejection::UnknownInvitation));
    assert_eq!(state.pool_exclusion("SHOP1"), Some(WanPoolExclusion::Site));
}

#[test]
fn a_replacement_device_waits_for_approval_and_keeps_the_site_labels() {
    let state = &mut hub_state_with_invitation(1);
    connect(state, "shop1", 1, Some(1)).unwrap();
    apply_document_ops(state, |state| {
        vec![relabel(state, "shop1", &parse_label_pairs("ring= city=oslo"), false).unwrap()]
    });
    for key in (2..).take(PENDING_DEVICES_MAX) {
        assert_eq!(connect(state, "shop1", key, Some(1)), Ok(Decision::Wait));
    }
    assert_eq!(connect(state, "shop1", 9, Some(1)), Err(Rejection::TooManyPending));
    let second = pinned_ca_for_key(2).fingerprint();
    assert_eq!(approve(state, "shop1", "", true, 0), Err(ChangeError::Ambiguous("shop1".into())));
    assert_eq!(approve(state, "shop1", &second, false, 0), Err(ChangeError::Occupied("shop1".into())));

    apply_document_ops(state, |state| vec![approve(state, "shop1", &second, true, 0).unwrap()]);
    apply_document_ops(state, |state| vec![reject(state, "shop1", &pinned_ca_for_key(3).fingerprint()).unwrap()]);

    let results = [1, 2, 3, 4].map(|key| connect(state, "shop1", key, Some(1)));
    assert_eq!(results, [Err(Rejection::Revoked), Ok(Decision::Accept), Err(Rejection::Revoked), Ok(Decision::Wait)]);
    assert_eq!(state.site("shop1").unwrap().content.known.labels, parse_label_pairs("city=oslo"));
}

#[test]
fn a_removed_device_cannot_regain_its_site_name_with_its_stored_credentials() {
    let state = &mut hub_state_with_invitation(100);
    connect(state, "shop1", 1, Some(1)).unwrap();
    let ticket = state.site_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    apply_document_ops(state, |state| remove(state, "shop1", false).unwrap());
    assert_eq!(connect(state, "shop1", 1, Some(1)), Err(Rejection::Revoked));
    assert_eq!(present_hello(state, &Hello { ticket, ..hello("shop1", 1, None) }), Err(Rejection::Revoked));
    assert_eq!(connect(state, "shop1", 2, Some(1)), Ok(Decision::Wait));
    assert_eq!(state.pool_exclusion("shop1"), Some(WanPoolExclusion::Removed));

    apply_document_ops(state, |_| vec![invitation(1).create(2)]);
    assert_eq!(connect(state, "shop1", 1, Some(2)), Ok(Decision::Wait));
    apply_document_ops(state, |state| {
        vec![approve(state, "shop1", &pinned_ca_for_key(1).fingerprint(), false, 0).unwrap()]
    });
    assert_eq!(connect(state, "shop1", 1, None), Ok(Decision::Accept));
}

#[test]
fn a_restored_hub_accepts_a_ticket_only_from_the_device_it_was_issued_to() {
    let restored = &mut hub_state_with_invitation(1);
    let ticket = restored.site_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    let results = [("shop2", 1), ("shop1", 2), ("shop1", 1)]
        .map(|(site, key)| present_hello(restored, &Hello { ticket: ticket.clone(), ..hello(site, key, None) }));
    assert_eq!(results, [Err(Rejection::NotInvited), Err(Rejection::NotInvited), Ok(Decision::Wait)]);
}

#[test]
fn a_reapproved_site_gets_its_labels_from_its_signed_ticket() {
    let (restored, labels) = (&mut hub_state_with_invitation(1), parse_label_pairs("ring=0 country=ch"));
    let ticket = restored.site_ticket("shop1", &pinned_ca_for_key(1), &labels).unwrap();
    let signature = ticket.split(' ').next().unwrap().to_owned();
    let results = [ticket.replace("\"ch\"", "\"de\""), signature, ticket]
        .map(|ticket| present_hello(restored, &Hello { ticket, ..hello("shop1", 1, None) }));
    assert_eq!(results, [Err(Rejection::NotInvited), Err(Rejection::NotInvited), Ok(Decision::Wait)]);
    apply_document_ops(restored, |state| vec![approve(state, "shop1", "", false, 0).unwrap()]);
    assert_eq!(restored.site("shop1").unwrap().content.known.labels, labels);
}

#[test]
fn a_site_must_be_labeled_before_approval_if_its_ticket_has_no_labels() {
    let restored = &mut hub_state_with_invitation(1);
    let head = Box::new(Document::new(Collection::Rollout, "head", "{}".into()));
    apply_document_ops(restored, |_| vec![DocumentOp::Put { document: head, cas: None }]);
    let too_large = (0..LABELS_MAX).map(|key| (key.to_string(), "x".repeat(LABEL_VALUE_BYTES_MAX))).collect();
    let ticket = restored.site_ticket("shop1", &pinned_ca_for_key(1), &too_large).unwrap();
    assert_eq!(present_hello(restored, &Hello { ticket, ..hello("shop1", 1, None) }), Ok(Decision::Wait));
    assert_eq!(approve(restored, "shop1", "", false, 0), Err(ChangeError::LabelsLost("shop1".into())));

    apply_document_ops(restored, |state| vec![relabel(state, "shop1", &parse_label_pairs("ring=1"), false).unwrap()]);
    apply_document_ops(restored, |state| vec![approve(state, "shop1", "", false, 0).unwrap()]);
    assert_eq!(restored.site("shop1").unwrap().content.known.labels, parse_label_pairs("ring=1"));
}

#[test]
fn the_online_status_of_a_site_is_stored_only_when_it_changes() {
    let state = &mut hub_state_with_invitation(1);
    connect(state, "shop1", 1, Some(1)).unwrap();
    let online = || Observation::Online(ServerInfo::default(), ([192, 0, 2, 9], 9).into());
    let written = [online(), Observation::Offline(5), Observation::Offline(5), online(), online()].map(|observed| {
        let op = store_observation_if_changed(state, "shop1", &state.site("shop1").unwrap().content.known, observed);
        op.map(|op| apply_document_ops(state, |_| vec![op])).is_some()
    });
    assert_eq!(written, [false, true, false, true, false]);
}

#[test]
fn site_policies_apply_by_label_and_grant_no_more_than_the_caller_is_permitted() {
    let state = &mut hub_state_with_invitation(1);
    let rules = r#"key_prefix "sites/${site}/" { policy = "write" }"#.to_owned();
    let own_keys = SitePolicy { from: parse_label_pairs("ring=2"), rules, ..SitePolicy::default() };
    let stock =
        SitePolicy { to: parse_label_pairs("name=depot-*"), services: vec!["stock".into()], ..SitePolicy::default() };
    apply_document_ops(state, |state| vec![policy::write(state, "keys", own_keys).unwrap()]);
    apply_document_ops(state, |state| vec![policy::write(state, "stock", stock).unwrap()]);
    let (policies, ring, none) = (Policies::compile(state), &parse_label_pairs("ring=2"), &Labels::new());
    let allows = |limits: &[&RuleSet], resource| {
        let caller = Caller { limits: limits.iter().copied().cloned().collect(), ..Caller::default() };
        caller.resolve(0).rights.allows(Access::Read, resource)
    };
    let at_hub = policies.permissions_at_hub(("a", ring));
    assert!(allows(&[&at_hub], Resource::Key("sites/a/x")));
    assert!(!allows(&[&at_hub], Resource::Key("sites/ab/x")) && !allows(&[&at_hub], Resource::Service("stock")));
    assert!(!allows(&[&policies.permissions_at_hub(("a", none))], Resource::Key("sites/a/x")));
    assert!(!allows(&[&at_hub, &RuleSet::deny_by_default(Vec::new())], Resource::Key("sites/a/x")));
    assert_eq!(policies.permissions_at_site(("a", ring), ("b", ring)), None);
    let at_depot = policies.permissions_at_site(("a", ring), ("depot-1", none)).unwrap();
    assert!(allows(&[&at_depot], Resource::Service("stock")) && !allows(&[&at_depot], Resource::Key("sites/a/x")));
}

#[test]
fn site_policies_with_unsafe_rules_are_rejected() {
    for (rules, error) in [
        (r#"operator = "read""#, "operator:read is not"),
        (r#"acl = "write""#, "acl:write is not"),
        (r#"service "a" { policy = "read" intentions = "write" }"#, "intention:write is not"),
        (r#"service "a" { policy = "write" }"#, "service:write is not"),
        (r#"key_prefix "s/${site}" { policy = "read" }"#, "longer names"),
        (r#"service_prefix "${site}-" { policy = "read" }"#, "longer names"),
        (r#"key "${name}" { policy = "deny" }"#, "unknown variable"),
        ("", "has no rules"),
    ] {
        let result = policy::write(
            &hub_state_with_invitation(1),
            "p",
            SitePolicy { rules: rules.into(), ..SitePolicy::default() },
        );
        assert!(result.as_ref().is_err_and(|found| found.to_string().contains(error)), "{rules}: {result:?}");
    }
}

#[test]
fn a_site_rejects_only_certificates_that_are_known_to_have_expired() {
    let after = |hub_day: u64, site_day: u64| {
        let (mut hub, server, ticket) = (hub::Hub::default(), ServerInfo::default(), String::new());
        let (configured_addresses, server_addresses, wall_ms) = (Vec::new(), Vec::new(), hub_day * DAY_MS);
        let welcome = Welcome {
            server,
            wall_ms,
            configured_addresses,
            server_addresses,
            ca: Digest::of(b""),
            next_ca: None,
            ticket,
        };
        hub.update_from_handshake(&welcome, pinned_ca_for_key(0), ([192, 0, 2, 1], 1).into(), site_day * DAY_MS);
        hub
    };
    let (current, expired) = (100 * DAY_MS..103 * DAY_MS, 90 * DAY_MS..93 * DAY_MS);
    for hub in [after(100, 100), after(9_000, 100), after(100, 9_000)] {
        for now_ms in [0, 101 * DAY_MS, 9_000 * DAY_MS] {
            assert!(
                hub.accepts_certificate_validity(&current, now_ms)
                    && !hub.accepts_certificate_validity(&expired, now_ms)
            );
        }
    }
    assert!(after(9_000, 9_000).accepts_certificate_validity(&current, 101 * DAY_MS));
}

/// Connects as `shop1` with the CA `key`, which the CA `former` has cross-signed.
fn connect_after_rotation(state: &mut State, former: u8, key: u8, ticket: &str) -> Result<Decision, Rejection> {
    let (former, next) = (pinned_ca_for_key(former), pinned_ca_for_key(key));
    let hello = Hello { ticket: ticket.to_owned(), ..hello("shop1", key, None) };
    let known = match state.site("shop1").is_some_and(|site| site.content.known.admits(&former)) {
        true => former,
        false => succession::known_predecessor(state, &hello, &next, &[next.clone(), former]).unwrap_or(next.clone()),
    };
    let ca = Digest::parse(&known.der().iter().map(|byte| format!("{byte:02x}")).collect::<String>()).unwrap();
    let decision = present_hello(state, &Hello { ca, ..hello })?;
    if let Some(op) = succession::follow(state, "shop1", &known, &next) {
        apply_document_ops(state, |_| vec![op]);
    }
    Ok(decision)
}

#[test]
fn a_hub_accepts_the_ca_rotation_of_a_site_and_then_rejects_the_former_ca() {
    let state = &mut hub_state_with_invitation(1);
    connect(state, "shop1", 1, Some(1)).unwrap();
    assert_eq!(connect_after_rotation(state, 1, 2, ""), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop1", 2, None), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop1", 1, Some(1)), Err(Rejection::Revoked));
    assert_eq!(connect_after_rotation(state, 1, 3, ""), Err(Rejection::Revoked));
    assert_eq!(succession::follow(state, "shop1", &pinned_ca_for_key(2), &pinned_ca_for_key(1)), None);

    apply_document_ops(state, |state| remove(state, "shop1", false).unwrap());
    assert_eq!(connect_after_rotation(state, 2, 4, ""), Err(Rejection::Revoked));
}

#[test]
fn a_restored_hub_recognizes_a_ticket_issued_before_the_site_rotated_its_ca() {
    let state = &mut hub_state_with_invitation(1);
    let ticket = state.site_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    assert_eq!(connect_after_rotation(state, 1, 2, &ticket), Ok(Decision::Wait));
    assert!(state.site("shop1").unwrap().content.known.is_pending(&pinned_ca_for_key(2)));
}
