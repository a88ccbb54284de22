//! Exec mode: the child process receives the signals, and never outlives `lictor template`.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// The child program: a shell script that logs the signals it receives, and writes its PID once its traps are set.
const SIGNAL_LOGGING_SCRIPT: &str = "#!/bin/sh
for name in HUP ALRM; do trap \"echo $name >>log\" $name; done
trap 'echo INT >>log; exit 0' INT
trap 'exit 7' TERM
echo $$ >pid; echo started >>log
while :; do sleep 0.05; done
";

/// Starts exec mode with a template that renders the file `input`, and waits until the child program has started.
fn start_exec_mode(folder: &Path, words: &[&str]) -> RunningCommand {
    write_executable_script(folder, "program", SIGNAL_LOGGING_SCRIPT);
    write_config_file(folder, "input", "1");
    write_config_file(folder, "t", r#"{{ file "input" }}"#);
    let running = start_with_log_file(folder, words);
    wait_for_file_content(&folder.join("log"), "started\n");
    running
}

fn write_executable_script(folder: &Path, name: &str, text: &str) {
    fs::set_permissions(write_config_file(folder, name, text), fs::Permissions::from_mode(0o755))
        .expect("our own file");
}

/// Starts `lictor template` for the template file `t`, without a terminal and with its log in the file `stderr`.
fn start_with_log_file(folder: &Path, words: &[&str]) -> RunningCommand {
    let mut command = template_command(folder, unique_address(), &[&["-template=t:out"], words].concat());
    command.stdin(Stdio::null()).stderr(fs::File::create(folder.join("stderr")).expect("our own file"));
    RunningCommand(command.spawn().expect("the binary can be started"))
}

fn wait_for_stderr_text(folder: &Path, text: &str) -> String {
    poll_until(AGENT_TIMEOUT, text, || fs::read_to_string(folder.join("stderr")).ok().filter(|log| log.contains(text)))
}

fn program_pid(folder: &Path) -> String {
    fs::read_to_string(folder.join("pid")).expect("the program has started").trim().to_owned()
}

fn wait_for_exit(id: &str) {
    let is_running = || fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    poll_until(AGENT_TIMEOUT, "exit of the program", || (!is_running()).then_some(()));
}

fn change_input(folder: &Path, text: &str) {
    fs::rename(write_config_file(folder, "next", text), folder.join("input")).expect("our own file");
}

#[test]
fn the_exec_child_keeps_running_after_a_reload_signal_and_receives_forwarded_signals() {
    for command in ["./program", "./program -flag=1"] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let log = directory.path().join("log");
        let mut running = start_exec_mode(folder, &["-exec", command, "-exec-reload-signal=SIGHUP"]);
        change_input(folder, "2");
        wait_for_file_content(&log, "started\nHUP\n");
        running.signal(Signal::ALARM);
        wait_for_file_content(&log, "started\nHUP\nALRM\n");
        running.signal(Signal::INT);
        assert_eq!(running.wait_for_exit_code(), Some(12));
        assert_eq!(fs::read_to_string(log).unwrap(), "started\nHUP\nALRM\nINT\n");
    }
}

#[test]
fn no_orphan_process_remains_when_the_reload_signal_kills_a_wrapper_shell() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let mut running = start_exec_mode(folder, &["-exec", "./program; true", "-exec-reload-signal=SIGHUP"]);
    change_input(folder, "2");
    assert_eq!(running.wait_for_exit_code(), Some(129));
    wait_for_exit(&program_pid(folder));
}

#[test]
fn signals_are_forwarded_to_the_child_in_once_mode_or_during_a_splay_delay() {
    for flag in ["-once", "-exec-splay=10000h"] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let mut running = start_exec_mode(folder, &["-exec=./program", flag]);
        if flag != "-once" {
            change_input(folder, "2");
            wait_for_file_content(&folder.join("out"), "2");
        }
        running.signal(Signal::TERM);
        assert_eq!(running.wait_for_exit_code(), Some(7), "{flag}");
    }
}

#[test]
fn outside_exec_mode_the_template_command_ignores_sigwinch_but_exits_on_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(folder, "input", "1");
    write_config_file(folder, "t", r#"{{ file "input" }}"#);
    let mut running = RunningCommand::start(template_command(folder, unique_address(), &["-template=t:out"]));
    wait_for_file_content(&folder.join("out"), "1");
    running.signal(Signal::WINCH);
    change_input(folder, "2");
    wait_for_file_content(&folder.join("out"), "2");
    running.signal(Signal::TERM);
    assert_eq!(running.wait_for_exit_code(), Some(12));
}

#[test]
fn a_failed_command_does_not_prevent_the_commands_of_other_templates_from_running() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(folder, "t", "x");
    let words = ["-once", "-template=t:a:false", "-template=t:b:touch ran"];
    assert_eq!(exit_code_and_stderr(&template_command(folder, unique_address(), &words).output().unwrap()).0, Some(14));
    assert!(folder.join("ran").exists());
}

