//! Exit codes, and errors with a suggested remedy.

use std::{fmt, io, path::Path, process::ExitCode};

use opus_config::{ConfigError, Origin, identity::IdentityError};
use opus_daemon::{
    invite::{CodeError, StoreError},
    systemd,
};
use opus_ipc::{
    Code, Fault,
    client::{CallError, ConnectError},
    wire::ReadError,
};

/// The exit codes of docs/reference/commands.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// Success.
    Done,
    /// The operation failed.
    Failed,
    /// Invalid command line.
    Usage,
    /// No node answers.
    NoNode,
    /// Permission denied.
    Denied,
    /// The node is unhealthy.
    Unhealthy,
    /// The operation timed out.
    TimedOut,
    /// Stopped by the signal with this number, before the operation was complete.
    Signal(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NoNode => 3,
            Exit::Denied => 4,
            Exit::Unhealthy => 5,
            Exit::TimedOut => 6,
            // What a shell reports for a process that the signal has killed.
            Exit::Signal(number) => number.saturating_add(128),
        })
    }
}

/// The error of a subcommand.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failure {
    /// The exit code.
    pub(super) exit: Exit,
    /// The problem and its cause.
    pub(super) message: String,
    /// A suggested remedy, usually a command.
    pub(super) help: Option<String>,
}

impl Failure {
    /// Creates a failure without a remedy.
    pub(super) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            help: None,
        }
    }

    /// Creates the failure of an operation, which has the exit code 1.
    pub(super) fn failed(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Returns the conversion for an error of an `action` on a file, such as "read".
    pub(super) fn cannot(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.display().to_string();
        move |error| Self::failed(format!("cannot {action} {path}: {error}"))
    }

    /// Creates a usage error.
    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Adds that the command has had no effect, unless the message says so.
    #[must_use]
    pub(super) fn unchanged(mut self) -> Self {
        if !self.message.contains("nothing has changed") {
            self.message += "; nothing has changed";
        }
        self
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub(super) fn help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.help {
            Some(help) => write!(f, "\n  try: {help}"),
            None => Ok(()),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let exit = match fault.code {
            Code::Denied => Exit::Denied,
            Code::Deadline => Exit::TimedOut,
            Code::BadRequest
            | Code::Unsupported
            | Code::Version
            | Code::NotFound
            | Code::Exists
            | Code::Busy
            | Code::Quota
            | Code::TooLarge
            | Code::SlowConsumer
            | Code::Cancelled
            | Code::Unavailable
            | Code::Internal => Exit::Failed,
        };
        Self {
            exit,
            message: fault.to_string(),
            help: fault.help,
        }
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::NoNode { error: cause, at } => {
                let denied = cause.kind() == io::ErrorKind::PermissionDenied;
                let exit = if denied { Exit::Denied } else { Exit::NoNode };
                let failure = Self::new(exit, format!("no node answers at {at}: {cause}"));
                if denied {
                    failure.help("run it as the node's user, or join the group opus")
                } else {
                    failure.help(start_command())
                }
            }
            ConnectError::Refused(fault) => fault.into(),
            ConnectError::OlderNode { .. } => Self::failed(error.to_string()),
            ConnectError::Protocol(error) => Self::failed(format!(
                "the socket does not belong to an Opus node: {error}"
            )),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Fault(fault) => fault.into(),
            // The last dial reached a node that was dying.
            CallError::Connect(ConnectError::Protocol(
                cause @ (ReadError::Closed | ReadError::Io(_)),
            )) => {
                Self::new(Exit::NoNode, format!("the node is gone: {cause}")).help(start_command())
            }
            CallError::Connect(error) => error.into(),
            CallError::Lost(_) => Self::new(Exit::NoNode, error.to_string()),
            CallError::Malformed(_) => Self::failed(error.to_string()),
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let message = error.to_string();
        match error {
            ConfigError::Value {
                origin: Origin::Flag,
                ..
            }
            | ConfigError::NoHome => Self::usage(message),
            ConfigError::Value { .. }
            | ConfigError::Read { .. }
            | ConfigError::Toml { .. }
            | ConfigError::Strict(_) => Self::failed(message),
        }
    }
}

impl From<CodeError> for Failure {
    fn from(error: CodeError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::failed(error.to_string())
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        let failure = Self::failed(error.to_string());
        if let IdentityError::File { path, error, .. } = &error
            && error.kind() == io::ErrorKind::NotFound
        {
            return failure.help(format!("opus-node id new --out {}", path.display()));
        }
        failure
    }
}

impl From<io::Error> for Failure {
    /// Converts an error from writing standard output.
    fn from(error: io::Error) -> Self {
        Self::failed(format!("cannot write the result: {error}"))
    }
}

/// The command that starts this machine's node.
pub(super) fn start_command() -> &'static str {
    if systemd::is_installed() {
        "sudo systemctl start opus-node"
    } else {
        "opus-node run"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_key_suggests_creating_one() {
        let missing = opus_config::identity::Identity::load("no/owner.key".as_ref()).unwrap_err();
        let help = Failure::from(missing).help.unwrap();
        assert_eq!(help, "opus-node id new --out no/owner.key");
    }

    #[test]
    fn node_fault_keeps_its_help() {
        let fault = Fault::new(Code::Denied, "not yours").help("sudo");
        let failure = Failure::from(fault);
        assert_eq!(failure.exit, Exit::Denied);
        assert_eq!(failure.to_string(), "not yours (denied)\n  try: sudo");
    }

    #[test]
    fn exit_code_depends_on_the_origin_of_a_bad_value() {
        let value = |origin| ConfigError::Value {
            key: "mdns".to_owned(),
            origin,
            line: None,
            problem: "must be true or false".to_owned(),
        };
        assert_eq!(Failure::from(value(Origin::Flag)).exit, Exit::Usage);
        let file = Origin::File("/etc/opus/opus.toml".into());
        assert_eq!(Failure::from(value(file)).exit, Exit::Failed);
    }
}
