//! The command table rows of `plugin` and its subcommands.

use agent_cli::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT};
use agent_cli::options::RequestScope;
use agent_compat::goflag::FlagSpec;

use super::{compile, new, oci, package, push, retry, rollback, run, show, sign, testing};

/// The command table rows.
pub const COMMANDS: &[Command] =
    &[PLUGIN, COMPILE, KEYGEN, LIST, NEW, PUBLISH, PULL, PUSH, REMOVE, RETRY, ROLLBACK, RUN, SHOW, SIGN, TEST, VERIFY];

/// `plugin`, the parent command.
const PLUGIN: Command = Command {
    name: "plugin",
    synopsis: "Build, run, publish and sign plugins",
    about: "Plugins are WebAssembly (WASI) components that run checks, render templates, send alerts or\n\
        discover services. The servers store plugin files by SHA-256 digest, and agents fetch them\n\
        from there. The KV key lictor/plugins/<name> holds the digest of the version that agents\n\
        run. `plugin push` and `plugin rollback` set this key.",
    examples: &["plugin push redis.wasm", "plugin list", "plugin rollback redis"],
    ..COMMAND_GROUP_DEFAULTS
};

/// `plugin compile`.
const COMPILE: Command = Command {
    name: "plugin compile",
    synopsis: "Compile a plugin ahead of time",
    arguments: "[options] FILE",
    about: "Compiles a plugin for agents that do not compile plugins, such as edge agents. Set path in\n\
        the agent's plugin block to the resulting file. The file is native code, so an agent loads\n\
        it only if it is a local file or is signed by a key in plugin_trust. To distribute a plugin\n\
        through the servers, use `plugin push -key` instead.",
    examples: &["plugin compile redis.wasm -target aarch64"],
    http: RequestScope::NoRequests,
    flags: compile::FLAGS,
    run: Some(compile::compile),
    ..COMMAND_DEFAULTS
};

/// `plugin keygen`.
const KEYGEN: Command = Command {
    name: "plugin keygen",
    synopsis: "Generate a key to sign plugins",
    about: "Generates an Ed25519 key and writes it to a file that only you can read (PKCS#8, PEM).\n\
        Prints the public key in base64, for the plugin_trust setting.",
    examples: &["plugin keygen -out release.key"],
    http: RequestScope::NoRequests,
    flags: &[FlagSpec::value("out", "file", "The file to write, which must not exist. (default \"plugin.key\")")],
    run: Some(sign::keygen),
    ..COMMAND_DEFAULTS
};

/// `plugin list`.
const LIST: Command = Command {
    name: "plugin list",
    synopsis: "List the plugins",
    about: "Lists the plugins in the cluster, with the digest of the file that agents run.",
    examples: &["plugin list"],
    http: RequestScope::Servers,
    flags: &[FORMAT],
    run: Some(show::list),
    ..COMMAND_DEFAULTS
};

/// `plugin new`.
const NEW: Command = Command {
    name: "plugin new",
    synopsis: "Create a plugin project",
    arguments: "[options] NAME",
    about: "Creates the directory NAME with a working health check, renderer, notifier or\n\
        discoverer plugin, including the SDK files that it needs.",
    examples: &["plugin new doorbell", "plugin new doorbell -lang go", "plugin new pager -kind notifier"],
    http: RequestScope::NoRequests,
    flags: new::FLAGS,
    run: Some(new::create_plugin_project),
    ..COMMAND_DEFAULTS
};

/// `plugin publish`.
const PUBLISH: Command = Command {
    name: "plugin publish",
    synopsis: "Upload a plugin to an OCI registry",
    arguments: "[options] FILE HOST/REPOSITORY:TAG",
    about: "Uploads a .wasm component as a CNCF Wasm OCI artifact, with its signature and precompiled\n\
        variants, and prints a reference that is pinned by digest. The registry password is read\n\
        from -password-file or LICTOR_REGISTRY_PASSWORD.",
    examples: &["plugin publish redis.wasm ghcr.io/acme/redis:1.0.0 -key release.key -username ci"],
    http: RequestScope::NoRequests,
    flags: oci::PUBLISH_FLAGS,
    run: Some(oci::publish),
    ..COMMAND_DEFAULTS
};

/// `plugin pull`.
const PULL: Command = Command {
    name: "plugin pull",
    synopsis: "Download a plugin from an OCI registry",
    arguments: "[options] HOST/REPOSITORY[:TAG]@DIGEST",
    about: "Downloads a CNCF Wasm OCI artifact and verifies all of its content against the digest. Writes\n\
        the .wasm file. If the plugin has a signature or precompiled variants, writes them to the\n\
        same directory, where `plugin push` finds them.\n\
        For a reference without a digest, the command fails and prints the tag's current digest.",
    examples: &["plugin pull ghcr.io/acme/redis:1.0.0@sha256:..."],
    http: RequestScope::NoRequests,
    flags: oci::PULL_FLAGS,
    run: Some(oci::pull),
    ..COMMAND_DEFAULTS
};

/// `plugin push`.
const PUSH: Command = Command {
    name: "plugin push",
    synopsis: "Publish a plugin to the cluster",
    arguments: "[options] FILE",
    about: "Uploads a plugin to the servers and writes its digest to the key lictor/plugins/<name>.\n\
        Agents that run the plugin then fetch and test the new version. With -key, the command signs\n\
        the plugin and adds precompiled variants, which edge agents need. Without -key, it uploads\n\
        FILE.sig and FILE.release, if they exist. Repeat an interrupted push to resume it.",
    examples: &[
        "plugin push redis.wasm -key release.key",
        "plugin push redis.wasm -key release.key -variants-only",
        "plugin push -name=redis -sig=release.sig redis.wasm",
    ],
    http: RequestScope::Servers,
    flags: push::FLAGS,
    run: Some(push::push),
    ..COMMAND_DEFAULTS
};

