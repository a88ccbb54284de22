//! Tests of loading a fleet directory from disk: the resulting items, the errors, and the files that the loader must
//! refuse to read.

use std::fs;
use std::os::unix::fs::symlink;

use agent_core::digest::Digest;
use agent_core::labels::Labels;
use agent_core::signature::SigningKey;
use agent_endpoints::fleet::content::check_revision;
use agent_fleet_records::release::{Manifest, ReleasePart, SignedRelease};
use agent_local::plugin::trust::format_sig_file;
use agent_node_rules::plugin::release::Release;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::super::releases::tests::sample_manifest;
use super::*;

/// An empty component.
const EMPTY_WASM_COMPONENT: &[u8] = b"\0asm\x0d\0\x01\0";

fn temp_dir_with_files(files: &[(&str, &[u8])]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    root
}

fn format_diagnostics(root: &TempDir, diagnostics: &[Diagnostic]) -> Vec<String> {
    let prefix = format!("{}/", root.path().display());
    diagnostics.iter().map(|diagnostic| diagnostic.to_string().replace(&prefix, "")).collect()
}

fn load(root: &TempDir) -> Directory {
    Directory::load(root.path()).unwrap_or_else(|errors| panic!("{:#?}", format_diagnostics(root, &errors)))
}

fn collect_load_errors(root: &TempDir) -> Vec<String> {
    format_diagnostics(root, &Directory::load(root.path()).err().unwrap_or_default())
}

fn site_item_content(directory: &Directory, site: &str, kind: ItemKind, name: &str) -> Vec<u8> {
    let items = directory.revision.bundle(site, &Labels::new()).items;
    directory.content(&items[&(kind, name.to_owned())]).unwrap().to_vec()
}

