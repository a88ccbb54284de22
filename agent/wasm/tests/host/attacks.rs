//! Tests the sandbox limits on CPU, memory, stack, output, files and environment variables.

use crate::fixture::{Fixture, assert_report_contains};
use agent_wasm::{DirectoryGrant, Grants, Limits, LogLevel, Status};
use std::time::Duration;

fn no_grants() -> Grants {
    Grants::default()
}

#[tokio::test]
async fn an_infinite_loop_hits_the_cpu_limit_without_blocking_other_tasks() {
    let fixture = Fixture::new();
    let plugin = fixture.load("hostile").await;
    let grants = no_grants();
    let limits = Limits::default();
    let spinning = plugin.check(&grants, &limits, "spins", r#"{"do": "spin"}"#);
    // The runtime has one thread, so this timer can fire only if the guest's infinite loop is interrupted.
    let beside = tokio::time::sleep(Duration::from_millis(1));
    let ((), ran) = tokio::join!(beside, spinning);
    assert_report_contains(&ran, &["used its 100 ms of CPU time", "raise limits.cpu"]);
    assert!(
        ran.usage.cpu >= Duration::from_millis(100) && ran.usage.cpu < Duration::from_millis(200),
        "{:?}",
        ran.usage
    );
    fixture.assert_host_unharmed().await;
}

#[tokio::test]
async fn sleeping_hits_the_wall_time_limit_and_uses_no_cpu_time() {
    for fixture in Fixture::for_each_format() {
        let limits = Limits { wall: Duration::from_millis(200), ..Limits::default() };
        let ran = fixture.run_hostile_guest("sleep", "", &no_grants(), &limits).await;
        assert_report_contains(&ran, &["did not finish within 200 ms", "raise limits.wall"]);
        assert!(ran.usage.cpu < Duration::from_millis(100));
    }
}

#[tokio::test]
async fn a_canceled_plugin_run_releases_its_resources() {
    let fixture = Fixture::new();
    let plugin = fixture.load("hostile").await;
    let grants = no_grants();
    let limits = Limits::default();
    let run = plugin.check(&grants, &limits, "waits", r#"{"do": "sleep"}"#);
    tokio::time::timeout(Duration::from_millis(100), run).await.unwrap_err();
    fixture.assert_host_unharmed().await;
}

#[tokio::test]
async fn a_memory_bomb_stops_at_the_memory_limit() {
    for fixture in Fixture::for_each_format() {
        let ran = fixture
            .run_hostile_guest("eat", "", &no_grants(), &Limits { cpu: Duration::from_secs(5), ..Limits::default() })
            .await;
        assert_report_contains(
            &ran,
            &["requested more than its 16 MiB of memory", "raise limits.memory, for example to \"32MiB\""],
        );
        assert!(ran.usage.memory_bytes_peak <= 16 << 20);
    }
}

#[tokio::test]
async fn all_plugins_share_a_total_memory_limit() {
    for uses_module in [false, true] {
        let fixture =
            Fixture::with_settings(Some(crate::fixture::shared_cache()), 8 << 20, rustls::RootCertStore::empty());
        let ran = Fixture { uses_module, ..fixture }
            .run_hostile_guest("eat", "", &no_grants(), &Limits { cpu: Duration::from_secs(5), ..Limits::default() })
            .await;
        assert_report_contains(&ran, &["shared memory limit of 8 MiB", "plugin_memory_max"]);
    }
}

#[tokio::test]
async fn a_plugin_waits_instead_of_failing_when_memory_is_short() {
    let fixture = Fixture::with_settings(Some(crate::fixture::shared_cache()), 8 << 20, rustls::RootCertStore::empty());
    let plugin = fixture.load("hostile").await;
    let wall = Duration::from_millis(100);
    let mut runs = tokio::task::JoinSet::new();
    for number in 0..24 {
        let plugin = plugin.clone();
        let grows = number % 4 == 3;
        runs.spawn(async move {
            let (config, limits) = match grows {
                true => (
                    r#"{"do": "output", "with": "3000000"}"#,
                    Limits { cpu: Duration::from_secs(5), ..Limits::default() },
                ),
                false => (r#"{"do": "sleep", "with": ""}"#, Limits { wall, ..Limits::default() }),
            };
            (grows, plugin.check(&no_grants(), &limits, &number.to_string(), config).await)
        });
    }
    for (grows, ran) in runs.join_all().await {
        assert_report_contains(&ran, &[if grows { "xxx" } else { "did not finish within 100 ms" }]);
    }
    fixture.assert_host_unharmed().await;
}

#[tokio::test]
async fn a_stack_overflow_is_reported_differently_from_a_panic_or_an_exit() {
    let fixture = Fixture::new();
    let limits = Limits { cpu: Duration::from_secs(5), ..Limits::default() };
    assert_report_contains(
        &fixture.run_hostile_guest("recurse", "", &no_grants(), &limits).await,
        &["crashed", "infinite recursion"],
    );
    let ran = fixture.run_hostile_guest("panic", "over tea", &no_grants(), &limits).await;
    assert_report_contains(&ran, &["aborted (possibly a panic)", "told to panic: over tea"]);
    assert_report_contains(
        &fixture.run_hostile_guest("exit", "", &no_grants(), &limits).await,
        &["exited with", "instead of returning"],
    );
}

#[tokio::test]
async fn the_output_of_a_plugin_is_bounded() {
    let fixture = Fixture::new();
    let ran = fixture.run_hostile_guest("output", "5000000", &no_grants(), &Limits::default()).await;
    assert_eq!(ran.result.unwrap().output.len(), 4096);

    let generous = Limits { memory_bytes: 64 << 20, cpu: Duration::from_secs(5), ..Limits::default() };
    let ran = fixture.run_hostile_guest("output", "20000000", &no_grants(), &generous).await;
    assert_report_contains(&ran, &["passed more than 9 MiB to the agent in one call"]);

    let ran = fixture.run_hostile_guest("print", "", &no_grants(), &Limits::default()).await;
    assert_report_contains(&ran, &["CPU time"]);
    assert!(ran.usage.log_lines_dropped > 0);
}

#[tokio::test]
async fn log_lines_are_capped_in_number_and_length_and_are_sanitized() {
    let fixture = Fixture::new();
    let ran = fixture.run_hostile_guest("log", "1000", &no_grants(), &Limits::default()).await;
    assert_eq!(ran.usage.log_lines_dropped, 1000 - 64);
    let lines: Vec<_> = fixture.log.0.lock().unwrap().iter().filter(|line| line.1 == "victim").cloned().collect();
    assert_eq!(lines.len(), 64 + 1);
    assert_eq!(lines[64].3, "936 more lines were dropped: the limit is 64 per run");
    assert_eq!(lines[3], ("hostile".into(), "victim".into(), LogLevel::Info, "line 3 forged".into()));

    fixture.run_hostile_guest("alias", "1000000", &no_grants(), &Limits::default()).await;
    assert_eq!(fixture.log.messages().last().map(String::len), Some(1024));
}

#[tokio::test]
async fn invalid_metrics_are_dropped() {
    let fixture = Fixture::new();
    let outcome = fixture.run_hostile_guest("pass", "fine", &no_grants(), &Limits::default()).await.result.unwrap();
    let names: Vec<&str> = outcome.metrics.iter().map(|metric| metric.name.as_str()).collect();
    assert_eq!((outcome.status, names), (Status::Passing, vec!["good"]));
}

#[tokio::test]
async fn a_directory_grant_is_read_only_and_cannot_be_escaped() {
    for fixture in Fixture::for_each_format() {
        let folder = tempfile::tempdir().unwrap();
        let inside = folder.path().join("inside");
        std::fs::create_dir(&inside).unwrap();
        std::fs::write(inside.join("file"), "contents").unwrap();
        std::fs::write(folder.path().join("secret"), "secret").unwrap();
        std::os::unix::fs::symlink("../secret", inside.join("link")).unwrap();
        std::os::unix::fs::symlink(folder.path().join("secret"), inside.join("absolute")).unwrap();
        let grant = DirectoryGrant::parse(&format!("{}=/data", inside.display())).unwrap();
        let grants = Grants { directories: vec![grant], ..Grants::default() };
        let limits = Limits::default();
        let ran = fixture.run_hostile_guest("read", "/data/file", &grants, &limits).await;
        assert_eq!(ran.result.unwrap().output, "contents");
        for path in ["/data/../secret", "/data/link", "/data/absolute", "/etc/passwd"] {
            let outcome = fixture.run_hostile_guest("read", path, &grants, &limits).await.result.unwrap();
            assert_eq!(outcome.status, Status::Critical, "{path}: {}", outcome.output);
            assert!(!outcome.output.contains("secret"), "{path}: {}", outcome.output);
        }
        let outcome = fixture.run_hostile_guest("write", "/data/file", &grants, &limits).await.result.unwrap();
        assert_eq!(outcome.status, Status::Critical);
        std::fs::create_dir(inside.join("empty")).unwrap();
        let outcome = fixture.run_hostile_guest("modify", "/data", &grants, &limits).await.result.unwrap();
        assert_eq!((outcome.status, outcome.output.as_str()), (Status::Passing, ""));
        assert_eq!(std::fs::read_to_string(inside.join("file")).unwrap(), "contents");
    }
}

#[tokio::test]
async fn a_missing_granted_directory_fails_only_the_run_that_reads_it() {
    for fixture in Fixture::for_each_format() {
        let grants =
            Grants { directories: vec![DirectoryGrant::parse("/no/such/folder").unwrap()], ..Grants::default() };
        let ran = fixture.run_hostile_guest("pass", "", &grants, &Limits::default()).await;
        assert_eq!(ran.result.unwrap().status, Status::Passing);
        let ran = fixture.run_hostile_guest("read", "/no/such/folder/file", &grants, &Limits::default()).await;
        let expected =
            "could not open /no/such/folder, which is listed in allow.directories: no such file or directory";
        assert_eq!(ran.result.unwrap_err().to_string(), format!("the plugin {expected}"));
    }
}

#[tokio::test]
async fn a_file_grant_allows_only_reading_that_regular_file() {
    for fixture in Fixture::for_each_format() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        std::fs::create_dir(path("directory")).unwrap();
        for name in ["file", "file2", "directory/inner"] {
            std::fs::write(path(name), "contents").unwrap();
        }
        std::os::unix::fs::symlink("file", path("link")).unwrap();
        let grants = Grants { files: ["file", "link", "directory", "/dev/zero"].map(path).into(), ..Grants::default() };
        let status = async |action, name| {
            let ran =
                fixture.run_hostile_guest(action, path(name).to_str().unwrap(), &grants, &Limits::default()).await;
            ran.result.unwrap().status
        };
        assert_eq!([status("read", "file").await, status("read", "link").await], [Status::Passing; 2]);
        for name in ["file2", "file/../file2", "directory", "directory/inner", "/dev/zero"] {
            assert_eq!(status("read", name).await, Status::Critical, "{name}");
        }
        assert_eq!(status("write", "file").await, Status::Critical);
        assert_eq!(std::fs::read_to_string(path("file")).unwrap(), "contents");
    }
}

#[tokio::test]
async fn only_granted_environment_variables_are_visible() {
    for fixture in Fixture::for_each_format() {
        let limits = Limits::default();
        let grants = Grants { environment: vec!["CARGO_PKG_NAME".to_owned()], ..Grants::default() };
        let ran = fixture.run_hostile_guest("variables", "", &grants, &limits).await;
        assert_eq!(ran.result.unwrap().output.trim(), "CARGO_PKG_NAME=agent-wasm");
        assert_report_contains(
            &fixture.run_hostile_guest("variable", "PATH", &grants, &limits).await,
            &["Critical", "not found"],
        );
    }
}

#[tokio::test]
async fn loops_recursion_and_open_files_are_bounded_in_both_formats() {
    let folder = tempfile::tempdir().unwrap();
    let grants = Grants {
        directories: vec![DirectoryGrant { host: folder.path().into(), guest: "/data".into() }],
        ..no_grants()
    };
    let generous = Limits { cpu: Duration::from_secs(5), ..Limits::default() };
    for fixture in Fixture::for_each_format() {
        for (what, with, limits, expected) in [
            ("spin", "", &Limits::default(), "used its 100 ms of CPU time"),
            ("print", "", &Limits::default(), "used its 100 ms of CPU time"),
            ("recurse", "", &generous, "infinite recursion"),
            ("panic", "over tea", &generous, "told to panic: over tea"),
            ("hoard", "/data", &generous, "the plugin crashed"),
        ] {
            assert_report_contains(&fixture.run_hostile_guest(what, with, &grants, limits).await, &[expected]);
        }
        let ran = fixture.run_hostile_guest("output", "5000000", &grants, &generous).await;
        assert_eq!(ran.result.unwrap().output.len(), 4096);
    }
}

#[tokio::test]
async fn a_named_pipe_is_not_opened() {
    let folder = tempfile::tempdir().unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, folder.path().join("pipe"), rustix::fs::Mode::RWXU).unwrap();
    let grants = Grants {
        directories: vec![DirectoryGrant { host: folder.path().into(), guest: "/data".into() }],
        ..no_grants()
    };
    for fixture in Fixture::for_each_format() {
        let ran = fixture.run_hostile_guest("read", "/data/pipe", &grants, &Limits::default()).await;
        assert_report_contains(&ran, &["Critical", "could not open pipe: it is a named pipe"]);
    }
}
