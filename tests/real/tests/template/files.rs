//! Files that templates read and write: links, devices, endless input, and changes that are easy to miss.

use super::diagnosis::start_agent_with_templates;
use super::*;

fn render_once(folder: &Path, template: &str) -> (Option<i32>, String) {
    let mut command = template_command(folder, unique_address(), &["-once", "-template", template]);
    exit_code_and_stderr(&command.output().unwrap())
}

#[test]
fn endless_input_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(folder, "reads", r#"{{ file "/dev/zero" }}"#);
    write_config_file(folder, "doubles", r#"{{ $s := "x" }}{{ range loop 60 }}{{ $s = print $s $s }}{{ end }}"#);
    for (template, reason) in [("/dev/zero", "larger than"), ("reads", "not a regular file"), ("doubles", "limit")] {
        let (code, printed) = render_once(folder, &format!("{template}:out"));
        assert!(code == Some(14) && printed.contains(reason), "{template}: {code:?} {printed}");
    }
    let output = template_command(folder, unique_address(), &["-config=/dev/zero"]).output().unwrap();
    assert_eq!(output.status.code(), Some(15));
}

#[test]
fn many_files_behind_links_are_followed_with_one_inotify_instance() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    fs::create_dir(folder.join("real")).unwrap();
    for number in 0..150 {
        fs::write(folder.join(format!("real/{number}")), "").unwrap();
        symlink(format!("real/{number}"), folder.join(number.to_string())).unwrap();
    }
    write_config_file(folder, "in", "[{{ range loop 150 }}{{ file (print .) }}{{ end }}]");
    let running = RunningCommand::start(template_command(folder, unique_address(), &["-template=in:out"]));
    wait_for_file_content(&folder.join("out"), "[]");

    fs::write(folder.join("real/149"), "new").unwrap();

    wait_for_file_content(&folder.join("out"), "[new]");
    let open = fs::read_dir(format!("/proc/{}/fd", running.0.id())).unwrap();
    let targets = open.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok());
    assert_eq!(targets.filter(|target| target.as_os_str() == "anon_inode:inotify").count(), 1);
}

#[test]
fn a_change_that_inotify_does_not_report_is_found_by_polling() {
    use std::io::Write;

    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let mut still_open = fs::File::create(folder.join("data")).unwrap();
    write_config_file(folder, "in", r#"[{{ file "data" }}]"#);
    let _running = RunningCommand::start(template_command(folder, unique_address(), &["-template=in:out"]));
    wait_for_file_content(&folder.join("out"), "[]");

    still_open.write_all(b"new").unwrap();

    wait_for_file_content(&folder.join("out"), "[new]");
}

#[test]
fn a_linked_configuration_file_is_reloaded_automatically() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let write = |text: &str| {
        let template = format!(r#"template {{ contents = "{text}" destination = "{}/out" }}"#, folder.display());
        fs::write(folder.join("real.hcl"), format!("auto_reload_config = true\n{template}")).unwrap();
    };
    write("old");
    fs::create_dir(folder.join("conf")).unwrap();
    symlink("../real.hcl", folder.join("conf/agent.hcl")).unwrap();
    let _agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-dir={}/conf", folder.display())]);
    wait_for_file_content(&folder.join("out"), "old");

    write("new");

    wait_for_file_content(&folder.join("out"), "new");
}

#[test]
fn confd_watches_subdirectories_and_repeats_a_failed_reload_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    ["conf.d", "templates", "data/below"].iter().for_each(|name| fs::create_dir_all(folder.join(name)).unwrap());
    let resource = "[template]\nsrc = 'in'\ndest = 'out'\nkeys = ['/']\nreload_cmd = 'cat flag out >>log'";
    write_config_file(folder, "conf.d/a.toml", resource);
    write_config_file(folder, "templates/in", r#"{{ getv "/a" }}"#);
    write_config_file(folder, "data/below/a.yaml", "a: 1");
    let confd = |mode: &str| {
        let mut command = Command::new(Binary::Lictor.path());
        command.args(["confd", "-confdir=.", "-backend=file", "-file=data", mode]).current_dir(folder);
        command
    };
    assert!(!confd("-onetime").status().unwrap().success());
    write_config_file(folder, "flag", "");
    let _running = RunningCommand::start(confd("-watch"));
    wait_for_file_content(&folder.join("log"), "11");

    write_config_file(folder, "data/below/a.yaml", "a: 2");

    wait_for_file_content(&folder.join("log"), "112");
}

#[test]
fn a_server_follows_a_key_whose_name_the_api_normalizes() {
    let directory = tempfile::tempdir().unwrap();
    let agent = start_agent_with_templates(directory.path(), "", &[r#"{{ keyOrDefault "shop//port" "none" }}"#]);
    wait_for_file_content(&directory.path().join("out0"), "none");
    for value in ["1", "2"] {
        put(agent.address, "/v1/kv/shop/port", value);
        wait_for_file_content(&directory.path().join("out0"), value);
    }
}
