//! Tests of a site's lifecycle against the replicated state.

use agent_core::acl::{Access, Resource};
use agent_core::ca::enrollment::trust_datacenter_ca_op;
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::labels::{LABEL_VALUE_BYTES_MAX, LABELS_MAX, Labels};
use agent_core::sites::WanPoolExclusionReason;
use agent_core::sites::caller::{AclRuleSet, Caller};
use agent_core::sites::policy::{self, CompiledPolicies, SitePolicy};
use agent_core::state::tables::{Collection, Document, DocumentOp};
use agent_core::state::{Command, Proposal, Reply, State, apply};
use agent_fleet_records::invitation::{SiteInvitation, become_hub_op, cancel_invitation_op};
use agent_fleet_records::registry::{
    ObservedSiteStatus, SiteChangeError, SiteRecords, approve_device_op, reject_device_op, relabel,
    remove_datacenter_ops, store_site_status_if_changed,
};
use agent_fleet_records::ticket::Tickets;
use agent_fleet_records::wire::{Hello, Rejection, ServerInfo, SiteInvitationCredential, Welcome};
use agent_fleet_records::*;

use crate::admission::{Applicant, Decision, PENDING_DEVICES_MAX, decide};
use crate::ca_rotation;

const DAY_MS: u64 = 24 * 3600 * 1000;

pub(super) fn apply_document_ops(state: &mut State, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
    let index = state.index + 1;
    let command = Command::Documents(ops(state));
    assert_eq!(apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply, Reply::Bool(true));
}

