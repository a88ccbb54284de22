//! The `files` object of scripts.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use lictor_plugin::text::{self, Charset};
use lictor_plugin::{Context, Result, Status, bail, ensure, files};
use rquickjs::Object;

use crate::call::{Call, READ_BYTES_MAX, define_function, define_namespace};
use crate::report::SharedReport;
use crate::saved_state::{LOGS_MAX, SavedState};
use crate::{legibility, log_file};

/// How far in the future a file's time may be, because the clock of a file server differs a little.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
/// The part of a log that a slow CPU can search within the default `limits.cpu`.
const LOG_BYTES_DEFAULT: usize = 256 << 10;

/// Defines `files`.
pub fn define_functions(globals: &Object<'_>, report: &SharedReport) -> Result<()> {
    let namespace = define_namespace(globals, "files")?;
    define_function(&namespace, "read", read)?;
    define_function(&namespace, "readBytes", |call| {
        call.create_byte_array(&files::read(path(call)?, READ_BYTES_MAX as u64)?)
    })?;
    define_function(&namespace, "list", |call| Ok(files::list(path(call)?)?))?;
    define_function(&namespace, "age", |call| age_seconds(&path(call)?))?;
    define_function(&namespace, "size", |call| Ok(files::metadata(path(call)?)?.len() as f64))?;
    define_function(&namespace, "exists", |call| match files::metadata(path(call)?) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found.map(|_| true)?),
    })?;
    let report = report.clone();
    let logs = RefCell::new(BTreeSet::new());
    define_function(&namespace, "newLines", move |call| {
        let path = path(call)?;
        logs.borrow_mut().insert(path.clone());
        ensure!(logs.borrow().len() <= LOGS_MAX, "a script can follow at most {LOGS_MAX} logs: split the check");
        read_new_lines(call, &path, &report)
    })
}

fn path(call: &Call<'_>) -> Result<String> {
    call.argument(0, "the path").text()
}

fn read(call: &Call<'_>) -> Result<String> {
    let path = path(call)?;
    let options = call.argument(1, "options");
    let bytes = files::read(&path, READ_BYTES_MAX as u64)?;
    // Any other second argument is ignored, as in `paths.map(files.read)`.
    let text = match options.field("charset").ok().filter(|charset| !charset.is_undefined()) {
        Some(charset) => charset.charset()?.decode(&bytes).and_then(legibility::record),
        None => legibility::or_replace(text::decode(&bytes), &bytes),
    };
    text.with_context(|| format!("could not read {path}"))
}

/// Fails for a time in the future. Otherwise, every file would look new on a node whose clock says 1970.
fn age_seconds(path: &str) -> Result<f64> {
    match files::modified(path)?.elapsed() {
        Ok(age) => Ok(age.as_secs_f64()),
        Err(ahead) if ahead.duration() <= CLOCK_SKEW_MAX => Ok(0.0),
        Err(_) => bail!("the modification time of {path} is in the future: check the node's clock"),
    }
}

fn read_new_lines(call: &Call<'_>, path: &str, report: &SharedReport) -> Result<Vec<String>> {
    let mut bytes_max = LOG_BYTES_DEFAULT;
    let mut initial_bytes = 0;
    let mut charset = None;
    for (key, value) in call.argument(1, "options").fields()? {
        match key.as_str() {
            "max_bytes" => bytes_max = value.whole_number(16 * READ_BYTES_MAX)?,
            "initial_bytes" => initial_bytes = value.whole_number(usize::MAX)?,
            "charset" => charset = Some(value.charset()?),
            _ => value.fail_with_unknown_field("max_bytes, initial_bytes or charset")?,
        }
    }
    let mut saved = SavedState::load()?;
    let explain = |error| files::explain(path.as_ref(), &error);
    let first = || log_file::cursor_before_end(path.as_ref(), initial_bytes as u64).map_err(explain);
    if saved.has_lost_cursors && saved.cursor(path).is_none() {
        let line = format!("lines of {path} may have been missed, because the agent did not stop in an orderly way");
        report.borrow_mut().add_note(Status::Warning, line);
    }
    let cursor = saved.cursor(path).map_or_else(first, Ok)?;
    SavedState::set_fallback_cursor(path, cursor.with_smaller_reads())?;
    let new = log_file::read_after(path.as_ref(), cursor, bytes_max as u64);
    saved.set_cursor(path, new.as_ref().map_or(cursor, |new| new.cursor)).save()?;
    let new = new.map_err(explain)?;
    if new.backlog > 0 {
        let line = format!(
            "{} bytes of {path} are still unread: if this persists, raise limits.cpu and max_bytes",
            new.backlog
        );
        report.borrow_mut().add_note(Status::Warning, line);
    }
    if new.has_gap {
        let line = format!(
            "{path} was rotated, and the end of the old file is unread: grant its directory, and delay compression"
        );
        report.borrow_mut().add_note(Status::Warning, line);
    }
    let texts: Vec<_> = new.parts.iter().map(|bytes| decode_log(bytes, charset)).collect();
    // A power cut leaves zero bytes in a log.
    Ok(texts
        .iter()
        .flat_map(|text| log_file::split_lines(text))
        .map(|line| line.trim_matches('\0').to_owned())
        .collect())
}

/// Never fails, because a log quotes whatever its program has received.
fn decode_log(bytes: &[u8], charset: Option<Charset>) -> String {
    let decode_line = |line| text::decode(line).unwrap_or_else(|_| String::from_utf8_lossy(line).into_owned());
    match (charset.or_else(|| Charset::from_byte_order_mark(bytes)), str::from_utf8(bytes)) {
        (Some(charset), _) => charset.decode_lossy(bytes),
        (None, Ok(text)) => text.to_owned(),
        (None, Err(_)) => bytes.split_inclusive(|byte| *byte == b'\n').map(decode_line).collect(),
    }
}