/// `plugin remove`.
const REMOVE: Command = Command {
    name: "plugin remove",
    synopsis: "Remove a plugin",
    arguments: "[options] NAME",
    about: "Removes a plugin, its stored files and the key lictor/plugins/<name>. Agents keep running\nthe loaded version until they restart.",
    examples: &["plugin remove redis"],
    http: RequestScope::Servers,
    run: Some(show::remove),
    ..COMMAND_DEFAULTS
};

/// `plugin retry`.
const RETRY: Command = Command {
    name: "plugin retry",
    synopsis: "Test a rejected plugin version again",
    arguments: "[options] NAME",
    about: "Makes one agent load and test the version that it rejected. The command returns before the\n\
        trial runs finish: use `plugin show` to see the result.",
    examples: &["plugin retry redis", "plugin retry redis -force -http-addr=10.0.0.7:8500"],
    flags: retry::FLAGS,
    run: Some(retry::retry),
    ..COMMAND_DEFAULTS
};

/// `plugin rollback`.
const ROLLBACK: Command = Command {
    name: "plugin rollback",
    synopsis: "Select an earlier version of a plugin",
    arguments: "[options] NAME",
    about: "Selects the stored version before the selected one. An agent that has run that version\n\
        activates it without trial runs.",
    examples: &["plugin rollback redis -wait", "plugin rollback redis -to=5a1c0f"],
    http: RequestScope::Servers,
    flags: rollback::FLAGS,
    run: Some(rollback::rollback),
    ..COMMAND_DEFAULTS
};

/// `plugin run`.
const RUN: Command = Command {
    name: "plugin run",
    synopsis: "Run a plugin once, without an agent",
    arguments: "[options] FILE|NAME|SCRIPT.js [-- ARGS...]",
    about: "Runs a plugin once, as an agent would, with only the access that the flags grant.\nNo agent is needed, except by renderers that read the catalog. A check exits with 0\nwhen it is passing, 1 for warning and 2 for critical, also if it could not run.\nCompiled code is cached for the next run. ARGS are for a plain WASI command.",
    examples: &[
        "plugin run redis.wasm -config '{\"address\": \"127.0.0.1:6379\"}' -allow-network 127.0.0.1:6379",
        "plugin run check.wasm -allow-file /proc/uptime -- -w 600",
        "plugin run ups.js -allow-url http://192.168.1.20",
    ],
    http: RequestScope::Servers,
    flags: run::FLAGS,
    flag_error_code: run::EXIT_CRITICAL,
    run: Some(run::run),
    ..COMMAND_DEFAULTS
};

/// `plugin show`.
const SHOW: Command = Command {
    name: "plugin show",
    synopsis: "Show a plugin's versions and its status on each node",
    arguments: "[options] NAME",
    about: "Shows the stored versions of a plugin, newest first. Then lists the version that each node\n\
        runs, and any version that the node rejected, with the reason.",
    examples: &["plugin show redis"],
    http: RequestScope::Servers,
    flags: &[FORMAT],
    run: Some(show::show),
    ..COMMAND_DEFAULTS
};

/// `plugin sign`.
const SIGN: Command = Command {
    name: "plugin sign",
    synopsis: "Sign a plugin",
    arguments: "[options] FILE",
    about: "Signs a plugin file with a key from `plugin keygen`. `plugin push` uploads the signature.\n\
        With -release, the command also precompiles the plugin for each target CPU and signs the\n\
        result. `plugin push` then needs neither the key nor the plugin compiler.",
    examples: &["plugin sign redis.wasm -key release.key", "plugin sign redis.wasm -key release.key -release"],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::value("key", "file", "The private key file."),
        FlagSpec::value("out", "file", "The file to write. The default is FILE.sig."),
        FlagSpec::bool("release", "Also write precompiled variants to FILE.release and FILE.release.sig."),
        package::TARGET_FLAG,
    ],
    run: Some(sign::sign),
    ..COMMAND_DEFAULTS
};

/// `plugin test`.
const TEST: Command = Command {
    name: "plugin test",
    synopsis: "Test a plugin against declared responses",
    arguments: "[options] FILE|NAME|SCRIPT.js [TESTS...]",
    about: "Runs a plugin once for each test block in the files TESTS (default tests.hcl). A block declares\n\
        the plugin's config, the responses of HTTP, TCP and UDP servers, and the expected result.\n\
        The plugin reaches no network. Exits with 1 if a test fails.",
    examples: &["plugin test doorbell.wasm", "plugin test ups.js ups-tests.hcl -watch"],
    http: RequestScope::NoRequests,
    flags: testing::FLAGS,
    run: Some(testing::test),
    ..COMMAND_DEFAULTS
};

/// `plugin verify`.
const VERIFY: Command = Command {
    name: "plugin verify",
    synopsis: "Check a plugin's signature",
    arguments: "[options] FILE",
    about: "Checks that a plugin's file has a valid signature by one of the keys.\nExits with 1 if not.",
    examples: &["plugin verify redis.wasm -key uKSW7Zr7pvW08ci1WqrnwGGw3wiTmcMpgwzvZjoEE10="],
    http: RequestScope::NoRequests,
    flags: &[
        FlagSpec::value(
            "key",
            "public key",
            "A trusted public key in base64, as printed by `plugin keygen`. May be given several times.",
        )
        .repeated(),
        FlagSpec::value("sig", "file", "The signature file. The default is FILE.sig."),
    ],
    run: Some(sign::verify),
    ..COMMAND_DEFAULTS
};
