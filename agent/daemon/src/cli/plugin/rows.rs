//! The rows that `plugin` and what is below it have in the table of commands.

use agent_cli::command::{BASE, Command, GROUP};
use agent_cli::options::Http;
use agent_compat::goflag::FlagSpec;

use super::{compile, new, push, run, show, sign};

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[PLUGIN, COMPILE, KEYGEN, LIST, NEW, PUSH, REMOVE, RUN, SHOW, SIGN, VERIFY];

/// `plugin`, which groups the others.
const PLUGIN: Command = Command {
    name: "plugin",
    synopsis: "Build, run, publish and sign plugins",
    about: "Plugins are WASI components that run checks. The servers keep their files, named\nby their SHA-256, and agents fetch them from there. Which file of a plugin runs is\nin the key lictor/plugins/<name>: push writes it, and writing the digest of an\nearlier file there rolls back.",
    examples: &["plugin push redis.wasm", "plugin list", "kv put lictor/plugins/redis sha256:..."],
    ..GROUP
};

/// `plugin compile`.
const COMPILE: Command = Command {
    name: "plugin compile",
    synopsis: "Compile a plugin ahead of time",
    arguments: "[options] FILE",
    about: "Compiles a plugin for agents that have no compiler. The result is native code:\nan agent runs it only from a path in its own configuration, or with a signature by a\nkey in its plugin_trust.",
    examples: &["plugin compile redis.wasm -target aarch64"],
    http: Http::No,
    flags: compile::FLAGS,
    run: Some(compile::compile),
    ..BASE
};

/// `plugin keygen`.
const KEYGEN: Command = Command {
    name: "plugin keygen",
    synopsis: "Generate a key to sign plugins",
    about: "Generates an ed25519 key, writes it to a file that only you can read (PKCS#8, PEM),\nand prints the public key in base 64, for the setting plugin_trust.",
    examples: &["plugin keygen -out release.key"],
    http: Http::No,
    flags: &[FlagSpec::value("out", "file", "The file to write, which must not exist. (default \"plugin.key\")")],
    run: Some(sign::keygen),
    ..BASE
};

/// `plugin list`.
const LIST: Command = Command {
    name: "plugin list",
    synopsis: "List the plugins",
    about: "Lists the plugins in the cluster, with the digest of the file that agents run.",
    examples: &["plugin list"],
    http: Http::Servers,
    run: Some(show::list),
    ..BASE
};

/// `plugin new`.
const NEW: Command = Command {
    name: "plugin new",
    synopsis: "Create a plugin project",
    arguments: "[options] NAME",
    about: "Writes a folder NAME with a health check that builds, in Rust, Python or JavaScript,\nand with all it needs of the SDK.",
    examples: &["plugin new doorbell", "plugin new doorbell -lang python"],
    http: Http::No,
    flags: new::FLAGS,
    run: Some(new::new),
    ..BASE
};

/// `plugin push`.
const PUSH: Command = Command {
    name: "plugin push",
    synopsis: "Publish a plugin to the cluster",
    arguments: "[options] FILE",
    about: "Sends a plugin's file to the servers, publishes it, and writes its digest to the\nkey lictor/plugins/<name>: agents that run the plugin fetch it from then on. Its\nsignature FILE.sig goes along if there is one. Repeat an interrupted push to\nresume it.",
    examples: &["plugin push redis.wasm", "plugin push -name=redis -sig=release.sig redis.wasm"],
    http: Http::Servers,
    flags: push::FLAGS,
    run: Some(push::push),
    ..BASE
};

/// `plugin remove`.
const REMOVE: Command = Command {
    name: "plugin remove",
    synopsis: "Remove a plugin",
    arguments: "[options] NAME",
    about: "Removes a plugin with all its files and its key. Agents that run it keep it until\nthey restart.",
    examples: &["plugin remove redis"],
    http: Http::Servers,
    run: Some(show::remove),
    ..BASE
};

/// `plugin run`.
const RUN: Command = Command {
    name: "plugin run",
    synopsis: "Run a plugin once, without an agent",
    arguments: "[options] FILE",
    about: "Runs a plugin once, as an agent would, with only the access that the flags grant.\nNo agent is needed, except by renderers that read the catalog. A check exits with 0\nwhen it is passing, 1 for warning and 2 for critical.",
    examples: &["plugin run redis.wasm -config '{\"address\": \"127.0.0.1:6379\"}' -allow-network 127.0.0.1:6379"],
    http: Http::Servers,
    flags: run::FLAGS,
    run: Some(run::run),
    ..BASE
};

/// `plugin show`.
const SHOW: Command = Command {
    name: "plugin show",
    synopsis: "Show a plugin and its files",
    arguments: "[options] NAME",
    about: "Shows a plugin and the files of it that the servers keep, the newest first.",
    examples: &["plugin show redis"],
    http: Http::Servers,
    run: Some(show::show),
    ..BASE
};

/// `plugin sign`.
const SIGN: Command = Command {
    name: "plugin sign",
    synopsis: "Sign a plugin",
    arguments: "[options] FILE",
    about: "Signs a plugin's file with a key from plugin keygen. push sends the signature\nalong.",
    examples: &["plugin sign redis.wasm -key release.key"],
    http: Http::No,
    flags: &[
        FlagSpec::value("key", "file", "The file with the key."),
        FlagSpec::value("out", "file", "The file to write. The default is FILE.sig."),
    ],
    run: Some(sign::sign),
    ..BASE
};

/// `plugin verify`.
const VERIFY: Command = Command {
    name: "plugin verify",
    synopsis: "Check a plugin's signature",
    arguments: "[options] FILE",
    about: "Checks that a plugin's file has a valid signature by one of the keys.\nExits with 1 if not.",
    examples: &["plugin verify redis.wasm -key uKSW7Zr7pvW08ci1WqrnwGGw3wiTmcMpgwzvZjoEE10="],
    http: Http::No,
    flags: &[
        FlagSpec::value(
            "key",
            "public key",
            "A public key in base 64, as keygen prints it. May be given several times.",
        )
        .repeated(),
        FlagSpec::value("sig", "file", "The signature. The default is FILE.sig."),
    ],
    run: Some(sign::verify),
    ..BASE
};
