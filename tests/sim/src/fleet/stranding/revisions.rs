//! Builds the revisions. The simulator gives each revision its own number, called the *version*. The invariant checks
//! identify revisions by version, so they do not depend on the revision numbers that the hub assigns.

use std::path::PathBuf;

use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::{Assignment, AssignmentTier, Definition, Item, ItemKind, Revision};
use serde_json::{Value, json};

use super::RevisionFlaw;
use crate::fleet::model::site_name;

/// A number that the simulator assigns to each revision.
///
/// The number shows which revision a node runs. It appears as the port of the revision's services, and as the value of
/// the key [`VERSION_KEY`].
pub(super) type Version = u16;

pub(super) const VERSION_KEY: &str = "config/version";

/// The key that only sites with the label `size=large` get.
pub(super) const LARGE_KEY: &str = "size/large";

/// The `role` in the node metadata of a site's server. A site's client agent has the role `CLIENT_AGENT_ROLE`. Each
/// node runs a service that has the same name as its role.
pub(super) const SERVER_AGENT_ROLE: &str = "office";
pub(super) const CLIENT_AGENT_ROLE: &str = "till";

/// The name of the file that each site's client agent renders from a template. Every revision renders this file, but
/// only flawed revisions also render `EXTRA_FILE_NAME`. Both files contain the `Version` number.
pub(super) const FILE_NAME: &str = "till.conf";
pub(super) const EXTRA_FILE_NAME: &str = "extra.conf";

/// The blobs of a revision. The last one is the manifest.
#[derive(Default)]
pub(super) struct Blobs(pub Vec<Vec<u8>>);

impl Blobs {
    /// Builds the blobs of a revision. `directories` has, for each site, the directory into which its client agent
    /// renders templates.
    pub fn for_revision(version: Version, flaw: Option<RevisionFlaw>, directories: &[PathBuf]) -> Blobs {
        let mut blobs = Blobs::default();
        let mut till = json!({ "name": CLIENT_AGENT_ROLE, "port": version });
        if flaw == Some(RevisionFlaw::BreaksTills) {
            till["check"] = json!({ "ttl": "1s" });
        }
        let items = vec![
            blobs.add_item(ItemKind::Prefix, "config/", Vec::new()),
            blobs.add_item(ItemKind::Key, VERSION_KEY, version.to_string().into()),
            blobs.add_definition(
                ItemKind::Service,
                SERVER_AGENT_ROLE,
                SERVER_AGENT_ROLE,
                json!({ "name": SERVER_AGENT_ROLE, "port": version }),
            ),
            blobs.add_definition(ItemKind::Service, CLIENT_AGENT_ROLE, CLIENT_AGENT_ROLE, till),
        ];
        let large = vec![
            blobs.add_item(ItemKind::Prefix, "size/", Vec::new()),
            blobs.add_item(ItemKind::Key, LARGE_KEY, "yes".into()),
        ];
        let sites = [("size".to_owned(), "large".to_owned())].into();
        let mut assignments = vec![
            Assignment { name: "all".into(), items, ..Assignment::default() },
            Assignment { name: "large".into(), sites, items: large, ..Assignment::default() },
        ];
        for (site, directory) in directories.iter().enumerate() {
            let template = |name: &str| {
                let destination = directory.join(name).display().to_string();
                let body = json!({ "destination": destination, "contents": format!("{{{{ key `{VERSION_KEY}` }}}}") });
                blobs.add_definition(ItemKind::Template, &destination, CLIENT_AGENT_ROLE, body)
            };
            let items = flaw.map(|_| EXTRA_FILE_NAME).into_iter().chain([FILE_NAME]).map(template).collect();
            assignments.push(Assignment {
                name: site_name(site),
                tier: AssignmentTier::Site,
                items,
                ..Assignment::default()
            });
        }
        blobs.0.push(Revision::new(0, assignments).manifest());
        blobs
    }

    pub fn manifest(&self) -> BlobRef {
        BlobRef::of(self.0.last().expect("a revision has a manifest"))
    }

    fn add_item(&mut self, kind: ItemKind, name: &str, content: Vec<u8>) -> Item {
        let item = Item { kind, name: name.to_owned(), content: BlobRef::of(&content) };
        if !self.0.contains(&content) {
            self.0.push(content);
        }
        item
    }

    fn add_definition(&mut self, kind: ItemKind, name: &str, role: &str, body: Value) -> Item {
        let definition =
            Definition { nodes: [("role".to_owned(), role.to_owned())].into(), body, ..Definition::default() };
        self.add_item(kind, name, serde_json::to_vec(&definition).expect("JSON"))
    }
}