fn parse_label_pairs(pairs: &str) -> Labels {
    pairs.split(' ').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

pub(super) fn invitation(uses: u32) -> SiteInvitation {
    let secret = Digest::of(&[7; 16]);
    let labels = parse_label_pairs("ring=2");
    SiteInvitation { secret, until_ms: 1_000, uses, used: 0, names: "shop*".into(), labels, approve: false, clients: 0 }
}

/// Returns the state of a hub with one invitation, which has the ID 1 and allows `uses` uses.
pub(super) fn hub_state_with_invitation(uses: u32) -> State {
    let mut state = State::default();
    apply_document_ops(&mut state, |state| {
        vec![become_hub_op(state, [1, 2, 3, 4]).unwrap(), invitation(uses).into_put_op(1)]
    });
    state
}

fn hello(site: &str, key: u8, invitation: Option<u64>) -> Hello {
    Hello {
        site: site.into(),
        server: ServerInfo::default(),
        instance: 0,
        ca: Digest::of(&[key]),
        external_ca: false,
        invitation: invitation.map(|id| SiteInvitationCredential { id, secret: [7; 16] }),
        ticket: String::new(),
        wall_ms: 0,
    }
}

fn pinned_ca_for_key(key: u8) -> PinnedCa {
    PinnedCa::new(Digest::of(&[key]).as_bytes())
}

fn decide_admission(state: &mut State, hello: &Hello) -> Result<Decision, Rejection> {
    let ca = &PinnedCa::new(hello.ca.as_bytes());
    let applicant = Applicant { hello, ca, address: ([192, 0, 2, 1], 1).into(), is_name_reserved: false };
    if let Decision::Write(ops) = decide(state, applicant, 500)? {
        apply_document_ops(state, |_| ops);
    }
    decide(state, applicant, 500)
}

pub(super) fn connect(state: &mut State, site: &str, key: u8, invitation: Option<u64>) -> Result<Decision, Rejection> {
    decide_admission(state, &hello(site, key, invitation))
}

#[test]
fn a_new_site_is_admitted_only_if_its_invitation_permits_it() {
    let state = &mut hub_state_with_invitation(2);
    let expired = SiteInvitation { until_ms: 499, ..invitation(1) };
    let other_secret = SiteInvitation { secret: Digest::of(b"other"), ..invitation(1) };
    apply_document_ops(state, |_| {
        vec![expired.into_put_op(2), other_secret.into_put_op(3), trust_datacenter_ca_op("shop-dc", String::new())]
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
    apply_document_ops(state, |state| vec![cancel_invitation_op(state, 1).unwrap()]);
    assert_eq!(connect(state, "shop1", 1, None), Ok(Decision::Accept));
    assert_eq!(connect(state, "shop1", 4, Some(1)), Err(Rejection::UnknownInvitation));
    assert_eq!(state.wan_pool_exclusion_reason("SHOP1"), Some(WanPoolExclusionReason::Site));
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
    assert_eq!(approve_device_op(state, "shop1", "", true, 0), Err(SiteChangeError::Ambiguous("shop1".into())));
    assert_eq!(approve_device_op(state, "shop1", &second, false, 0), Err(SiteChangeError::Occupied("shop1".into())));

    apply_document_ops(state, |state| vec![approve_device_op(state, "shop1", &second, true, 0).unwrap()]);
    apply_document_ops(state, |state| {
        vec![reject_device_op(state, "shop1", &pinned_ca_for_key(3).fingerprint()).unwrap()]
    });

    let results = [1, 2, 3, 4].map(|key| connect(state, "shop1", key, Some(1)));
    assert_eq!(results, [Err(Rejection::Revoked), Ok(Decision::Accept), Err(Rejection::Revoked), Ok(Decision::Wait)]);
    assert_eq!(state.site("shop1").unwrap().content.known.labels, parse_label_pairs("city=oslo"));
}

#[test]
fn a_removed_site_cannot_be_labeled() {
    let state = &mut hub_state_with_invitation(1);
    connect(state, "shop1", 1, Some(1)).unwrap();
    apply_document_ops(state, |state| remove_datacenter_ops(state, "shop1", false).unwrap());
    let error = relabel(state, "shop1", &parse_label_pairs("ring=1"), false).unwrap_err();
    assert_eq!(
        error.to_string(),
        "site shop1 has no device, so it cannot have labels: connect a device as shop1 first"
    );
}

#[test]
fn a_removed_device_cannot_regain_its_site_name_with_its_stored_credentials() {
    let state = &mut hub_state_with_invitation(100);
    connect(state, "shop1", 1, Some(1)).unwrap();
    let ticket = state.issue_admission_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    apply_document_ops(state, |state| remove_datacenter_ops(state, "shop1", false).unwrap());
    assert_eq!(connect(state, "shop1", 1, Some(1)), Err(Rejection::Revoked));
    assert_eq!(decide_admission(state, &Hello { ticket, ..hello("shop1", 1, None) }), Err(Rejection::Revoked));
    assert_eq!(connect(state, "shop1", 2, Some(1)), Ok(Decision::Wait));
    assert_eq!(state.wan_pool_exclusion_reason("shop1"), Some(WanPoolExclusionReason::Removed));

    apply_document_ops(state, |_| vec![invitation(1).into_put_op(2)]);
    assert_eq!(connect(state, "shop1", 1, Some(2)), Ok(Decision::Wait));
    apply_document_ops(state, |state| {
        vec![approve_device_op(state, "shop1", &pinned_ca_for_key(1).fingerprint(), false, 0).unwrap()]
    });
    assert_eq!(connect(state, "shop1", 1, None), Ok(Decision::Accept));
}

#[test]
fn a_restored_hub_rejects_an_admission_ticket_issued_to_another_device() {
    let restored = &mut hub_state_with_invitation(1);
    let ticket = restored.issue_admission_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    let results = [("shop2", 1), ("shop1", 2), ("shop1", 1)]
        .map(|(site, key)| decide_admission(restored, &Hello { ticket: ticket.clone(), ..hello(site, key, None) }));
    assert_eq!(results, [Err(Rejection::NotInvited), Err(Rejection::NotInvited), Ok(Decision::Wait)]);
}

#[test]
fn a_restored_hub_recovers_the_labels_of_a_site_from_its_admission_ticket() {
    let restored = &mut hub_state_with_invitation(1);
    let labels = parse_label_pairs("ring=0 country=ch");
    let ticket = restored.issue_admission_ticket("shop1", &pinned_ca_for_key(1), &labels).unwrap();
    let signature = ticket.split(' ').next().unwrap().to_owned();
    let results = [ticket.replace("\"ch\"", "\"de\""), signature, ticket]
        .map(|ticket| decide_admission(restored, &Hello { ticket, ..hello("shop1", 1, None) }));
    assert_eq!(results, [Err(Rejection::NotInvited), Err(Rejection::NotInvited), Ok(Decision::Wait)]);
    apply_document_ops(restored, |state| vec![approve_device_op(state, "shop1", "", false, 0).unwrap()]);
    assert_eq!(restored.site("shop1").unwrap().content.known.labels, labels);
}

#[test]
fn a_site_whose_labels_were_lost_must_be_labeled_before_approval() {
    let restored = &mut hub_state_with_invitation(1);
    let head = Box::new(Document::new(Collection::Rollout, "head", "{}".into()));
    apply_document_ops(restored, |_| vec![DocumentOp::Put { document: head, cas: None }]);
    let too_large = (0..LABELS_MAX).map(|key| (key.to_string(), "x".repeat(LABEL_VALUE_BYTES_MAX))).collect();
    let ticket = restored.issue_admission_ticket("shop1", &pinned_ca_for_key(1), &too_large).unwrap();
    assert_eq!(decide_admission(restored, &Hello { ticket, ..hello("shop1", 1, None) }), Ok(Decision::Wait));
    assert_eq!(approve_device_op(restored, "shop1", "", false, 0), Err(SiteChangeError::LabelsLost("shop1".into())));

    apply_document_ops(restored, |state| vec![relabel(state, "shop1", &parse_label_pairs("ring=1"), false).unwrap()]);
    apply_document_ops(restored, |state| vec![approve_device_op(state, "shop1", "", false, 0).unwrap()]);
    assert_eq!(restored.site("shop1").unwrap().content.known.labels, parse_label_pairs("ring=1"));
}

#[test]
fn the_online_status_of_a_site_is_stored_only_when_it_changes() {
    let state = &mut hub_state_with_invitation(1);
    connect(state, "shop1", 1, Some(1)).unwrap();
    let online = || ObservedSiteStatus::Online(ServerInfo::default(), ([192, 0, 2, 9], 9).into());
    let written = [online(), ObservedSiteStatus::Offline(5), ObservedSiteStatus::Offline(5), online(), online()].map(
        |observed| {
            let op =
                store_site_status_if_changed(state, "shop1", &state.site("shop1").unwrap().content.known, observed);
            op.map(|op| apply_document_ops(state, |_| vec![op])).is_some()
        },
    );
    assert_eq!(written, [false, true, false, true, false]);
}

#[test]
fn a_site_policy_grants_access_only_to_sites_with_matching_labels() {
    let state = &mut hub_state_with_invitation(1);
    let rules = r#"key_prefix "sites/${site}/" { policy = "write" }"#.to_owned();
    let own_keys = SitePolicy { from: parse_label_pairs("ring=2"), rules, ..SitePolicy::default() };
    let stock =
        SitePolicy { to: parse_label_pairs("name=depot-*"), services: vec!["stock".into()], ..SitePolicy::default() };
    apply_document_ops(state, |state| vec![policy::write_policy_op(state, "keys", own_keys).unwrap()]);
    apply_document_ops(state, |state| vec![policy::write_policy_op(state, "stock", stock).unwrap()]);
    let policies = CompiledPolicies::compile(state);
    let ring = &parse_label_pairs("ring=2");
    let none = &Labels::new();
    let allows = |limits: &[&AclRuleSet], resource| {
        let caller = Caller { limits: limits.iter().copied().cloned().collect(), ..Caller::default() };
        caller.into_resolved_token(0).rights.allows(Access::Read, resource)
    };
    let at_hub = policies.site_to_hub_permissions(("a", ring));
    assert!(allows(&[&at_hub], Resource::Key("sites/a/x")));
    assert!(!allows(&[&at_hub], Resource::Key("sites/ab/x")) && !allows(&[&at_hub], Resource::Service("stock")));
    assert!(!allows(&[&policies.site_to_hub_permissions(("a", none))], Resource::Key("sites/a/x")));
    assert!(!allows(&[&at_hub, &AclRuleSet::deny_by_default(Vec::new())], Resource::Key("sites/a/x")));
    assert_eq!(policies.site_to_site_permissions(("a", ring), ("b", ring)), None);
    let at_depot = policies.site_to_site_permissions(("a", ring), ("depot-1", none)).unwrap();
    assert!(allows(&[&at_depot], Resource::Service("stock")) && !allows(&[&at_depot], Resource::Key("sites/a/x")));
}

#[test]
fn site_policies_with_overly_broad_or_invalid_rules_are_rejected() {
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
        let result = policy::write_policy_op(
            &hub_state_with_invitation(1),
            "p",
            SitePolicy { rules: rules.into(), ..SitePolicy::default() },
        );
        assert!(result.as_ref().is_err_and(|found| found.to_string().contains(error)), "{rules}: {result:?}");
    }
}

#[test]
fn a_site_with_a_wrong_clock_rejects_only_hub_certificates_that_certainly_expired() {
    let after = |hub_day: u64, site_day: u64| {
        let mut hub = hub::Hub::default();
        let server = ServerInfo::default();
        let ticket = String::new();
        let configured_addresses = Vec::new();
        let server_addresses = Vec::new();
        let wall_ms = hub_day * DAY_MS;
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
    let current = 100 * DAY_MS..103 * DAY_MS;
    let expired = 90 * DAY_MS..93 * DAY_MS;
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

/// Connects as `shop1` after a CA rotation. `former` is the key of the old CA, and `key` is the key of the new CA. The
/// old CA has cross-signed the new one.
fn connect_after_rotation(state: &mut State, former: u8, key: u8, ticket: &str) -> Result<Decision, Rejection> {
    let former = pinned_ca_for_key(former);
    let next = pinned_ca_for_key(key);
    let hello = Hello { ticket: ticket.to_owned(), ..hello("shop1", key, None) };
    let known = match state.site("shop1").is_some_and(|site| site.content.known.admits_device(&former)) {
        true => former,
        false => {
            ca_rotation::find_known_former_ca(state, &hello, &next, &[next.clone(), former]).unwrap_or(next.clone())
        }
    };
    let ca = Digest::parse(&known.der().iter().map(|byte| format!("{byte:02x}")).collect::<String>()).unwrap();
    let decision = decide_admission(state, &Hello { ca, ..hello })?;
    if let Some(op) = ca_rotation::accept_ca_rotation(state, "shop1", &known, &next) {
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
    assert_eq!(ca_rotation::accept_ca_rotation(state, "shop1", &pinned_ca_for_key(2), &pinned_ca_for_key(1)), None);

    apply_document_ops(state, |state| remove_datacenter_ops(state, "shop1", false).unwrap());
    assert_eq!(connect_after_rotation(state, 2, 4, ""), Err(Rejection::Revoked));
}

#[test]
fn a_restored_hub_recognizes_a_site_that_has_rotated_its_ca() {
    let state = &mut hub_state_with_invitation(1);
    let ticket = state.issue_admission_ticket("shop1", &pinned_ca_for_key(1), &Labels::new()).unwrap();
    assert_eq!(connect_after_rotation(state, 1, 2, &ticket), Ok(Decision::Wait));
    assert!(state.site("shop1").unwrap().content.known.has_pending_device(&pinned_ca_for_key(2)));
}
