//! What happened in a run, line by line: the product's log and the simulation's own events, each
//! with the simulated time and its host.

use crate::{coverage, kernel, log_audit, stripe_audit};
use spline_types::lock::Mutex;
use std::cell::OnceCell;
use std::collections::VecDeque;
use std::fmt::{self, Display, Write as _};
use std::hash::Hash;
use std::io::Write as _;
use std::sync::OnceLock;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Lines that are kept, to show what preceded a violation.
const TAIL_LINES: usize = 25;
/// Longest line of the verbose trace. Calls of mounts show their data.
const VERBOSE_CHARS: usize = 1000;

/// The product's line before it writes a change of members to its log.
pub(crate) const MEMBERS_APPENDED: &str = "members are appended";
/// Its errors are the only place that says why a replica has stopped.
const RAFT_CORE: &str = "openraft::core::raft_core";

/// How much is printed. It changes nothing in the run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Detail {
    Result,
    Events,
    Requests,
}

static RUN: OnceLock<(u64, Detail)> = OnceLock::new();
static TAIL: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

type Listener = Box<dyn Fn(&str)>;

thread_local! {
    static LISTENER: OnceCell<Listener> = const { OnceCell::new() };
}

/// Passes what the product logs on the calling thread to `listener`, except debug lines.
pub(crate) fn listen(listener: impl Fn(&str) + 'static) {
    LISTENER.with(|own| _ = own.set(Box::new(listener)));
}

fn detail() -> Detail {
    RUN.get().map_or(Detail::Result, |(_, detail)| *detail)
}

/// Takes the product's log, and makes each panic a violation.
pub(crate) fn install(seed: u64, detail: Detail) {
    RUN.get_or_init(|| (seed, detail));
    tracing::subscriber::set_global_default(ProductLog).expect("the first subscriber");

    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        kernel::leave();
        usual(panic);
        fail(&panic.to_string().replace('\n', " "));
    }));
}

fn line(text: impl Display) -> String {
    let (now, host) = kernel::with(|kernel| (kernel.scheduler.now(), kernel.host().name.clone()));
    format!("{:>11.6} {host:<8} {text}", now.as_secs_f64())
}

fn print(line: &str) {
    // The reader may have had enough.
    if writeln!(std::io::stdout(), "{line}").is_err() {
        exit(1);
    }
}

/// Adds a line to the trace.
pub(crate) fn event(text: impl Display) {
    let line = line(text);
    kernel::with(|kernel| line.hash(&mut kernel.hash));
    if detail() > Detail::Result {
        return print(&line);
    }

    let mut tail = TAIL.lock();
    if tail.len() == TAIL_LINES {
        tail.pop_front();
    }
    tail.push_back(line);
}

/// Prints a line of the verbose trace.
pub(crate) fn request(text: impl Display) {
    if detail() == Detail::Requests {
        print(&format!("{:.VERBOSE_CHARS$}", line(text)));
    }
}

/// Ends the run, because the product has broken the invariant or promise of this name.
pub(crate) fn violation(name: &str, text: impl Display) -> ! {
    fail(&format!("{name}: {text} (at {:.3} s)", kernel::now().as_secs_f64()))
}

fn fail(why: &str) -> ! {
    kernel::leave();
    TAIL.lock().iter().for_each(|line| print(line));
    print(&format!("FAILED seed={} {why}", RUN.get().map_or(0, |(seed, _)| *seed)));
    exit(1)
}

/// Ends the run with its result.
pub(crate) fn pass(result: &str) -> ! {
    print(result);
    #[cfg(instrumented)]
    write_profile();
    exit(0)
}

/// An instrumented build would do this in `libc::exit`.
#[cfg(instrumented)]
fn write_profile() {
    unsafe extern "C" {
        safe fn __llvm_profile_write_file() -> libc::c_int;
    }
    kernel::leave();
    __llvm_profile_write_file();
}

fn exit(code: i32) -> ! {
    // SAFETY: it only ends the process. Unlike `exit`, it runs no destructors of threads.
    unsafe { libc::_exit(code) }
}

struct ProductLog;

impl Subscriber for ProductLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if [log_audit::TARGET, stripe_audit::TARGET].contains(&metadata.target()) {
            return true;
        }
        if metadata.target() == RAFT_CORE {
            return metadata.is_event() && *metadata.level() == Level::ERROR;
        }

        // Stalls wait for a line of the raft log.
        let has_debug = detail() == Detail::Requests || metadata.target().ends_with("::log_store");
        let most = if has_debug { Level::DEBUG } else { Level::INFO };
        metadata.is_event() && *metadata.level() <= most && metadata.target().starts_with("spline")
    }

    fn event(&self, logged: &Event<'_>) {
        if logged.metadata().target() == log_audit::TARGET {
            return log_audit::note(logged);
        }
        if logged.metadata().target() == stripe_audit::TARGET {
            return stripe_audit::note(logged);
        }

        let level = *logged.metadata().level();
        let mut text = format!("{level:<5}");
        logged.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a string can not fail.
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        coverage::count_line(&text);
        if text.contains(MEMBERS_APPENDED) {
            kernel::with(|kernel| kernel.trigger_stall(kernel.host_id(), MEMBERS_APPENDED));
        }
        if level > Level::INFO {
            return request(text);
        }

        event(&text);
        LISTENER.with(|own| _ = own.get().inspect(|listener| listener(&text)));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
