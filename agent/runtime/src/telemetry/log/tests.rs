//! Tests log formats and subscribers.

use super::*;

struct FixedClock;

impl Clock for FixedClock {
    fn wall_ms(&self) -> u64 {
        1_767_366_245_007
    }
}

fn options(level: Level, json: bool) -> LogOptions {
    LogOptions { json, ..LogOptions::console(level, "lictor") }
}

#[derive(Clone, Default)]
struct Console(Arc<Mutex<Vec<u8>>>);

impl io::Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn capture_log(options: &LogOptions, emit: impl FnOnce(&LogStream)) -> String {
    let console = Console::default();
    let (stream, layer) =
        LogStream::build(options, Arc::new(FixedClock), Box::new(console.clone())).expect("no file to open");
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || emit(&stream));
    stream.flush();
    let bytes = console.0.lock().clone();
    String::from_utf8(bytes).expect("lines are UTF-8")
}

#[test]
fn text_lines_match_consuls_format() {
    let text = capture_log(&options(Level::Info, false), |_| {
        tracing::info!(target: "agent_daemon::agent", network = "tcp", error = "a b", "Started HTTP server");
        tracing::debug!(target: "agent_daemon::agent", "hidden");
    });
    assert_eq!(text, "    2026-01-02T15:04:05.007Z [INFO]  agent: Started HTTP server: network=tcp error=\"a b\"\n");
}

#[test]
fn format_log_line_produces_the_agent_log_format() {
    let pairs = vec![("type", "key".to_owned()), ("error", "no agent".to_owned())];
    let written = format_log_line(1_000, Level::Error, "watch.watch", "Watch errored", pairs);
    assert_eq!(written, "1970-01-01T00:00:01.000Z [ERROR] watch.watch: Watch errored: type=key error=\"no agent\"\n");
}

#[test]
fn a_json_line_has_consuls_keys() {
    let text = capture_log(&options(Level::Warn, true), |_| tracing::warn!(target: "agent_raft::log", n = 3, "slow"));
    let expected = r#"{"@level":"warn","@message":"slow","@module":"agent.server.raft","@timestamp":"2026-01-02T15:04:05.007Z","n":"3"}"#;
    assert_eq!(text, format!("{expected}\n"));
}

#[test]
fn the_banner_is_written_only_to_the_console() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = Some(folder.path().join("agent.log"));
    let text = capture_log(&LogOptions { file, ..options(Level::Info, true) }, |stream| {
        stream.print("==> Starting\n");
        tracing::info!(target: "agent_daemon::agent", "begun");
    });
    let line = r#"{"@level":"info","@message":"begun","@module":"agent","@timestamp":"2026-01-02T15:04:05.007Z"}"#;
    assert_eq!(text, format!("==> Starting\n{line}\n"));
    let file = std::fs::read_dir(folder.path()).expect("the folder").next().expect("a file").expect("an entry");
    assert_eq!(std::fs::read_to_string(file.path()).expect("the file"), format!("{line}\n"));
}

#[test]
fn a_message_cannot_forge_a_second_line() {
    let text = capture_log(&options(Level::Info, false), |_| tracing::info!(target: "agent_daemon", "a\nb"));
    assert_eq!(text.lines().count(), 1);
}

#[test]
fn a_subscriber_can_use_a_more_verbose_level_than_the_console() {
    let mut seen = None;
    let text = capture_log(&options(Level::Info, false), |stream| {
        let mut lines = stream.subscribe_to_lines(Level::Debug, false);
        tracing::debug!(target: "agent_endpoints::kv", "request");
        seen = lines.try_recv().ok();
    });
    assert_eq!(text, "");
    assert_eq!(seen.as_deref(), Some("2026-01-02T15:04:05.007Z [DEBUG] agent.http: request\n"));
}

#[test]
fn the_log_level_is_restored_after_a_verbose_subscriber_is_dropped() {
    capture_log(&options(Level::Info, false), |stream| {
        let lines = stream.subscribe_to_lines(Level::Debug, false);
        assert!(stream.shared.is_event_enabled(Level::Debug, "agent_endpoints"));
        drop(lines);
        tracing::debug!(target: "agent_endpoints", "the first that finds nobody");
        assert!(!stream.shared.is_event_enabled(Level::Debug, "agent_endpoints"));
    });
}

#[test]
fn a_stalled_subscriber_does_not_block_logging() {
    let mut seen = 0;
    let text = capture_log(&options(Level::Info, false), |stream| {
        let mut lines = stream.subscribe_to_lines(Level::Info, false);
        for _ in 0..SUBSCRIBER_QUEUE_LINES_MAX + 10 {
            tracing::info!(target: "agent_daemon", "again");
        }
        while lines.try_recv().is_ok() {
            seen += 1;
        }
    });
    assert_eq!((seen, text.lines().count()), (SUBSCRIBER_QUEUE_LINES_MAX, SUBSCRIBER_QUEUE_LINES_MAX + 10));
}

#[test]
fn a_field_whose_value_is_none_is_omitted_from_the_log_line() {
    let text = capture_log(&options(Level::Info, false), |_| {
        let service = None::<&str>;
        let check = Some("c 1");
        tracing::info!(target: "agent_local::sync", service, check, "Synced check");
    });
    assert_eq!(text.trim_start(), "2026-01-02T15:04:05.007Z [INFO]  agent: Synced check: check=\"c 1\"\n");
}

#[test]
fn trace_statements_are_enabled_only_at_the_trace_level() {
    let log_at = |level: Level| {
        capture_log(&options(level, false), |_| {
            let _span = tracing::debug_span!(target: agent_core::trace_target!(), "sync", check = "c").entered();
            let is_tracing = tracing::enabled!(target: agent_core::trace_target!(), tracing::Level::DEBUG);
            agent_core::trace!(index = 7, "fine");
            tracing::debug!(is_tracing, "coarse");
        })
    };
    let at = "    2026-01-02T15:04:05.007Z";

    assert_eq!(log_at(Level::Debug), format!("{at} [DEBUG] agent.telemetry: coarse: is_tracing=false\n"));
    assert_eq!(
        log_at(Level::Trace),
        format!(
            "{at} [TRACE] agent.telemetry: fine: index=7 check=c\n\
             {at} [DEBUG] agent.telemetry: coarse: is_tracing=true check=c\n"
        )
    );
}

#[test]
fn the_trace_suffix_is_removed_from_logged_module_names() {
    assert_eq!(module_name_for_target("agent_daemon::agent::watches#trace"), "agent.watch");
}

#[test]
fn site_connections_are_logged_under_the_wan_module() {
    assert_eq!(module_name_for_target("agent_fleet::delivery::apply"), "agent.wan");
}
