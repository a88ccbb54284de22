//! The state machine that decides when to render templates, when their output is complete, and which data to watch.
//!
//! The caller supplies dependency values and the time. A changed value rerenders only the templates that depend on that
//! value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::time::Instant;

use super::certificate_files::CertificateFiles;
use super::dependency::Dependency;
use super::functions::{DependencyValues, ForEach, RenderHost, RenderOptions, RenderOutput, render};
use super::language::{Template, TemplateError, Value};

/// How long a template waits for the rest of the data that it has asked for, before it runs with a part. That part can show
/// that the rest is not needed.
const PARTIAL_DATA_DELAY: Duration = Duration::from_secs(1);

/// The debounce settings for rerendering a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DebounceSettings {
    /// The required period without changes.
    pub min: Duration,
    /// The maximum delay if changes keep arriving.
    pub max: Duration,
}

/// A template and its settings.
#[derive(Debug)]
pub struct TemplateSpec {
    /// The template.
    pub template: Template,
    /// If set, the template renders one file for each element of a collection. `None` renders a single file.
    pub for_each: Option<ForEach>,
    /// The options for the template's functions.
    pub options: RenderOptions,
    /// The debounce settings; `None` to render immediately.
    pub wait: Option<DebounceSettings>,
}

/// The actions that are due. Templates are identified by their position in the renderer's list.
#[derive(Debug, Default)]
pub struct RendererActions {
    /// The outputs that the caller must write, each with its template's position.
    pub rendered: Vec<(usize, RenderOutput)>,
    /// The templates that failed.
    pub failed: Vec<(usize, TemplateError)>,
    /// The templates that ran but are incomplete, each with its missing dependencies.
    pub waiting: Vec<(usize, Vec<Dependency>)>,
    /// New dependencies, which the caller must fetch and watch for changes.
    pub watch: Vec<Arc<Dependency>>,
    /// The files that may hold a certificate from an earlier run, by `pkiCert` dependency. Use them when fetching the
    /// dependencies in `watch`.
    pub certificate_files: BTreeMap<Dependency, CertificateFiles>,
    /// Dependencies that no template reads anymore.
    pub forget: Vec<Arc<Dependency>>,
}

struct TemplateState {
    source: TemplateSpec,
    used: BTreeSet<Arc<Dependency>>,
    /// Whether a dependency has changed since the last run.
    is_outdated: bool,
    /// Whether the template has ever rendered completely.
    was_rendered: bool,
    /// Whether the template was skipped when it last needed to run, because the `begin` callback of
    /// `step_with_template_guard` returned `None`.
    is_deferred: bool,
    /// When the debounced render is due, and the latest time to which it can be postponed.
    due: Option<(Instant, Instant)>,
    /// How many dependencies in `used` have no value yet.
    unanswered: usize,
    /// When the template runs although some are still unanswered.
    partial_run_at: Option<Instant>,
}

impl TemplateState {
    /// Whether an outdated template should wait for more data.
    fn waits_for_answers(&mut self, now: Instant) -> bool {
        self.unanswered > 0 && now < *self.partial_run_at.get_or_insert(now + PARTIAL_DATA_DELAY)
    }
}

/// The templates of a process and the current values of their dependencies.
pub struct Renderer {
    entries: Vec<TemplateState>,
    facts: DependencyValues,
    /// The templates that read each dependency. There may be thousands of dependencies, so each dependency is stored
    /// once and shared.
    readers: BTreeMap<Arc<Dependency>, Vec<usize>>,
}

impl Renderer {
    /// Creates a renderer. No template runs until the first step.
    #[must_use]
    pub fn new(sources: Vec<TemplateSpec>) -> Renderer {
        let entry = |source| TemplateState {
            source,
            used: BTreeSet::new(),
            is_outdated: true,
            was_rendered: false,
            is_deferred: false,
            due: None,
            unanswered: 0,
            partial_run_at: None,
        };
        Renderer {
            entries: sources.into_iter().map(entry).collect(),
            facts: DependencyValues::new(),
            readers: BTreeMap::new(),
        }
    }

