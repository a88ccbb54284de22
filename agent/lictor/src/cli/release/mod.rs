//! `release`: creates and inspects signed releases. None of these commands contacts an agent.
//!
//! [`dist`] reads the downloaded files of a lictor version, [`create`] packs and signs them, [`directory`] reads and
//! writes the result, and [`show`] describes it.

mod create;
mod directory;
mod dist;
mod plugin_selection;
mod show;

use std::collections::BTreeMap;

use agent_cli::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_cli::terminal::escape_list_item;
use agent_compat::goflag::FlagSpec;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::{ReleaseFile, ReleaseKey};

use super::plugin::sign::write_new_key;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "release",
        synopsis: "Create signed releases, which update the nodes of sites",
        about: "A release holds agent binaries with their bundled plugins, a configuration fragment, or both. A\n\
            fleet directory assigns it to sites. A node installs it only if a key that the node pins has signed it.",
        examples: &["release keygen", "release create -key=release.key -binaries=dist fleet/releases/0.11.1"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "release keygen",
        synopsis: "Generate a key to sign releases",
        about: "Generates an Ed25519 key and writes it to a file that only you can read (PKCS#8, PEM). Keep\n\
            that file off the hub. Prints the public key, for `init -release-key` or fleet.release_keys.",
        examples: &["release keygen -out=release.key"],
        http: RequestScope::NoRequests,
        flags: &[FlagSpec::value("out", "file", "The file to write, which must not exist. (default \"release.key\")")],
        run: Some(keygen),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "release create",
        synopsis: "Pack and sign agent binaries or a configuration fragment",
        arguments: "[options] DIRECTORY",
        about: "Compresses and signs the files of a release, and writes them to DIRECTORY, which must be new or\n\
            empty. Only you can read the files, because a fragment can contain secrets.\n\n\
            A node rejects a release whose sequence number is not above that of its confirmed release. To\n\
            return to an earlier version, create a new release from its binaries.",
        examples: &[
            "release create -key=release.key -binaries=dist -base=fleet/releases/0.11.0 fleet/releases/0.11.1",
            "release create -key=release.key -config=shops.hcl -sites='shop-*' fleet/releases/shops-2",
        ],
        http: RequestScope::NoRequests,
        flags: &[
            FlagSpec::value(
                "base",
                "directory",
                "An earlier release, or the downloaded files of an earlier version. Nodes that run it download only \
                 a delta. May be repeated.",
            )
            .repeated(),
            FlagSpec::value(
                "binaries",
                "directory",
                "The downloaded files of one lictor version: its binaries, and the support archives with its plugins.",
            ),
            FlagSpec::value("config", "file", "A configuration fragment, in HCL or JSON."),
            FlagSpec::value("key", "file", "A private key from `release keygen`. Required. May be repeated.")
                .repeated(),
            FlagSpec::value("name", "string", "The name of the release. The default is the name of DIRECTORY."),
            FlagSpec::value(
                "plugins",
                "names",
                "The bundled plugins to include: comma-separated names, none, or all (the default). May be repeated.",
            )
            .repeated(),
            FlagSpec::uint("sequence", "The sequence number. The default is the Unix time in seconds."),
            FlagSpec::value(
                "sites",
                "patterns",
                "Comma-separated glob patterns. Only sites with a matching name accept the release. May be repeated.",
            )
            .repeated(),
            FlagSpec::value(
                "trust",
                "public key",
                "Rotate keys: a node that has confirmed this release trusts only the keys given here. May be repeated.",
            )
            .repeated(),
        ],
        run: Some(create::create),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "release show",
        synopsis: "Describe a release, and verify its signatures and files",
        arguments: "DIRECTORY",
        about: "Prints the contents, download sizes and signers of a release. The exit code is 1 if the release is\n\
            unsigned, a signature is invalid, or a file is missing or damaged. Check yourself that your nodes\n\
            trust one of the signers.",
        examples: &["release show fleet/releases/0.11.1"],
        http: RequestScope::NoRequests,
        flags: &[FORMAT],
        run: Some(show::show),
        ..COMMAND_DEFAULTS
    },
];

/// Files in memory, by digest. A file that several builds share is stored only once.
#[derive(Default)]
struct ContentStore(BTreeMap<BlobRef, Vec<u8>>);

impl ContentStore {
    fn insert(&mut self, bytes: Vec<u8>) -> BlobRef {
        let blob = BlobRef::of(&bytes);
        self.0.insert(blob, bytes);
        blob
    }

    /// Stores a file, and returns its manifest entry. The entry's `packages` list is empty until the file is packed.
    fn insert_file(&mut self, bytes: Vec<u8>) -> ReleaseFile {
        ReleaseFile { content: self.insert(bytes), packages: Vec::new() }
    }

    fn get(&self, blob: &BlobRef) -> &[u8] {
        self.0.get(blob).expect("every reference comes from `insert`")
    }
}

fn keygen(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let path = run.flags.last("out").unwrap_or("release.key").to_owned();
    let key = ReleaseKey(write_new_key(&path)?);
    run.eprint_line(&format!(
        "Wrote the private key to {path}. It can run any code on your nodes, so keep it secret, and off the hub.\n\
         Pin this public key on each node, with `lictor init -release-key` or fleet.release_keys:"
    ));
    run.print_line(&key.to_string());
    Ok(())
}

fn warn(run: &mut Invocation, warning: &str) {
    run.eprint_line(&format!("Warning: {}", escape_list_item(warning)));
}