#[test]
fn the_hub_accepts_a_fleet_directory_that_uses_every_block_type() {
    let key = SigningKey::from_seed(&[1; 32]).0;
    let release = Release::new(Digest::of(EMPTY_WASM_COMPONENT), "p", "1", "").encode().unwrap();
    let [signature, release_signature] =
        [EMPTY_WASM_COMPONENT, &release].map(|file| format_sig_file(&key.sign(&Digest::of(file))));
    let fleet = br#"
        assignment "all" {
          keys "c/" { source = "files/keys" values = { Name = "all" } }
          plugin "p" { source = "files/p.wasm" nodes = { Role = "till" } }
          policy "read" { source = "files/read.hcl" }
          service { name = "web" id = "web-1" check { plugin = "p" interval = "1s" } }
          check { name = "disk" plugin = "other" interval = "1s" }
          template { source = "files/t.tpl" destination = "/srv/.app/t" command = "reload" }
        }"#;
    let root = temp_dir_with_files(&[
        ("fleet.hcl", fleet),
        ("sites/shop.json", br#"{"site": {"shop": {"keys": {"c/": {"values": {"Name": "shop"}}}}}}"#),
        ("files/keys/sub/app.json", b"\xff\r\n"),
        ("files/keys/.gitkeep", b""),
        ("files/p.wasm", EMPTY_WASM_COMPONENT),
        ("files/p.wasm.sig", signature.as_bytes()),
        ("files/p.wasm.release", &release),
        ("files/p.wasm.release.sig", release_signature.as_bytes()),
        ("files/read.hcl", b"key \"c/\" { policy = \"read\" }"),
        ("files/t.tpl", b"\xef\xbb\xbf{{ key \"c/Name\" }}"),
        (".git/broken.json", b"{"),
        ("README.md", b"{"),
    ]);
    let directory = load(&root);
    let items: Vec<_> =
        directory.revision.shared_assignments()[0].items.iter().map(|item| item.name.as_str()).collect();
    let plugin = ["p", "p--release", "p", "p--release", "p"];
    assert_eq!(
        items,
        [&["c/", "c/Name", "c/sub/app.json", "read"][..], &plugin, &["web-1", "disk", "/srv/.app/t"]].concat()
    );
    assert_eq!(site_item_content(&directory, "shop", ItemKind::Key, "c/Name"), b"shop");
    assert_eq!(site_item_content(&directory, "shop", ItemKind::Key, "c/sub/app.json"), b"\xff\r\n");
    let template: Value =
        serde_json::from_slice(&site_item_content(&directory, "x", ItemKind::Template, "/srv/.app/t")).unwrap();
    assert_eq!(
        template["Body"],
        json!({"contents": "{{ key \"c/Name\" }}", "destination": "/srv/.app/t", "command": "reload"})
    );
    let [warning] = &format_diagnostics(&root, &directory.warnings)[..] else { panic!("{:?}", directory.warnings) };
    assert!(warning.starts_with("fleet.hcl:7: the directory assigns no plugin \"other\""), "{warning}");

    let at_hub =
        |trusted| check_revision(&directory.revision, |blob| Some(directory.content(blob)?.to_vec()), &[trusted]);
    assert_eq!(at_hub(key.sign(&Digest::of(b"")).key), [""; 0]);
    assert_eq!(at_hub(agent_core::signature::PublicKey([2; 32])).len(), 2);
}

#[test]
fn every_invalid_block_is_reported_with_its_line() {
    let cases = [
        ("service {\nname = \"a\"\nprot = 1 }", 2, "invalid config key prot"),
        ("service { name = \"b\"\ncheck {\nttl = \"soon\" } }", 2, "ttl: invalid duration"),
        ("service { name = \"c\"\nport = 1\nport = 2 }", 2, "port is already set in line"),
        ("service { name = \"d\"\ntoken = \"hunter2\" }", 1, "token is not allowed"),
        ("service { name = \"e\" }\nservice { name = \"e\" }", 1, "\"e\" is already defined"),
        ("check { id = \"a\" interval = \"1s\"\nargs = [\"/bin/sh\"] }", 1, "args must be the name of a command"),
        ("template { destination = \"/a\"\ncontents = \"{{ nope }}\" }", 1, "function \"nope\" not defined"),
        ("template { destination = \"/a\"\nsource = \"files/bad.tpl\" }", 1, "files/bad.tpl:2"),
        ("template { contents = \"x\"\ndestination = \"/a/../b\" }", 1, "destination must be"),
        ("template { contents = \"x\" destination = \"/a\"\ncommand = \"rm -r /\" }", 1, "name of a command"),
        ("template { destination = \"/a\"\ncontents = \"{{ env \\\"A\\\" }}\" }", 1, "from the hub cannot call"),
        ("template { destination = \"/a\"\ncontents = \"{{ secret \\\"A\\\" }}\" }", 1, "from the hub cannot call"),
        ("check { ttl = \"1s\"\nid = \"serfHealth\" }", 1, "is reserved"),
        ("policy \"p\" {\nrules = \"key \\\"a\\\" { policy = \\\"all\\\" }\" }", 1, "policy \"p\": rules: "),
        ("plugin \"a\" {\nallow {\nnetwrk = [] } }", 2, "unknown key allow.netwrk"),
        ("plugin \"b\" {\nsource = \"files/bad.tpl\" }", 1, "not a WebAssembly component"),
        ("plugin \"c\" {\nsource = \"files/cut.wasm\" }", 1, "the component is damaged"),
        ("plugin \"d\" {\nsource = \"files/p.wasm\" }", 1, "signature does not match"),
        ("plugin { source = \"files/p.wasm\" }", 0, "needs a name"),
        ("keys \"lictor/\" {}", 0, "reserved"),
        ("keys \"c\" {}", 0, "must end with a slash"),
        ("keys \"d/\" { values = {\nmode = 0600 } }", 1, "values.mode must be a string"),
        ("keys \"e/\" { values = { a = \"1\"\na = \"2\" } }", 1, "already defined"),
        ("keys \"f/\" {\nsource = \"absent\" }", 1, "no such file or directory"),
        ("site = { ring = \"1\" }", 0, "unknown field \"site\""),
    ];
    let text = format!("assignment \"all\" {{\n{}\n}}", cases.map(|(block, _, _)| block).join("\n"));
    let signature = format_sig_file(&SigningKey::from_seed(&[1; 32]).0.sign(&Digest::of(b"other")));
    let found = collect_load_errors(&temp_dir_with_files(&[
        ("fleet.hcl", text.as_bytes()),
        ("files/bad.tpl", b"\n{{ end }}"),
        ("files/cut.wasm", &[EMPTY_WASM_COMPONENT, b"\0\x7f"].concat()),
        ("files/p.wasm", EMPTY_WASM_COMPONENT),
        ("files/p.wasm.sig", signature.as_bytes()),
    ]));
    assert_eq!(found.len(), cases.len(), "{found:#?}");
    let mut start = 2;
    for ((block, offset, expected), error) in cases.iter().zip(&found) {
        let place = format!("fleet.hcl:{}: ", start + offset);
        assert!(error.starts_with(&place) && error.contains(expected) && !error.contains("hunter2"), "{place}{error}");
        start += block.lines().count();
    }
}

#[test]
fn an_error_that_involves_two_files_names_both_locations() {
    let found = collect_load_errors(&temp_dir_with_files(&[
        ("a.hcl", b"assignment \"a\" {\nkeys \"c/\" { values = { k = \"1\" } } }\nsite \"s\" {}"),
        (
            "b.json",
            br#"{"site": {"s": {}},
            "assignment": [{"b": {"sites": {"ring": "1"},
            "keys": {"c/": {"values": {"k": "2"}}}}}]}"#,
        ),
        ("c.hcl", b"\nassignment \"c\" { sites = { ring = 1 } }"),
        ("d.hcl", b"\n\nassignment \"d\" {"),
        ("e/app.json", b"{\"port\": 1}"),
    ]));
    let expected = [
        ("b.json:1: ", "site \"s\" is already defined at a.hcl:3"),
        (
            "b.json:3: ",
            "different content for key \"c/k\": narrow their selectors, or set override = true in one of them (see a.hcl:2)",
        ),
        ("c.hcl:2: ", "sites.ring must be a string"),
        ("d.hcl:3: ", "expected a key"),
        ("e/app.json:1: ", "move it below files/"),
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (error, (place, text)) in found.iter().zip(expected) {
        assert!(error.starts_with(place) && error.contains(text), "{error}");
    }
}

#[test]
fn a_source_path_or_symlink_cannot_escape_the_fleet_directory() {
    let outside = temp_dir_with_files(&[("secret", b"x")]);
    let secret = outside.path().join("secret");
    let with_source = |source: &str, target: &Path| {
        let text = format!("assignment \"a\" {{ keys \"c/\" {{ source = {source:?} }} }}");
        let root =
            temp_dir_with_files(&[("fleet.hcl", text.as_bytes()), ("files/keys/a", b"1"), (".git/config", b"x")]);
        symlink(target, root.path().join("files/keys/link")).unwrap();
        collect_load_errors(&root).join("\n")
    };
    for (source, target, expected) in [
        ("files/keys", secret.as_path(), "outside the fleet directory"),
        ("files/keys", outside.path(), "outside the fleet directory"),
        ("files/keys", Path::new("../../.git/config"), "hidden"),
        ("files/keys", Path::new("."), "loop of symbolic links"),
        ("files/keys", Path::new("absent"), "no such file"),
        (".git", Path::new("a"), "hidden"),
        ("../x", Path::new("a"), "must be relative"),
        (outside.path().to_str().unwrap(), Path::new("a"), "must be relative"),
    ] {
        let found = with_source(source, target);
        assert!(found.starts_with("fleet.hcl:1: ") && found.contains(expected), "{source} {target:?}: {found}");
    }
    assert_eq!(with_source("./files/keys/", Path::new("a")), "");
}

#[test]
fn equivalent_fleet_directories_produce_the_same_revision() {
    let text =
        "assignment \"a\" {\nservice { port = 1 name = \"é\" }\nkeys \"c/\" { values = { k = <<EOF\nv\nEOF\n} } }\n";
    let json =
        r#"{"assignment": {"a": {"keys": {"c/": {"values": {"k": "v\n"}}}, "services": [{"Name": "é", "port": 1}]}}}"#;
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = load(&temp_dir_with_files(&[("a.hcl", text.as_bytes())])).revision;
    for file in [("b.HCL", windows.as_bytes()), ("c/d.hcl", &utf16), ("e.json", json.as_bytes())] {
        assert_eq!(load(&temp_dir_with_files(&[file])).revision, expected, "{}", file.0);
    }
}

fn site_definition(directory: &Directory, kind: ItemKind, name: &str) -> Value {
    let content = site_item_content(directory, "shop", kind, name);
    serde_json::from_slice::<agent_fleet_records::desired::Definition>(&content).unwrap().body
}

#[test]
fn the_text_of_a_script_file_is_stored_in_the_source_field_of_the_check_config() {
    let fleet = br#"assignment "all" {
        check { name = "a" plugin = "script" interval = "1s" source = "a.js" config = { limit = 5 } }
        service { name = "b" checks = [{ plugin = "script" interval = "1s" source = "a.js" }] }
    }"#;
    let directory = load(&temp_dir_with_files(&[("fleet.hcl", fleet), ("a.js", b"\xef\xbb\xbfpassing()\r\n")]));
    let check = site_definition(&directory, ItemKind::Check, "a");
    assert_eq!(check["config"], json!({"limit": 5, "source": "passing()\n"}));
    let service = site_definition(&directory, ItemKind::Service, "b");
    assert_eq!(service["checks"][0]["config"], json!({"source": "passing()\n"}));
    assert_eq!(directory.plugin_uses.iter().filter(|one| one.has_script_file()).count(), 2);
}

