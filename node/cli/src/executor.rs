//! Runs asynchronous subcommands, and catches the signals that stop them.

use std::{future::poll_fn, task::Poll};

use tokio::signal::unix::{self, SignalKind};

use super::exit::{Exit, Failure};
use crate::sys::{self, Signal as Number};

/// A signal that ends a process unless it is caught.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Signal {
    /// Its name, such as `SIGTERM`.
    pub(super) name: &'static str,
    number: Number,
}

impl Signal {
    const INTERRUPT: Self = Self::new("SIGINT", Number::INT);
    const TERMINATE: Self = Self::new("SIGTERM", Number::TERM);

    /// The other signals that end a process, apart from those that report a defect in it.
    const OTHERS: [Self; 9] = [
        Self::new("SIGHUP", Number::HUP),
        Self::new("SIGQUIT", Number::QUIT),
        Self::new("SIGUSR1", Number::USR1),
        Self::new("SIGUSR2", Number::USR2),
        Self::new("SIGALRM", Number::ALARM),
        Self::new("SIGVTALRM", Number::VTALARM),
        Self::new("SIGPROF", Number::PROF),
        Self::new("SIGXCPU", Number::XCPU),
        Self::new("SIGXFSZ", Number::XFSZ),
    ];

    const fn new(name: &'static str, number: Number) -> Self {
        Self { name, number }
    }

    /// Whether this is SIGINT or SIGTERM, the regular requests to stop.
    pub(super) fn is_stop(self) -> bool {
        self == Self::INTERRUPT || self == Self::TERMINATE
    }

    /// The error of a subcommand that this signal cuts short.
    pub(super) fn failure(self) -> Failure {
        if self == Self::INTERRUPT {
            return Failure::failed("interrupted");
        }
        let number = u8::try_from(self.number.as_raw()).unwrap_or_default();
        Failure::new(Exit::Signal(number), format!("stopped by {}", self.name))
    }
}

/// Caught signals. They stay caught until the process exits.
#[derive(Debug)]
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Catches SIGINT and SIGTERM.
    pub(super) fn stops() -> Result<Self, Failure> {
        Self::catch([Signal::INTERRUPT, Signal::TERMINATE])
    }

    /// Also catches the other fatal signals, unless they are ignored, as SIGHUP is under `nohup`.
    /// Only Linux shows which ones are; elsewhere they stay as they are.
    pub(super) fn fatal() -> Result<Self, Failure> {
        let others = Signal::OTHERS
            .into_iter()
            .filter(|it| sys::is_ignored(it.number) == Some(false));
        Self::catch(others.chain([Signal::INTERRUPT, Signal::TERMINATE]))
    }

    fn catch(signals: impl IntoIterator<Item = Signal>) -> Result<Self, Failure> {
        let catch =
            |signal: Signal| match unix::signal(SignalKind::from_raw(signal.number.as_raw())) {
                Ok(stream) => Ok((signal, stream)),
                Err(error) => {
                    let message = format!("cannot catch {}: {error}", signal.name);
                    Err(Failure::failed(message))
                }
            };
        let caught: Result<_, _> = signals.into_iter().map(catch).collect();
        caught.map(Self)
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let mut caught = self.0.iter_mut();
            let arrived = caught
                .find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Runs the future of a subcommand on the current thread. SIGINT makes it fail.
pub(super) fn blocking<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    run_to_end(async {
        tokio::select! {
            done = command => done,
            _ = tokio::signal::ctrl_c() => Err(Signal::INTERRUPT.failure()),
        }
    })
}

/// Like [`blocking`], for a subcommand that handles signals itself.
pub(super) fn run_to_end<T>(
    command: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))?;
    let done = runtime.block_on(command);
    // A blocked read of standard input must not delay the exit.
    runtime.shutdown_background();
    done
}
