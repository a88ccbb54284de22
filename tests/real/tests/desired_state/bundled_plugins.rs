//! Scripts and Jinja templates in a fleet directory: their grants, their validation and their errors.

use real::plugins::{lictor_command, precompiled_component_path};
use real::script_examples::{PASSWORD, example_script, start_web_device};

use super::*;

/// Returns a directory that has these bundled plugins.
fn plugin_directory(names: &[&str]) -> String {
    let paths: Vec<_> = names.iter().map(|name| precompiled_component_path(name)).collect();
    paths[0].parent().expect("a directory").display().to_string()
}

/// Runs a command in the fleet directory. Returns whether it succeeded, and the output of both streams.
fn run_in_fleet(lab: &Lab, plugins: &str, words: &[&str]) -> (bool, String) {
    let mut command = lictor_command(&[&words[..2], &["-plugin-dir", plugins], &words[2..]].concat());
    let output = command.current_dir(lab.path("fleet")).output().expect("the binary starts");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn each_assignment_has_its_own_grants_for_one_loaded_plugin() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["script"]);
    let hub = lab.start_hub("hub", "");
    let limits = format!(r#"plugin_dir = {plugins:?} fleet {{ plugin_allow {{ directories = ["$LAB/fleet"] }} }}"#);
    let server = lab.start("server", unique_address(), &[], &(site_config(&[&hub], 1) + &limits));
    let client = lab.start("client", unique_address(), &[server.address], &format!("datacenter = \"shop\" {limits}"));
    lab.write(
        "fleet/reach.js",
        r#"passing(["/a", "/b", "/c"].filter(path => { try { return files.list(path) } catch {} }).join())"#,
    );
    let assignment = |name: &str, nodes: &str| {
        format!(
            r#"assignment "{name}" {{
            plugin "script" {{ nodes {{ name = "{nodes}" }}
                bundled = true allow {{ directories = ["$LAB/fleet=/{name}"] }} }}
            check {{ nodes {{ name = "{nodes}" }}
                name = "{name}" plugin = "script" interval = "1s" source = "reach.js" }}
        }}"#
        )
    };
    let both = assignment("a", "*") + &assignment("b", "server");
    let wait_for_reach = |agent, expected: &[&str]| {
        wait_for_json(agent, "/v1/agent/checks", |checks| {
            let scripts = ["a", "b"].into_iter().filter_map(|id| checks[id]["Output"].as_str());
            scripts.eq(expected.iter().copied())
        });
        assert_eq!(real::guests::status_of_only_plugin(agent.address)["Name"], "script");
    };

    lab.apply(&hub, &both);
    wait_for_reach(&server, &["/a", "/b"]);
    wait_for_reach(&client, &["/a"]);

    let narrowed = r#"site "shop" { plugin "script" { bundled = true allow { directories = ["$LAB/fleet=/c"] } } }"#;
    lab.apply(&hub, &(both + narrowed));
    wait_for_reach(&server, &["/c", "/c"]);

    hub.run_cli_ok(&["rollout", "undo"]);
    wait_for_reach(&server, &["/a", "/b"]);
    wait_for_json(&hub, "/v1/site/shop", |site| {
        site["Report"]["Converged"] == true && site["Report"]["ProblemCount"] == 0
    });
}

#[test]
fn two_devices_of_the_manual_are_checked_at_one_site_that_permits_their_subnet() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["script"]);
    let hub = lab.start_hub("hub", "");
    let devices = [(); 2].map(|()| start_web_device(&[]));
    let subnets = devices.each_ref().map(|device| format!("http://[127.0.0.0/8]:{}", device.address.port()));
    let limits = format!("plugin_dir = {plugins:?} fleet {{ plugin_allow {{ urls = {subnets:?} }} }}");
    let site = lab.start("site", unique_address(), &[], &(site_config(&[&hub], 1) + &limits));
    let [camera, boiler] = devices.each_ref().map(|device| format!("http://{}", device.address));
    let assignment = |name: &str, example: &str, url: &str, granted: &str| {
        lab.write(&format!("fleet/{name}.js"), &example_script(example));
        format!(
            r#"assignment "{name}" {{
                plugin "script" {{ bundled = true allow {{ urls = ["{granted}"] }} limits {{ cpu = "2s" }} }}
                service {{ name = "{name}" check {{ plugin = "script" interval = "1s" source = "{name}.js"
                    config {{ url = "{url}" password = "{PASSWORD}" }} }} }}
            }}"#
        )
    };
    let assignments = [
        assignment("camera", "A camera", &camera, &format!("{camera}/ISAPI")),
        assignment("boiler", "A page behind", &boiler, &boiler),
        assignment("borrower", "A camera", &camera, &boiler),
    ];

    lab.apply(&hub, &assignments.concat());

    for (name, output) in [("camera", "free_percent is 40"), ("boiler", "is 61.5"), ("borrower", "not granted")] {
        wait_for_json(&site, "/v1/agent/checks", |checks| {
            checks[format!("service:{name}")]["Output"].to_string().contains(output)
        });
    }
}

