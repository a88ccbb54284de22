//! Compiles and runs a script as a JavaScript module, and describes its errors.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::rc::Rc;

use lictor_plugin::{Error, Outcome, Problem, Result, Status, anyhow, bail, ensure};
use rquickjs::promise::PromiseState;
use rquickjs::{Coerced, Context, Ctx, Module, Persistent, Runtime, Value};
use serde_json::Map;

use crate::call::define_function;
use crate::report::SharedReport;
use crate::{files, host, http, legibility, locale, report, settings, sockets, system, timers, web};

/// The name of the script in stack traces.
const MODULE_NAME: &str = "check.js";

/// The export that holds the value of a top-level `return`.
const RETURN_EXPORT: &str = "__returned";

/// The stack size that a script may use, which is enough for about 900 nested calls. Deeper recursion throws an error
/// with a line number before it can overflow the plugin's own stack, whose size `build.rs` sets.
const STACK_BYTES_MAX: usize = 256 << 10;

/// The rejected promises that have no handler so far, each with its reason.
type UnhandledRejections = Rc<RefCell<Vec<(Persistent<Value<'static>>, Persistent<Value<'static>>)>>>;

/// Compiles a script without running any part of it.
pub fn check_syntax(source: &str) -> Result<(), Problem> {
    start_interpreter()?.with(|js| compile(&js, source).map(drop).map_err(|error| describe_error(&js, source, error)))
}

/// Checks `config` against the script's call of `settings`. The script runs up to that call, without any other function
/// of this plugin, so a script that uses one earlier is not checked.
pub fn check_settings(source: &str, config: Map<String, serde_json::Value>) -> Result<(), Problem> {
    if !source.contains("settings") {
        return Ok(());
    }
    let result = Rc::new(RefCell::new(None));
    let recorded = Rc::clone(&result);
    start_interpreter()?.with(|js| {
        define_function(&js.globals(), "settings", move |call| -> Result<()> {
            recorded.borrow_mut().get_or_insert(settings::complete_config(call, &config));
            bail!("the rest of the script does not run")
        })?;
        // The script always ends with an error.
        drop(compile(&js, source)?.eval());
        js.catch();
        Ok(result.take().transpose().map(drop)?)
    })
}

/// Formats a problem, for example as `line 3: TypeError: not a function`.
pub fn format_problem(Problem { message, line }: Problem) -> String {
    match line {
        Some(line) => format!("line {line}: {message}"),
        None => message,
    }
}