    /// Records a dependency's value. The value is ignored if no template reads the dependency.
    pub fn set_dependency_value(&mut self, dependency: &Dependency, value: Value) {
        let Some((dependency, readers)) = self.readers.get_key_value(dependency) else { return };
        if self.facts.get(dependency) == Some(&value) {
            return;
        }
        let is_first = self.facts.insert(Arc::clone(dependency), value).is_none();
        for reader in readers {
            let entry = &mut self.entries[*reader];
            entry.is_outdated = true;
            if is_first {
                entry.unanswered = entry.unanswered.saturating_sub(1);
            } else if entry.unanswered > 0 {
                // A change can make the unanswered queries unnecessary.
                entry.partial_run_at = Some(Instant::START);
            }
            if let Some(for_each) = &mut entry.source.for_each {
                for_each.note_change(dependency);
            }
        }
    }

    /// The templates that read a dependency.
    #[must_use]
    pub fn dependent_templates(&self, dependency: &Dependency) -> &[usize] {
        self.readers.get(dependency).map_or(&[], Vec::as_slice)
    }

    /// Whether every template has been rendered at least once.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.entries.iter().all(|entry| entry.was_rendered)
    }

    /// The next time that [`Renderer::step`] is due even without new values.
    #[must_use]
    pub fn next_step_deadline(&self) -> Option<Instant> {
        self.entries.iter().flat_map(|entry| [entry.due.map(|(at, _)| at), entry.partial_run_at]).flatten().min()
    }

    /// Runs the templates that are outdated or due.
    pub fn step(&mut self, now: Instant, host: &dyn RenderHost) -> RendererActions {
        self.step_with_template_guard(now, host, |_| Some(()))
    }

    /// Runs the templates as [`Renderer::step`] does, but calls `begin` for each template and holds the returned guard
    /// while the template runs. If `begin` returns no guard, the template is deferred to a later step.
    pub fn step_with_template_guard<G>(
        &mut self,
        now: Instant,
        host: &dyn RenderHost,
        mut begin: impl FnMut(usize) -> Option<G>,
    ) -> RendererActions {
        let mut step = RendererActions::default();
        // The dependencies that any template started or stopped reading. They are collected for the whole step, because
        // one template may stop reading a dependency that another template starts reading.
        let mut touched: BTreeMap<Arc<Dependency>, bool> = BTreeMap::new();
        // `collects` is true if debouncing is active. Debouncing would delay the first render, so it starts only once
        // every template has rendered. Do not wait for a template that was deferred because `begin` returned `None` for
        // it. Such a template might never render.
        let collects = self.entries.iter().all(|entry| entry.was_rendered || entry.is_deferred);
        for place in 0..self.entries.len() {
            let entry = &mut self.entries[place];
            let is_due = entry.due.is_some_and(|(at, _)| at <= now);
            if !is_due && (!entry.is_outdated || entry.waits_for_answers(now)) {
                continue;
            }
            entry.partial_run_at = None;
            let guard = begin(place);
            entry.is_deferred = guard.is_none();
            if entry.is_deferred {
                continue;
            }
            entry.is_outdated = false;
            let TemplateSpec { template, for_each, options, .. } = &mut entry.source;
            let mut rendered = render(template, for_each.as_mut(), &self.facts, host, options);
            let used = match &mut rendered {
                Ok(rendering) => std::mem::take(&mut rendering.used),
                Err((_, used)) => std::mem::take(used),
            };
            entry.unanswered = used.iter().filter(|dependency| !self.facts.contains_key(*dependency)).count();
            self.set_template_dependencies(place, used, &mut touched);
            let entry = &mut self.entries[place];
            if is_due {
                // Clear the deadline even if the template fails or lacks data: a deadline in the past would make the
                // caller spin.
                entry.due = None;
            }
            match rendered {
                Err((error, _)) => step.failed.push((place, error)),
                Ok(rendering) if !rendering.missing.is_empty() => {
                    step.certificate_files.extend(rendering.certificate_files);
                    step.waiting.push((place, rendering.missing.into_iter().collect()));
                }
                Ok(rendering) => match entry.source.wait {
                    Some(wait) if collects && !is_due => {
                        let until = entry.due.map_or(now + wait.max, |(_, until)| until);
                        entry.due = Some(((now + wait.min).min(until), until));
                    }
                    _ => {
                        (entry.due, entry.was_rendered) = (None, true);
                        step.rendered.push((place, rendering));
                    }
                },
            }
        }
        for (dependency, was_read) in touched {
            match (was_read, self.readers.contains_key(&dependency)) {
                (false, true) => step.watch.push(dependency),
                (true, false) => {
                    // No template reads this dependency anymore. Its value is removed only here, after all templates
                    // have run, because one template may drop a dependency that the next template picks up. That
                    // template needs the cached value: the caller does not send the same value twice.
                    self.facts.remove(&dependency);
                    step.forget.push(dependency);
                }
                (true, true) | (false, false) => {}
            }
        }
        step
    }

    /// Sets the dependencies of the template at index `place` to `used`.
    ///
    /// Each added or removed dependency is inserted into `touched`, unless it is already there. Its value is `true` if
    /// at least one template used the dependency before the change. The caller uses `touched` to decide which watches
    /// to start or stop.
    fn set_template_dependencies(
        &mut self,
        place: usize,
        used: BTreeSet<Dependency>,
        touched: &mut BTreeMap<Arc<Dependency>, bool>,
    ) {
        let known = |new: Dependency| match self.readers.get_key_value(&new) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(new),
        };
        let used: BTreeSet<Arc<Dependency>> = used.into_iter().map(known).collect();
        let before = std::mem::take(&mut self.entries[place].used);
        for gone in before.difference(&used) {
            if let Some(readers) = self.readers.get_mut(gone) {
                touched.entry(Arc::clone(gone)).or_insert(true);
                readers.retain(|reader| *reader != place);
                if readers.is_empty() {
                    self.readers.remove(gone);
                }
            }
        }
        for new in used.difference(&before) {
            touched.entry(Arc::clone(new)).or_insert_with(|| self.readers.contains_key(new));
            self.readers.entry(Arc::clone(new)).or_default().push(place);
        }
        self.entries[place].used = used;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::Dialect;
    use crate::language::Delimiters;
    use crate::tests::FakeHost;

    fn renderer(sources: &[&str], wait: Option<DebounceSettings>) -> Renderer {
        let source = |text: &&str| TemplateSpec {
            template: Template::parse("t", *text, &Delimiters::default(), &Dialect::ConsulTemplate)
                .expect("it can be read"),
            for_each: None,
            options: RenderOptions::default(),
            wait,
        };
        Renderer::new(sources.iter().map(source).collect())
    }

    fn at_second(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    /// Runs a step and summarizes its rendered outputs and its added and removed dependencies.
    fn step(renderer: &mut Renderer, now: Instant) -> (Vec<String>, String, String) {
        let step = renderer.step(now, &FakeHost);
        assert!(step.failed.is_empty(), "{:?}", step.failed);
        let rendered = step.rendered.into_iter();
        let printed = rendered.map(|(place, done)| format!("{place}:{}", String::from_utf8_lossy(&done.printed)));
        let names = |all: &[Arc<Dependency>]| all.iter().map(|found| found.to_string()).collect::<Vec<_>>().join(" ");
        (printed.collect(), names(&step.watch), names(&step.forget))
    }

    #[test]
    fn debouncing_works_while_another_template_is_disabled() {
        let wait = DebounceSettings { min: Duration::from_secs(2), max: Duration::from_secs(8) };
        let mut renderer = renderer(&["disabled", r#"{{ key "a" }}"#], Some(wait));
        let mut rendered = |value: &str| {
            renderer.set_dependency_value(&key("a"), Value::from(value));
            renderer
                .step_with_template_guard(at_second(0), &FakeHost, |place| (place == 1).then_some(()))
                .rendered
                .len()
        };
        assert_eq!(["", "first", "second"].map(&mut rendered), [0, 1, 0]);
    }

    #[test]
    fn a_dependency_stays_cached_when_it_moves_from_one_template_to_another() {
        let sources = [
            r#"{{ if eq (key "owner") "0" }}{{ key "a" }}{{ end }}"#,
            r#"{{ if eq (key "owner") "1" }}{{ key "a" }}{{ end }}"#,
        ];
        let mut renderer = renderer(&sources, None);
        step(&mut renderer, at_second(0));
        renderer.set_dependency_value(&key("owner"), Value::from("0"));
        step(&mut renderer, at_second(0));
        renderer.set_dependency_value(&key("a"), Value::from("value"));
        assert_eq!(step(&mut renderer, at_second(0)).0, ["0:value"]);

        for (owner, expected) in [("1", ["0:", "1:value"]), ("0", ["0:value", "1:"])] {
            renderer.set_dependency_value(&key("owner"), Value::from(owner));
            let (rendered, watched, forgotten) = step(&mut renderer, at_second(0));
            assert_eq!(rendered, expected);
            assert_eq!((watched.as_str(), forgotten.as_str()), ("", ""));
        }
    }

    #[test]
    fn a_dependency_is_evicted_when_no_template_reads_it() {
        let mut renderer = renderer(&[r#"{{ key (key "name") }}"#], None);
        let mut set = |path: &str, value: &str| {
            renderer.set_dependency_value(&key(path), Value::from(value));
            step(&mut renderer, at_second(0))
        };
        set("name", "ignored before the first step");
        set("name", "a");
        assert_eq!(set("a", "old").0, ["0:old"]);
        assert_eq!(set("name", "b"), (Vec::new(), "kv.get(b)".into(), "kv.get(a)".into()));
        assert_eq!(set("name", "a"), (Vec::new(), "kv.get(a)".into(), "kv.get(b)".into()));
    }

    fn key(path: &str) -> Dependency {
        Dependency::parse_key(path).expect("it is a key")
    }

    #[test]
    fn a_change_reruns_only_the_templates_that_depend_on_it() {
        let mut renderer = renderer(&["{{ key (key \"a\") }}", "{{ keyOrDefault \"b\" \"-\" }}", "fixed"], None);
        let nothing = (Vec::new(), String::new(), String::new());
        assert_eq!(
            step(&mut renderer, at_second(0)),
            (vec!["2:fixed".to_owned()], "kv.get(a) kv.get(b)".into(), String::new())
        );
        renderer.set_dependency_value(&key("b"), Value::Nil);
        assert_eq!(step(&mut renderer, at_second(0)).0, ["1:-"]);
        renderer.set_dependency_value(&key("a"), Value::from("x"));
        assert_eq!(
            step(&mut renderer, at_second(0)),
            (Vec::new(), "kv.get(x)".into(), String::new()),
            "the second pass"
        );
        renderer.set_dependency_value(&key("x"), Value::Nil);
        assert_eq!(step(&mut renderer, at_second(0)), nothing, "it waits until the key is there");
        assert!(!renderer.is_complete());
        renderer.set_dependency_value(&key("x"), Value::from("1"));
        assert_eq!(step(&mut renderer, at_second(0)).0, ["0:1"]);
        assert!(renderer.is_complete());
        renderer.set_dependency_value(&key("x"), Value::from("1"));
        assert_eq!(step(&mut renderer, at_second(0)), nothing, "nothing has changed");
        renderer.set_dependency_value(&key("a"), Value::from("y"));
        assert_eq!(step(&mut renderer, at_second(0)), (Vec::new(), "kv.get(y)".into(), "kv.get(x)".into()));
        renderer.set_dependency_value(&key("x"), Value::from("late"));
        assert_eq!(step(&mut renderer, at_second(0)), nothing, "nobody reads it any more");
    }

    #[test]
    fn changes_are_debounced_after_the_first_render() {
        let wait = DebounceSettings { min: Duration::from_secs(2), max: Duration::from_secs(5) };
        let mut renderer = renderer(&["{{ key \"a\" }}"], Some(wait));
        step(&mut renderer, at_second(0));
        renderer.set_dependency_value(&key("a"), Value::from("0"));
        assert_eq!(step(&mut renderer, at_second(1)).0, ["0:0"], "the first file is not put off");
        for second in 2..7 {
            renderer.set_dependency_value(&key("a"), Value::from(second.to_string()));
            assert_eq!(step(&mut renderer, at_second(second)).0, [""; 0]);
        }
        assert_eq!(renderer.next_step_deadline(), Some(at_second(7)), "five seconds after the first change");
        assert_eq!(step(&mut renderer, at_second(7)).0, ["0:6"]);
        assert_eq!(renderer.next_step_deadline(), None);
        renderer.set_dependency_value(&key("a"), Value::from("last"));
        step(&mut renderer, at_second(20));
        assert_eq!(renderer.next_step_deadline(), Some(at_second(22)));
        assert_eq!(step(&mut renderer, at_second(21)).0, [""; 0]);
        assert_eq!(step(&mut renderer, at_second(22)).0, ["0:last"]);
    }

    #[test]
    fn a_failed_render_clears_the_debounce_deadline() {
        let wait = DebounceSettings { min: Duration::from_secs(2), max: Duration::from_secs(5) };
        let mut renderer = renderer(&["{{ key \"a\" | parseInt }}"], Some(wait));
        for value in ["1", "2", "x"] {
            renderer.step(at_second(0), &FakeHost);
            renderer.set_dependency_value(&key("a"), Value::from(value));
        }
        assert_eq!(renderer.next_step_deadline(), Some(at_second(2)));
        assert_eq!(renderer.step(at_second(2), &FakeHost).failed.len(), 1);
        assert_eq!(renderer.next_step_deadline(), None);
    }

    #[test]
    fn a_failed_template_reruns_when_its_data_changes() {
        let mut renderer = renderer(&["{{ key \"a\" | parseInt }}", "{{ key \"a\" }}"], None);
        step(&mut renderer, at_second(0));
        renderer.set_dependency_value(&key("a"), Value::from("x"));
        let wrong = renderer.step(at_second(0), &FakeHost);
        assert_eq!((wrong.failed.len(), wrong.rendered.len()), (1, 1), "the other one goes on");
        renderer.set_dependency_value(&key("a"), Value::from("5"));
        assert_eq!(step(&mut renderer, at_second(0)).0, ["0:5", "1:5"]);
    }

    #[test]
    fn a_template_runs_once_for_many_answers_unless_one_stays_out() {
        let mut renderer =
            renderer(&[r#"{{ key "a" }}{{ key "b" }}{{ if not (key "c") }}{{ key "d" }}{{ end }}"#], None);
        step(&mut renderer, at_second(0));
        for name in ["a", "b", "c"] {
            renderer.set_dependency_value(&key(name), Value::from(name));
            assert!(renderer.step(at_second(0), &FakeHost).waiting.is_empty(), "it has run after {name}");
        }
        assert_eq!(renderer.next_step_deadline(), Some(at_second(1)));
        assert_eq!(step(&mut renderer, at_second(1)), (vec!["0:ab".to_owned()], String::new(), "kv.get(d)".to_owned()));
        assert_eq!(renderer.next_step_deadline(), None);
    }

    #[test]
    fn for_each_renders_only_the_elements_that_a_change_affects() {
        let mut renderer = renderer(&[r#"{{ . }}={{ key . }}"#], None);
        renderer.entries[0].source.for_each = Some(ForEach::parse(r#"key "all" | split ",""#, "/{{ . }}").unwrap());
        let mut set = |changes: &[(&str, &str)]| {
            changes.iter().for_each(|(name, value)| renderer.set_dependency_value(&key(name), Value::from(value)));
            let files = renderer.step(at_second(0), &FakeHost).rendered.pop().and_then(|(_, output)| output.each);
            Vec::from_iter(files.into_iter().flatten().map(|(_, text)| text))
        };
        set(&[]);
        set(&[("all", "a,b")]);
        let first = set(&[("a", "1"), ("b", "2")]);
        let second = set(&[("b", "3")]);
        assert_eq!(second, ["a=1", "b=3"]);
        assert_eq!(first[0].as_ptr(), second[0].as_ptr());
        assert_eq!(set(&[("a", "4")]), ["a=4", "b=3"], "a reused file still follows its data");
    }
}
