//! `sleep`, `setTimeout` and `clearTimeout`. A pause counts against `limits.wall`, and uses no CPU time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::thread;
use std::time::Instant;

use lictor_plugin::Result;
use rquickjs::function::Rest;
use rquickjs::{Function, Object, Value};

use crate::call::{Call, define_function};

/// The timers that have not fired yet.
#[derive(Default)]
pub struct Timers<'js> {
    pending: RefCell<Vec<Timer<'js>>>,
    last_id: Cell<u32>,
}

struct Timer<'js> {
    id: u32,
    deadline: Instant,
    callback: Function<'js>,
    arguments: Vec<Value<'js>>,
}

/// Defines the functions, and returns the timers that they fill.
pub fn define_functions<'js>(globals: &Object<'js>) -> Result<Rc<Timers<'js>>> {
    // Blocking makes `sleep` work with and without `await`.
    define_function(globals, "sleep", |call| {
        thread::sleep(call.argument(0, "the pause").milliseconds()?);
        call.create_promise(Ok(Value::new_undefined(call.js.clone())))
    })?;
    let shared = Rc::new(Timers::default());
    let timers = shared.clone();
    define_function(globals, "setTimeout", move |call| timers.add(call))?;
    let timers = shared.clone();
    define_function(globals, "clearTimeout", move |call| {
        // Scripts commonly clear a timer that they never set.
        let id = call.argument(0, "the timer").number().ok();
        timers.pending.borrow_mut().retain(|timer| Some(timer.id.into()) != id);
        Ok(())
    })?;
    Ok(shared)
}

impl<'js> Timers<'js> {
    /// Waits for the earliest timer and calls its function. Returns `false` if there is no timer.
    pub fn fire_next(&self) -> Result<bool> {
        let Some(timer) = self.pending.borrow_mut().pop() else { return Ok(false) };
        thread::sleep(timer.deadline.saturating_duration_since(Instant::now()));
        timer.callback.call::<_, ()>((Rest(timer.arguments),))?;
        Ok(true)
    }

    fn add(&self, call: &Call<'js>) -> Result<u32> {
        let callback = call.argument(0, "the callback").function()?;
        let mut deadline = Instant::now();
        if call.arguments.len() > 1 {
            deadline += call.argument(1, "the delay").milliseconds()?;
        }
        self.last_id.update(|id| id + 1);
        let id = self.last_id.get();
        let arguments = call.arguments.iter().skip(2).cloned().collect();
        // The earliest timer is the last element.
        let mut pending = self.pending.borrow_mut();
        let position = pending.partition_point(|timer| timer.deadline > deadline);
        pending.insert(position, Timer { id, deadline, callback, arguments });
        Ok(id)
    }
}
