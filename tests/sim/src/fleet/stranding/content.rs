//! Builds the revisions. The simulator assigns a *version* to each revision, so that no check relies on the hub's
//! revision numbers.

use std::path::PathBuf;

use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::desired::{Assignment, Definition, Item, ItemKind, Revision, Tier};
use serde_json::{Value, json};

use super::Flaw;
use crate::fleet::model::site_name;

/// The version of a revision. It is used as the port of the revision's services, and as the value of the key
/// [`VERSION_KEY`].
pub(super) type Version = u16;

pub(super) const VERSION_KEY: &str = "config/version";

/// The key that only sites with the label `size=large` get.
pub(super) const LARGE_KEY: &str = "size/large";

/// The two node roles. Each role is also the name of the service that nodes with that role run.
pub(super) const SERVER_ROLE: &str = "office";
pub(super) const TILL_ROLE: &str = "till";

/// The files that a till renders from templates. Both contain the version. Every revision renders `FILE_NAME`, but only
/// a flawed revision renders `EXTRA_FILE_NAME`.
pub(super) const FILE_NAME: &str = "till.conf";
pub(super) const EXTRA_FILE_NAME: &str = "extra.conf";

/// The blobs of a revision. The last one is the manifest.
#[derive(Default)]
pub(super) struct Blobs(pub Vec<Vec<u8>>);

impl Blobs {
    /// Builds a revision. `directories` has the output directory of each site's till.
    pub fn of_revision(version: Version, flaw: Option<Flaw>, directories: &[PathBuf]) -> Blobs {
        let mut blobs = Blobs::default();
        let mut till = json!({ "name": TILL_ROLE, "port": version });
        if flaw == Some(Flaw::BreaksTills) {
            till["check"] = json!({ "ttl": "1s" });
        }
        let items = vec![
            blobs.item(ItemKind::Prefix, "config/", Vec::new()),
            blobs.item(ItemKind::Key, VERSION_KEY, version.to_string().into()),
            blobs.definition(
                ItemKind::Service,
                SERVER_ROLE,
                SERVER_ROLE,
                json!({ "name": SERVER_ROLE, "port": version }),
            ),
            blobs.definition(ItemKind::Service, TILL_ROLE, TILL_ROLE, till),
        ];
        let large =
            vec![blobs.item(ItemKind::Prefix, "size/", Vec::new()), blobs.item(ItemKind::Key, LARGE_KEY, "yes".into())];
        let sites = [("size".to_owned(), "large".to_owned())].into();
        let mut assignments = vec![
            Assignment { name: "all".into(), items, ..Assignment::default() },
            Assignment { name: "large".into(), sites, items: large, ..Assignment::default() },
        ];
        for (site, directory) in directories.iter().enumerate() {
            let template = |name: &str| {
                let destination = directory.join(name).display().to_string();
                let body = json!({ "destination": destination, "contents": format!("{{{{ key `{VERSION_KEY}` }}}}") });
                blobs.definition(ItemKind::Template, &destination, TILL_ROLE, body)
            };
            let items = flaw.map(|_| EXTRA_FILE_NAME).into_iter().chain([FILE_NAME]).map(template).collect();
            assignments.push(Assignment { name: site_name(site), tier: Tier::Site, items, ..Assignment::default() });
        }
        blobs.0.push(Revision::new(0, assignments).manifest());
        blobs
    }

    pub fn manifest(&self) -> BlobRef {
        BlobRef::of(self.0.last().expect("a revision has a manifest"))
    }

    fn item(&mut self, kind: ItemKind, name: &str, content: Vec<u8>) -> Item {
        let item = Item { kind, name: name.to_owned(), content: BlobRef::of(&content) };
        if !self.0.contains(&content) {
            self.0.push(content);
        }
        item
    }

    fn definition(&mut self, kind: ItemKind, name: &str, role: &str, body: Value) -> Item {
        let definition = Definition { nodes: [("role".to_owned(), role.to_owned())].into(), body };
        self.item(kind, name, serde_json::to_vec(&definition).expect("JSON"))
    }
}
