//! Compiles and runs a script as a JavaScript module, and describes its errors.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::rc::Rc;

use lictor_plugin::{Error, Outcome, Result, Status, anyhow};
use rquickjs::{Coerced, Context, Ctx, Module, Persistent, Runtime, Value};

use crate::report::SharedReport;
use crate::{host, http, report, sockets};

/// The name of the script in stack traces.
const MODULE_NAME: &str = "check.js";

/// The stack size that a script may use, which is enough for about 900 nested calls. Deeper recursion throws an error
/// with a line number before it can overflow the plugin's own stack, whose size `build.rs` sets.
const STACK_BYTES_MAX: usize = 256 << 10;

/// The rejected promises that have no handler so far, each with its reason.
type UnhandledRejections = Rc<RefCell<Vec<(Persistent<Value<'static>>, Persistent<Value<'static>>)>>>;

/// Compiles a script without running any part of it.
pub fn check_syntax(source: &str) -> Result<()> {
    start_interpreter()?.with(|js| match Module::declare(js.clone(), MODULE_NAME, source) {
        Ok(_) => Ok(()),
        Err(error) => Err(anyhow!(describe_error(&js, error.into()))),
    })
}

/// Runs a script. If the script fails, the check becomes critical, but keeps the lines and metrics that the script
/// reported before the error.
pub fn run(source: &str, settings: &serde_json::Value) -> Result<Outcome> {
    let (context, report) = (start_interpreter()?, SharedReport::default());
    let rejections = track_rejections(context.runtime());
    context.with(|js| {
        if let Err(error) = define_globals(&js, settings, &report).and_then(|()| evaluate(&js, source, &rejections)) {
            let message = describe_error(&js, error);
            report.borrow_mut().add_line(Status::Critical, message);
        }
    });
    report.take().into_outcome()
}

/// Creates an interpreter that is never freed, because the agent discards the plugin's memory after each run.
fn start_interpreter() -> Result<ManuallyDrop<Context>> {
    let runtime = Runtime::new()?;
    runtime.set_max_stack_size(STACK_BYTES_MAX);
    Ok(ManuallyDrop::new(Context::full(&runtime)?))
}

fn define_globals(js: &Ctx<'_>, settings: &serde_json::Value, report: &SharedReport) -> Result<()> {
    let globals = js.globals();
    globals.set("config", js.json_parse(settings.to_string())?)?;
    report::define_functions(&globals, report)?;
    http::define_functions(&globals)?;
    sockets::define_functions(&globals)?;
    host::define_functions(&globals)
}

/// Tracks unhandled promise rejections. Otherwise, the check would still pass after an error in an `async` function
/// that is never awaited.
fn track_rejections(runtime: &Runtime) -> UnhandledRejections {
    let rejections = UnhandledRejections::default();
    let tracked = rejections.clone();
    runtime.set_host_promise_rejection_tracker(Some(Box::new(move |js, promise, reason, is_handled| {
        let (promise, mut tracked) = (Persistent::save(&js, promise), tracked.borrow_mut());
        match is_handled {
            true => tracked.retain(|(rejected, _)| *rejected != promise),
            false => tracked.push((promise, Persistent::save(&js, reason))),
        }
    })));
    rejections
}

/// Runs the script and all of its promises to their end.
fn evaluate(js: &Ctx<'_>, source: &str, rejections: &UnhandledRejections) -> Result<()> {
    let (_, completion) = Module::declare(js.clone(), MODULE_NAME, source)?.eval()?;
    if let Err(error) = js.drain_jobs() {
        return Err(js.throw(error.into_value(js)?).into());
    }
    completion.result::<()>().ok_or_else(|| anyhow!("the script awaits a promise that is never resolved"))??;
    match rejections.take().into_iter().next() {
        Some((_, reason)) => Err(js.throw(reason.restore(js)?).into()),
        None => Ok(()),
    }
}

/// Describes an error, for example as `line 3: TypeError: not a function`. `lictor fleet validate` parses the line
/// number.
fn describe_error(js: &Ctx<'_>, error: Error) -> String {
    if !matches!(error.downcast_ref(), Some(rquickjs::Error::Exception)) {
        return format!("{error:#}");
    }
    let thrown = js.catch();
    let text = thrown.get::<Coerced<String>>().map_or_else(|_| "an unknown error".to_owned(), |text| text.0);
    // QuickJS throws null if it has no memory for an error object.
    let message = if thrown.is_null() || text == "InternalError: out of memory" {
        "the script ran out of memory: raise limits.memory".to_owned()
    } else if thrown.is_error() {
        text.strip_prefix("Error: ").unwrap_or(&text).to_owned()
    } else {
        format!("the script threw {text}")
    };
    let stack = thrown.as_exception().and_then(|exception| exception.stack());
    match stack.as_deref().and_then(innermost_line) {
        Some(line) => format!("line {line}: {message}"),
        None => message,
    }
}

/// Returns the first script line number in a stack trace, such as 3 for `at read (check.js:3:14)`.
fn innermost_line(stack: &str) -> Option<u32> {
    let (_, position) = stack.split_once(&format!("{MODULE_NAME}:"))?;
    position.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}