#[test]
fn the_text_of_included_files_is_stored_in_the_template_config() {
    let fleet = br#"assignment "all" {
        template { renderer = "minijinja" contents = "x" destination = "/srv/a" files = { "row.j2" = "parts/a.j2" } }
    }"#;
    let directory = load(&temp_dir_with_files(&[("fleet.hcl", fleet), ("parts/a.j2", b"{{ it }}")]));
    let template = site_definition(&directory, ItemKind::Template, "/srv/a");
    assert_eq!(template["config"], json!({"files": {"row.j2": "{{ it }}"}}));
}

#[test]
fn placeholders_are_expanded_in_script_config_but_not_in_script_source() {
    let script = "passing(`${site} $${price} $$${a}{ ${secret:b}`)";
    let fleet = br#"assignment "all" {
        expand = true
        check { name = "a" plugin = "script" interval = "1s" source = "a.js" config = { name = "${site}" } }
    }"#;
    let root = temp_dir_with_files(&[("fleet.hcl", fleet), ("a.js", script.as_bytes())]);
    let directory = load(&root);
    let stored = directory.content(&directory.revision.items().next().unwrap().content).unwrap();
    let pattern = agent_fleet_records::desired::placeholder::PlaceholderText::parse(ItemKind::Check, stored).unwrap();
    let expanded = pattern.expand(PlaceholderValues { name: "shop", labels: &Labels::new() }).unwrap();
    let definition: agent_fleet_records::desired::Definition = serde_json::from_slice(&expanded).unwrap();
    assert_eq!(definition.body["config"], json!({"name": "shop", "source": script}));
    let warnings = format_diagnostics(&root, &directory.warnings);
    assert!(warnings.iter().any(|warning| warning.starts_with("fleet.hcl:3: placeholders are not")), "{warnings:?}");
}

