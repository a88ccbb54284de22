//! Cases that cannot be sent over HTTP: a sender that is identified by its certificate. The HTTP endpoints are tested
//! against a running agent in `tests/real/tests/authorization`.

use super::*;
use crate::acl::Default as ByDefault;

#[test]
fn a_certificate_grants_its_own_node_and_no_other() {
    let node = |name: &str, id: &str| Node { name: name.to_owned(), id: id.to_owned(), ..Node::default() };
    let register = |node, service| Command::Register(Box::new(Register { node, service, ..Register::default() }));
    let db = Service { name: "db".to_owned(), ..Service::default() };
    let mut state = State::default();
    for (index, name) in [(1, "n1"), (2, "n2")] {
        let command = register(node(name, &format!("id-{name}")), Some(db.clone()));
        apply(&mut state, index, &Proposal { id: 0, now_ms: 0, command });
    }
    let remove_db =
        |node: &str| Command::Deregister { node: node.into(), service_id: Some("db".into()), check_id: None };
    let rights = Permissions::new([], ByDefault::Deny);
    let writer = Writer { rights: &rights, own_node: Some("n1") };
    for (command, missing) in [
        (register(node("n1", "new"), None), None),
        (remove_db("n1"), None),
        (register(node("n1", "ID-N2"), None), Some("node:write on n2")),
        (register(node("n1", "id-n1"), Some(db.clone())), Some("service:write on db")),
        (remove_db("n2"), Some("service:write on db")),
    ] {
        let found = writer.command(&state, &command).err().map(|error| error.to_string());
        assert_eq!(found, missing.map(|missing| format!("Permission denied: Missing {missing}")), "{command:?}");
    }
}