#[test]
fn a_stop_signal_during_a_reload_is_not_lost() {
    for signal in [Signal::INT, Signal::TERM] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let log = directory.path().join("log");
        // The child survives its kill signal, so that the reload has to wait for the child.
        let words = ["-exec=./program", "-exec-kill-signal=SIGALRM", "-exec-kill-timeout=1h"];
        let mut running = start_exec_mode(folder, &words);
        running.signal(Signal::HUP);
        wait_for_file_content(&log, "started\nALRM\n");
        running.signal(signal);
        if signal == Signal::INT {
            // Stop the child directly. `lictor template` forwards SIGTERM to the child, but treats SIGINT as its own
            // kill signal and does not forward it.
            kill_process(Pid::from_raw(program_pid(folder).parse().unwrap()).unwrap(), Signal::TERM).unwrap();
        }
        assert_eq!(running.wait_for_exit_code(), Some(12));
    }
}

#[test]
fn stopping_a_wrapper_script_also_ends_its_children() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let log = directory.path().join("log");
    let wrapper = "#!/bin/sh\ntrap 'echo wrapper >>log' ALRM\n./program &\nwhile :; do sleep 0.05; done\n";
    write_executable_script(folder, "wrapper", wrapper);
    let mut running = start_exec_mode(folder, &["-exec=./wrapper", "-exec-kill-timeout=5s"]);
    let first = program_pid(folder);
    running.signal(Signal::ALARM);
    wait_for_file_content(&log, "started\nwrapper\n");
    change_input(folder, "2");
    wait_for_file_content(&log, "started\nwrapper\nstarted\n");
    wait_for_exit(&first);
    running.signal(Signal::INT);
    assert_eq!(running.wait_for_exit_code(), Some(12));
    wait_for_exit(&program_pid(folder));
}

#[test]
fn background_processes_are_stopped_when_the_exec_child_exits() {
    for command in ["-exec=./wrapper", "-exec=./wrapper; exit 3"] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        write_executable_script(folder, "wrapper", "#!/bin/sh\nsleep 600 &\necho $! >pid\nexit 3\n");
        write_config_file(folder, "t", "x");
        assert_eq!(start_with_log_file(folder, &[command, "-exec-kill-timeout=5s"]).wait_for_exit_code(), Some(3));
        wait_for_exit(&program_pid(folder));
    }
}

#[test]
fn a_failed_reload_keeps_the_child_running() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let log = directory.path().join("log");
    write_config_file(folder, "c.hcl", "");
    let mut running = start_exec_mode(folder, &["-exec=./program", "-config=c.hcl"]);
    write_config_file(folder, "c.hcl", "exec {{");
    running.signal(Signal::HUP);
    wait_for_stderr_text(folder, "keeping the current configuration: c.hcl");
    write_config_file(folder, "c.hcl", "");
    write_config_file(folder, "t", "{{ misspelled }}");
    running.signal(Signal::HUP);
    wait_for_stderr_text(folder, "misspelled");
    running.signal(Signal::ALARM);
    wait_for_file_content(&log, "started\nALRM\n");

    write_config_file(folder, "t", r#"{{ file "late" }}"#);
    running.signal(Signal::HUP);
    wait_for_stderr_text(folder, "the child process has not started: templates are waiting for file(late)");
    write_config_file(folder, "late", "x");
    wait_for_file_content(&log, "started\nALRM\nINT\nstarted\n");
    running.signal(Signal::INT);
    assert_eq!(running.wait_for_exit_code(), Some(12));
}

#[test]
fn sigterm_during_a_child_restart_prevents_the_start_of_a_new_child() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let log = directory.path().join("log");
    let mut running =
        start_exec_mode(folder, &["-exec=./program", "-exec-kill-signal=SIGALRM", "-exec-kill-timeout=1h"]);
    change_input(folder, "2");
    wait_for_file_content(&log, "started\nALRM\n");
    running.signal(Signal::TERM);
    assert_eq!(running.wait_for_exit_code(), Some(7));
    assert_eq!(fs::read_to_string(log).unwrap(), "started\nALRM\n");
}

#[test]
fn a_message_is_logged_when_the_child_is_killed_after_the_kill_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let mut running =
        start_exec_mode(folder, &["-exec=./program", "-exec-kill-signal=SIGALRM", "-exec-kill-timeout=50ms"]);
    running.signal(Signal::INT);
    assert_eq!(running.wait_for_exit_code(), Some(12));
    wait_for_stderr_text(folder, "the child process did not exit within exec.kill_timeout (50ms)");
    wait_for_exit(&program_pid(folder));
}

#[test]
fn an_agent_outage_causes_a_single_warning_instead_of_one_per_watched_key() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(
        folder,
        "t",
        &(0..20).map(|key| format!(r#"{{{{ key "k{key}" }}}}"#)).collect::<Vec<_>>().concat(),
    );
    // No agent listens at this test's address.
    let _running =
        start_with_log_file(folder, &["-log-level=debug", "-consul-retry-backoff=1h", "-consul-retry-max-backoff=1h"]);
    let log = poll_until(AGENT_TIMEOUT, "a failure of each key", || {
        fs::read_to_string(folder.join("stderr")).ok().filter(|log| log.matches("retrying in").count() == 20)
    });
    assert_eq!(log.matches("[WARN]").count(), 1, "{log}");
}