#[test]
fn a_check_with_an_unusable_script_file_is_rejected() {
    for (fields, expected) in [
        (r#"plugin = "script" source = "../a.js""#, "must be relative"),
        (r#"plugin = "script" source = "empty.js""#, "empty.js is empty"),
        (r#"plugin = "script" source = "a.js" config = { file = "/b.js" }"#, "mutually exclusive"),
        (r#"tcp = "a:1" source = "a.js""#, "add plugin"),
    ] {
        let fleet = format!("assignment \"all\" {{\n check {{ name = \"a\" interval = \"1s\" {fields} }} }}");
        let files = [("fleet.hcl", fleet.as_bytes()), ("a.js", b"passing()"), ("empty.js", b"\n")];
        let errors = collect_load_errors(&temp_dir_with_files(&files));
        assert!(matches!(&errors[..], [it] if it.starts_with("fleet.hcl:2: ") && it.contains(expected)), "{errors:?}");
    }
}

#[test]
fn a_template_must_pass_a_valid_policy_name_to_the_policy_token_function() {
    for (action, expected) in [
        ("policyToken `pos`", None),
        ("policyToken `${label.role}`", None),
        (
            "policyToken `poss`",
            Some("fleet.hcl:2: policyToken names the policy \"poss\", which no policy block defines"),
        ),
        ("policyToken (print `pos`)", Some("policyToken needs a policy name in quotes")),
    ] {
        let fleet = format!(
            r#"assignment "tills" {{ expand = true
              template {{ destination = "/etc/pos" contents = "{{{{ {action} }}}}" }}
            }}
            assignment "all" {{ policy "pos" {{ rules = "operator = \"read\"" }} }}"#
        );
        let errors = collect_load_errors(&temp_dir_with_files(&[("fleet.hcl", fleet.as_bytes())])).concat();
        assert!(expected.map_or(errors.is_empty(), |part| errors.contains(part)), "{action}: {errors}");
    }
}

/// Writes the release directory `name`, with `manifest` signed by `keys` and the files that `sample_manifest` lists.
/// Returns the content of its `release.json`.
fn write_release(root: &TempDir, name: &str, manifest: &Manifest, keys: &[SigningKey]) -> String {
    let directory = root.path().join(name);
    let text = SignedRelease::sign(manifest, keys).unwrap();
    fs::create_dir_all(directory.join("files")).unwrap();
    fs::write(directory.join("release.json"), &text).unwrap();
    for content in ["whole binary", "delta", "fragment"] {
        fs::write(directory.join("files").join(Digest::of(content.as_bytes()).hex()), content).unwrap();
    }
    text
}

#[test]
fn the_agent_and_config_parts_of_a_release_are_stored_in_separate_kv_keys() {
    let fleet = br#"
        assignment "all" { release = "releases/0.11.1" }
        site "shop" { release = ["binary", "fragment/"] }"#;
    let root = temp_dir_with_files(&[("fleet.hcl", fleet)]);
    let keys = [SigningKey::from_seed(&[1; 32]).0];
    let both = write_release(&root, "releases/0.11.1", &sample_manifest(1), &keys);
    let binary = write_release(&root, "binary", &Manifest { config: None, ..sample_manifest(2) }, &keys);
    let fragment = write_release(&root, "fragment", &Manifest { builds: BTreeMap::new(), ..sample_manifest(3) }, &keys);
    write_release(&root, "releases/unused", &sample_manifest(4), &[]);

    let directory = load(&root);

    let texts = |site| ReleasePart::ALL.map(|part| site_item_content(&directory, site, ItemKind::Key, part.key()));
    assert_eq!(texts("other"), [both.as_bytes(), both.as_bytes()]);
    assert_eq!(texts("shop"), [binary.as_bytes(), fragment.as_bytes()]);
    assert_eq!(directory.release_files().len(), 3);
}

#[test]
fn an_unsigned_altered_or_incomplete_release_is_an_error() {
    let root = temp_dir_with_files(&[]);
    let keys = [SigningKey::from_seed(&[1; 32]).0];
    let delta = |name: &str| root.path().join(name).join("files").join(Digest::of(b"delta").hex());
    for name in ["good", "missing", "damaged"] {
        write_release(&root, name, &sample_manifest(1), &keys);
    }
    write_release(&root, "unsigned", &sample_manifest(1), &[]);
    let text = write_release(&root, "altered", &sample_manifest(1), &keys);
    fs::write(root.path().join("altered/release.json"), text.replace("0.11.1", "0.11.2")).unwrap();
    fs::remove_file(delta("missing")).unwrap();
    fs::write(delta("damaged"), "DELTA").unwrap();

    for (field, expected) in [
        (r#"release = "unsigned""#, "is not signed"),
        (r#"release = "altered""#, "was altered after it was signed"),
        (r#"release = "missing""#, "is missing"),
        (r#"release = "damaged""#, "does not match its digest"),
        (r#"release = "../good""#, "must be relative to the root"),
        (r#"release = ["good", "good"]"#, "already has a release for the agent binary"),
        ("release = 1", "release must be the path"),
        (r#"keys "c/" { source = "good" }"#, "belongs to a release"),
    ] {
        fs::write(root.path().join("fleet.hcl"), format!("assignment \"all\" {{ {field} }}")).unwrap();
        let errors = collect_load_errors(&root);
        assert!(errors.len() == 1 && errors[0].contains(expected), "{field}: {errors:?}");
    }
}

/// Two assignments with their own grants for one plugin, followed by `more`.
fn two_devices(more: &str) -> TempDir {
    let device = r#"assignment "KIND" { expand = true sites = { KIND = "*" }
        plugin "script" { bundled = true allow { urls = ["http://${label.KIND}"] } }
        check { name = "KIND" plugin = "script" interval = "1s" } }"#;
    let devices = ["camera", "ups"].map(|kind| device.replace("KIND", kind)).join("\n");
    temp_dir_with_files(&[("a.hcl", devices.as_bytes()), ("b.hcl", more.as_bytes()), ("c.wasm", EMPTY_WASM_COMPONENT)])
}

fn shop_with(devices: &[&str]) -> LabelsBySite {
    [("shop".to_owned(), devices.iter().map(|kind| (kind.to_string(), format!("{kind}.lan"))).collect())].into()
}

#[test]
fn a_site_gets_a_scoped_block_only_while_it_has_two_blocks_that_no_override_replaces() {
    let replaced = r#"site "shop" { expand = true plugin "script" { allow { urls = ["http://${site}"] } } }"#;
    for (more, devices, expected) in [
        ("", &["camera"][..], json!({"script": "http://camera.lan"})),
        ("", &["camera", "ups"], json!({"script": "http://ups.lan", "script/camera": "http://camera.lan"})),
        (replaced, &["camera", "ups"], json!({"script": "http://shop"})),
    ] {
        let directory = load(&two_devices(more));
        let sites = shop_with(devices);
        assert_eq!(directory.check(&sites), []);
        let (bundle, contents) =
            directory.revision.expanded_bundle(PlaceholderValues { name: "shop", labels: &sites["shop"] }).unwrap();
        let url = |blob: &BlobRef| {
            serde_json::from_slice::<Value>(&contents[&blob.digest]).unwrap()["Body"]["allow"]["urls"][0].take()
        };
        let blocks = bundle.items.iter().filter(|((kind, _), _)| *kind == ItemKind::Plugin);
        assert_eq!(Value::from_iter(blocks.map(|((_, name), blob)| (name, url(blob)))), expected);
        let plan = agent_fleet_records::desired::plan::Plan::new(&Revision::default(), &directory.revision, &sites);
        assert_eq!(plan.changes.values().filter(|sites| sites.count > 0).count(), bundle.items.len());
    }
}

#[test]
fn an_override_of_a_check_keeps_the_plugin_block_of_that_check() {
    let directory =
        load(&two_devices(r#"site "shop" { check { name = "camera" plugin = "script" interval = "9s" } }"#));
    assert_eq!(directory.check(&shop_with(&["camera", "ups"])), []);
    let check: Definition =
        serde_json::from_slice(&site_item_content(&directory, "shop", ItemKind::Check, "camera")).unwrap();
    assert_eq!(Vec::from_iter(check.plugin_scopes), ["camera"]);
}

#[test]
fn grants_never_go_to_another_plugin_or_to_a_check_that_could_mean_other_grants() {
    for (items, expected) in [
        (r#"check { name = "door" plugin = "script" interval = "1s" }"#, "none belongs to this definition"),
        (r#"plugin "script" {}"#, "from another source"),
        (r#"plugin "script" { source = "c.wasm" }"#, "different content for plugin"),
    ] {
        let root = two_devices(&format!(r#"assignment "door" {{ sites = {{ door = "*" }} {items} }}"#));
        let errors = format_diagnostics(&root, &load(&root).check(&shop_with(&["camera", "door", "ups"])));
        assert!(errors.iter().any(|error| error.starts_with("b.hcl:1") && error.contains(expected)), "{errors:?}");
    }
}

#[test]
fn an_override_that_adds_a_check_with_its_own_plugin_block_gets_a_warning() {
    let root =
        two_devices(r#"site "shop" { plugin "script" {} check { name = "door" plugin = "script" interval = "1s" } }"#);
    let warnings = format_diagnostics(&root, &load(&root).warnings);
    assert!(warnings[0].contains(r#"also replaces the grants of assignment "camera""#), "{warnings:?}");
}

#[test]
fn the_default_interval_of_values_fits_a_small_budget() {
    for (budget, interval) in [(3, 300), (10, 120)] {
        let text = format!(r#"assignment "a" {{ values "v" {{ megabytes_per_month = {budget} }} }}"#);
        let directory = load(&temp_dir_with_files(&[("a.hcl", text.as_bytes())]));
        let rule = site_item_content(&directory, "shop", ItemKind::Key, "lictor-values/v");
        assert_eq!(serde_json::from_slice::<Value>(&rule).unwrap()["IntervalSeconds"], interval);
    }
}
