//! Tests of the rules for shared records.

use agent_core::ca::enrollment::{replace_datacenter_ca_ops, trust_datacenter_ca_op};
use agent_core::datacenters::remove_ops;
use agent_core::state::test_harness::StateHarness;
use agent_core::state::{Command, Reply};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::publication::{Publication, SharedRecords};

struct Member(Recipient, StateHarness);

impl Member {
    /// A datacenter that has exchanged invitations with `others`. Each CA is the name of its datacenter.
    fn new(name: &str, others: &[&str]) -> Member {
        let recipient = Recipient { name: name.to_owned(), primary: "main".to_owned(), ca: STANDARD.encode(name) };
        let mut member = Member(recipient, StateHarness::new());
        member.write(|_| others.iter().map(|other| trust_datacenter_ca_op(other, STANDARD.encode(other))).collect());
        member
    }

    fn write(&mut self, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
        assert_eq!(self.1.apply(Command::Documents(ops(&self.1.state))), Reply::Bool(true));
    }

    fn admit(&mut self, name: &str, ca: &str, generation: u64) {
        let ca = Some(DatacenterCa { authority: STANDARD.encode(ca), inviter: false, replaced: Vec::new() });
        self.write(|state| put_ops(state, name, DatacenterRecord { generation, ca, ..DatacenterRecord::default() }));
    }

    fn hear(&mut self, sender: &Member) {
        let recipient = self.0.clone();
        for (name, shared) in records_to_share(&sender.1.state, &sender.0.name) {
            let merge = |state: &State| recipient.merge_ops(state, &sender.0.name, &name, &shared).unwrap();
            self.write(merge);
            assert_eq!(merge(&self.1.state), [], "a merge is idempotent");
        }
    }

    fn ca_of(&self, name: &str) -> Option<String> {
        String::from_utf8(STANDARD.decode(self.1.state.datacenter_ca(name)?.authority).unwrap()).ok()
    }
}

/// `hub` has invited `east`, `west` and `north`.
fn federation() -> [Member; 3] {
    let hub = Member::new("hub", &["east", "west", "north", "main"]);
    let [mut east, mut west] = ["east", "west"].map(|name| Member::new(name, &["hub"]));
    east.hear(&hub);
    west.hear(&hub);
    [hub, east, west]
}

#[test]
fn a_member_can_neither_replace_nor_remove_another() {
    let [mut hub, mut east, mut west] = federation();
    for name in ["hub", "north"] {
        west.admit(name, "forged", 9);
        east.hear(&west);
        west.write(|state| remove_ops(state, name, 10));
        east.hear(&west);
        assert_eq!(east.ca_of(name).as_deref(), Some(name));
        assert!(!east.1.state.may_relay(name, "west") && east.1.state.may_relay("main", "west"));
    }
    hub.admit("main", "forged", 9);
    east.hear(&hub);
    assert_eq!(east.ca_of("main").as_deref(), Some("main"));
}

#[test]
fn a_removed_datacenter_stays_removed_until_it_is_invited_again() {
    let [mut hub, mut east, outdated] = federation();
    hub.write(|state| remove_ops(state, "north", 10));
    east.hear(&hub);
    for member in [&mut hub, &mut east] {
        member.hear(&outdated);
        assert_eq!(member.1.state.wan_pool_exclusion_reason("north"), Some(WanPoolExclusionReason::Removed));
        assert_eq!(member.ca_of("north"), None);
    }
    hub.admit("north", "rebuilt", 11);
    for mut member in [east, outdated] {
        member.hear(&hub);
        assert_eq!(member.ca_of("north").as_deref(), Some("rebuilt"));
    }
}

#[test]
fn a_datacenter_that_passed_a_record_on_loses_its_authority_once_the_sponsor_confirms_it() {
    let [mut hub, mut east, mut west] = federation();
    hub.admit("south", "south", 5);
    west.hear(&hub);
    east.hear(&west);
    assert!(east.1.state.is_federated_with("south"));
    east.hear(&hub);
    west.write(|state| remove_ops(state, "south", 10));
    east.hear(&west);
    assert!(east.1.state.is_federated_with("south"));
}

#[test]
fn a_ca_rotation_spreads_and_is_never_undone() {
    let [mut hub, mut east, _] = federation();
    let [restored_hub, ..] = federation();
    hub.write(|state| replace_datacenter_ca_ops(state, "north", b"north", b"next"));
    for sender in [&hub, &restored_hub] {
        east.hear(sender);
        assert_eq!(east.ca_of("north").as_deref(), Some("next"));
    }
}

/// Returns the names of the records that `sender` sends to `recipient` at once, and of those that it sends later.
fn published(sender: &Member, recipient: &Member) -> [Vec<String>; 2] {
    let [records, held] = [sender, recipient].map(|member| SharedRecords::of(&member.1.state, &member.0.name));
    let mut publication = Publication::new(&sender.0.name, false);
    publication.record_held(Vec::from_iter(held.not_wanted_from(&sender.0.name, &recipient.0)).as_flattened());
    [(); 2].map(|()| {
        let now = publication.deadline().unwrap_or(agent_core::Instant::START);
        let names = publication.take_due(now, &records).into_iter().map(|shared| shared.name.clone());
        names.filter(|name| *name != recipient.0.name).collect()
    })
}

#[test]
fn a_datacenter_sends_only_what_another_lacks_and_lets_the_sponsor_go_first() {
    let [mut hub, mut east, mut west] = federation();
    assert_eq!(published(&hub, &east), [[""; 0]; 2]);

    hub.admit("south", "south", 1);
    east.hear(&hub);
    assert_eq!(published(&hub, &west), [vec!["south"], vec![]]);
    assert_eq!(published(&east, &west), [vec![], vec!["south"]]);

    west.hear(&east);
    assert_eq!(published(&east, &west)[1], [""; 0]);
    assert_eq!(published(&hub, &west), [vec!["south"], vec![]], "the sponsor confirms the record");
}