/// Runs a script. If the script fails, the check becomes critical, but keeps the lines and metrics that the script
/// reported before the error.
pub fn run(source: &str, config: &Map<String, serde_json::Value>) -> Result<Outcome> {
    legibility::start(&format!("{source}{}", serde_json::to_string(config)?))?;
    let context = start_interpreter()?;
    let report = SharedReport::default();
    let rejections = track_rejections(context.runtime());
    context.with(|js| {
        if let Err(error) = define_globals(&js, config, &report).and_then(|()| evaluate(&js, source, &rejections)) {
            let message = format_problem(describe_error(&js, source, error));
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

fn define_globals(js: &Ctx<'_>, config: &Map<String, serde_json::Value>, report: &SharedReport) -> Result<()> {
    let globals = js.globals();
    settings::define_globals(&globals, config)?;
    report::define_functions(&globals, report)?;
    http::define_functions(&globals)?;
    sockets::define_functions(&globals)?;
    web::define_globals(&globals)?;
    locale::guard_methods(&globals)?;
    files::define_functions(&globals, report)?;
    system::define_functions(&globals)?;
    host::define_functions(&globals)
}

/// Tracks unhandled promise rejections. Otherwise, the check would still pass after an error in an `async` function
/// that is never awaited.
fn track_rejections(runtime: &Runtime) -> UnhandledRejections {
    let rejections = UnhandledRejections::default();
    let tracked = rejections.clone();
    runtime.set_host_promise_rejection_tracker(Some(Box::new(move |js, promise, reason, is_handled| {
        let promise = Persistent::save(&js, promise);
        let mut tracked = tracked.borrow_mut();
        match is_handled {
            true => tracked.retain(|(rejected, _)| *rejected != promise),
            false => tracked.push((promise, Persistent::save(&js, reason))),
        }
    })));
    rejections
}

/// Compiles a script. A module cannot `return`, so a script that does becomes the body of a function. The function
/// starts on the script's first line, which preserves the line numbers.
fn compile<'js>(js: &Ctx<'js>, source: &str) -> Result<Module<'js>> {
    let thrown = match Module::declare(js.clone(), MODULE_NAME, source) {
        Err(rquickjs::Error::Exception) => js.catch(),
        result => return Ok(result?),
    };
    if thrown.as_exception().and_then(|error| error.message()).as_deref() != Some("return not in a function") {
        return Err(js.throw(thrown).into());
    }
    let comment = if source.starts_with("#!") { "//" } else { "" };
    let wrapped = format!("export const {RETURN_EXPORT} = await (async () => {{{comment}{source}\n}})()");
    Ok(Module::declare(js.clone(), MODULE_NAME, wrapped)?)
}

/// Runs the script and all of its promises and timers to their end.
fn evaluate(js: &Ctx<'_>, source: &str, rejections: &UnhandledRejections) -> Result<()> {
    let timers = timers::define_functions(&js.globals())?;
    let (module, completion) = compile(js, source)?.eval()?;
    loop {
        if let Err(error) = js.drain_jobs() {
            return Err(js.throw(error.into_value(js)?).into());
        }
        if completion.state() == PromiseState::Rejected || !timers.fire_next()? {
            break;
        }
    }
    completion.result::<()>().ok_or_else(|| anyhow!("the script awaits a promise that is never resolved"))??;
    ensure!(
        module.get::<_, Value<'_>>(RETURN_EXPORT)?.is_undefined(),
        "the script returned a value, which sets no status: return passing(), warning() or critical() instead"
    );
    match rejections.take().into_iter().next() {
        Some((_, reason)) => Err(js.throw(reason.restore(js)?).into()),
        None => Ok(()),
    }
}

fn describe_error(js: &Ctx<'_>, source: &str, error: Error) -> Problem {
    if !matches!(error.downcast_ref(), Some(rquickjs::Error::Exception)) {
        return error.into();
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
    // An unclosed bracket is found only in the line that `compile` appends.
    let last_line = source.split('\n').count() as u32;
    let line = stack.as_deref().and_then(innermost_line).map(|line| line.min(last_line));
    let code = line.and_then(|line| source.split('\n').nth(line.checked_sub(1)? as usize));
    match code.filter(|_| message == "TypeError: not a function").and_then(|code| find_missing_method(js, code)) {
        Some(method) => Problem { message: format!("TypeError: {method} is not a function"), line },
        None => Problem { message, line },
    }
}

/// Finds a call such as `http.gett()` in a line, where the global object has no such function.
fn find_missing_method<'a>(js: &Ctx<'_>, code: &'a str) -> Option<&'a str> {
    let is_in_name = |character: char| character.is_alphanumeric() || "_$.".contains(character);
    let mut callees = code.match_indices('(').filter_map(|(end, _)| code[..end].rsplit(|it| !is_in_name(it)).next());
    callees.find(|callee| {
        let Some((object, method)) = callee.split_once('.').filter(|(_, method)| !method.contains('.')) else {
            return false;
        };
        let object = js.globals().get::<_, Value<'_>>(object).ok().and_then(Value::into_object);
        object.is_some_and(|object| object.get::<_, Value<'_>>(method).is_ok_and(|value| !value.is_function()))
    })
}

/// Returns the first script line number in a stack trace, such as 3 for `at read (check.js:3:14)`.
fn innermost_line(stack: &str) -> Option<u32> {
    let (_, position) = stack.split_once(&format!("{MODULE_NAME}:"))?;
    position.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}
