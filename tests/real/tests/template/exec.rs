//! Exec mode: the child process receives the signals, and never outlives `lictor template`.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// Logs its signals, and its ID once the traps are set.
const PROGRAM: &str = "#!/bin/sh
for name in HUP ALRM; do trap \"echo $name >>log\" $name; done
trap 'echo INT >>log; exit 0' INT
trap 'exit 7' TERM
echo $$ >pid; echo started >>log
while :; do sleep 0.05; done
";

/// Starts exec mode with a template of the file `input`, and waits for the program.
fn supervise(folder: &Path, words: &[&str]) -> Running {
    let program = config_file(folder, "program", PROGRAM);
    fs::set_permissions(program, fs::Permissions::from_mode(0o755)).expect("our own file");
    config_file(folder, "input", "1");
    config_file(folder, "t", r#"{{ file "input" }}"#);
    let running = Running::start(template(folder, own_address(), &[&["-template=t:out"], words].concat()));
    wait_for(&folder.join("log"), "started\n");
    running
}

fn change(folder: &Path, text: &str) {
    fs::rename(config_file(folder, "next", text), folder.join("input")).expect("our own file");
}

#[test]
fn a_program_survives_its_reload_signal_and_receives_other_signals() {
    for command in ["./program", "./program -flag=1"] {
        let directory = tempfile::tempdir().unwrap();
        let (folder, log) = (directory.path(), directory.path().join("log"));
        let mut running = supervise(folder, &["-exec", command, "-exec-reload-signal=SIGHUP"]);
        change(folder, "2");
        wait_for(&log, "started\nHUP\n");
        running.signal(Signal::ALARM);
        wait_for(&log, "started\nHUP\nALRM\n");
        running.signal(Signal::INT);
        assert_eq!(running.code(), Some(12));
        assert_eq!(fs::read_to_string(log).unwrap(), "started\nHUP\nALRM\nINT\n");
    }
}

#[test]
fn a_shell_that_dies_of_the_reload_signal_leaves_no_orphan() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let mut running = supervise(folder, &["-exec", "./program; true", "-exec-reload-signal=SIGHUP"]);
    change(folder, "2");
    assert_eq!(running.code(), Some(129));
    assert!(fs::read_to_string(folder.join("log")).unwrap().contains("INT\n"), "the program was stopped");
}

#[test]
fn signals_are_forwarded_in_once_mode_and_during_the_splay() {
    for flag in ["-once", "-exec-splay=10000h"] {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let mut running = supervise(folder, &["-exec=./program", flag]);
        if flag != "-once" {
            change(folder, "2");
            wait_for(&folder.join("out"), "2");
        }
        running.signal(Signal::TERM);
        assert_eq!(running.code(), Some(7), "{flag}");
    }
}

#[test]
fn without_a_program_only_stop_signals_end_the_command() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    config_file(folder, "input", "1");
    config_file(folder, "t", r#"{{ file "input" }}"#);
    let mut running = Running::start(template(folder, own_address(), &["-template=t:out"]));
    wait_for(&folder.join("out"), "1");
    running.signal(Signal::WINCH);
    change(folder, "2");
    wait_for(&folder.join("out"), "2");
    running.signal(Signal::TERM);
    assert_eq!(running.code(), Some(12));
}

#[test]
fn all_commands_run_before_a_failure_ends_the_command() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    config_file(folder, "t", "x");
    let words = ["-once", "-template=t:a:false", "-template=t:b:touch ran"];
    assert_eq!(said(&template(folder, own_address(), &words).output().unwrap()).0, Some(14));
    assert!(folder.join("ran").exists());
}

#[test]
fn a_stop_signal_during_a_reload_is_not_lost() {
    for signal in [Signal::INT, Signal::TERM] {
        let directory = tempfile::tempdir().unwrap();
        let (folder, log) = (directory.path(), directory.path().join("log"));
        // The child outlasts its kill signal, so that the reload waits for it.
        let words = ["-exec=./program", "-exec-kill-signal=SIGALRM", "-exec-kill-timeout=1h"];
        let mut running = supervise(folder, &words);
        running.signal(Signal::HUP);
        wait_for(&log, "started\nALRM\n");
        running.signal(signal);
        let child = fs::read_to_string(folder.join("pid")).unwrap().trim().parse().unwrap();
        kill_process(Pid::from_raw(child).unwrap(), Signal::TERM).unwrap();
        assert_eq!(running.code(), Some(12));
    }
}