#[test]
fn validation_names_the_line_of_a_mistake_for_any_plugin() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["redis", "minijinja"]);
    lab.write("fleet/a.j2", "${site}\n{% for %}\n");
    lab.write(
        "fleet/fleet.hcl",
        r#"assignment "all" { expand = true
        plugin "redis" { bundled = true }
        plugin "minijinja" { bundled = true }
        plugin "scirpt" { bundled = true }
        check { name = "a" plugin = "redis" interval = "1s" config { address = "${label.db}:6379"
            pasword = "x" } }
        check { name = "b" plugin = "redis" interval = "1s" config { address = "${label.db}" } }
        check { name = "c" plugin = "minijinja" interval = "1s" }
        template { renderer = "minijinja" source = "a.j2" destination = "/etc/a" }
        }"#,
    );

    let (is_valid, output) = run_in_fleet(&lab, &plugins, &["fleet", "validate", "."]);

    for part in [
        r#"fleet.hcl:4: plugin "scirpt" and its uses were not checked: there is no bundled plugin"#,
        r#"fleet.hcl:6: plugin "redis": config: /pasword: is an unknown field"#,
        r#"fleet.hcl:8: plugin "minijinja": the plugin is not a health check"#,
        "a.j2:2: ",
        "has 3 errors",
    ] {
        assert!(!is_valid && output.contains(part), "{part}: {output}");
    }
}

#[test]
fn a_script_file_is_run_and_tested_in_its_fleet_directory() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["script"]);
    lab.write("fleet/ups.js", "\u{feff}passing(config.text)\r\n");
    lab.write(
        "fleet/tests.hcl",
        r#"test "a" { config { text = "fine" } expect { status = "passing" output = "fine" } }"#,
    );
    for (words, expected) in [
        (
            &["plugin", "run", "ups.js", "-cpu=5s", "-sockets=1", "-output=4", r#"-config={"text":"fine day"}"#][..],
            "passing\nfine\n",
        ),
        (&["plugin", "test", "ups.js", "-cpu=5s"], "1 passed"),
        (&["fleet", "validate", "-allow-empty", "."], "is valid"),
    ] {
        let (succeeded, output) = run_in_fleet(&lab, &plugins, words);
        assert!(succeeded && output.contains(expected), "{words:?}: {output}");
    }
}

#[test]
fn a_map_reaches_the_renderer_in_its_written_order_and_an_error_names_its_line() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["minijinja"]);
    let hub = lab.start_hub("hub", "");
    let config = r#"config { vars { rules { office = "allow" all = "deny" } } }"#;
    let text = "{{ rules | join(',') }}";
    let template = |file: &str, text: &str| {
        format!(r#"template {{ renderer = "minijinja" destination = "$LAB/out/{file}" contents = "{text}" {config} }}"#)
    };
    fs::create_dir(lab.path("out")).unwrap();
    let own = format!(
        r#"plugin_dir = {plugins:?} plugin "minijinja" {{ bundled = true limits {{ cpu = "5s" }} }}
        fleet {{ template_directories = ["$LAB/out"] }} {}"#,
        template("own", text)
    );
    let mut site = lab.start("site", unique_address(), &[], &(site_config(&[&hub], 1) + &own));
    let failing = template("failing", r"\n\n{{ key(key('c/name')) }}");

    lab.apply(
        &hub,
        &format!(
            r#"assignment "all" {{ keys "c/" {{ values {{ name = "sesame" }} }} {} {failing} }}"#,
            template("hub", text)
        ),
    );

    lab.wait_for_file_content("out/own", "office,all");
    lab.wait_for_file_content("out/hub", "office,all");
    for error in [wait_until_converged(&hub, 1)["Problems"].to_string(), site.wait_for_line("(destination /")] {
        assert!(error.contains("line 3: ") && error.contains("does not exist") && !error.contains("sesame"), "{error}");
    }
    lab.write(
        "fleet/tests.hcl",
        &format!(
            r#"test "a" {{ {config} template = "{text}" expect {{ status = "passing" output = "office,all" }} }}"#
        ),
    );
    let (passed, output) = run_in_fleet(&lab, &plugins, &["plugin", "test", "minijinja", "-cpu=5s"]);
    assert!(passed, "{output}");
}

#[test]
fn a_new_check_passes_its_tests_and_a_misspelled_setting_fails_its_validation() {
    let lab = Lab::new();
    let plugins = plugin_directory(&["script"]);
    std::fs::remove_dir_all(lab.path("fleet")).unwrap();
    let created = lictor_command(&["plugin", "new", "fleet"]).current_dir(lab.0.path()).output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let (succeeded, output) = run_in_fleet(&lab, &plugins, &["plugin", "test", "-cpu=5s", "check.js"]);
    assert!(succeeded && output.contains("2 passed, 0 failed"), "{output}");
    let (succeeded, output) = run_in_fleet(&lab, &plugins, &["fleet", "validate", "."]);
    assert!(succeeded && !output.contains("Warning"), "{output}");

    let assignment = std::fs::read_to_string(lab.path("fleet/fleet.hcl")).unwrap();
    lab.write("fleet/fleet.hcl", &assignment.replace("{ url =", "{ warning_abve = -17, url ="));
    let (succeeded, output) = run_in_fleet(&lab, &plugins, &["fleet", "validate", "."]);
    assert!(!succeeded && output.contains("config.warning_abve is not a setting of the script"), "{output}");
}
