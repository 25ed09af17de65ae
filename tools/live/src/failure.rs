//! Exit codes, and errors with a suggested remedy. Both follow `opus-node`.

use std::{fmt, io, process::ExitCode};

use opus_ipc::{
    Code, Fault,
    client::{CallError, ConnectError},
};

/// The exit codes of failed commands, as in docs/reference/commands.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The operation failed.
    Failed = 1,
    /// Invalid command line.
    Usage = 2,
    /// No node answers.
    NoNode = 3,
    /// Permission denied.
    Denied = 4,
    /// The operation timed out.
    TimedOut = 6,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// The error of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The exit code.
    pub(crate) exit: Exit,
    /// The problem and its cause.
    pub(crate) message: String,
    /// A suggested remedy, usually a command.
    pub(crate) help: Option<String>,
}

impl Failure {
    /// Creates a failure without a remedy.
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            help: None,
        }
    }

    /// Creates a failure with the exit code 1.
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Creates a usage error.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub(crate) fn help(mut self, help: impl Into<String>) -> Self {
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
        let exit = if fault.code == Code::Denied {
            Exit::Denied
        } else if fault.code == Code::Deadline {
            Exit::TimedOut
        } else {
            Exit::Failed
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
        let message = error.to_string();
        match error {
            ConnectError::NoNode { error, .. }
                if error.kind() == io::ErrorKind::PermissionDenied =>
            {
                Self::new(Exit::Denied, message)
                    .help("run it as the node's user, or join the group opus")
            }
            ConnectError::NoNode { .. } => Self::new(Exit::NoNode, message)
                .help("opus-node run, or name the node's socket with --socket"),
            ConnectError::Refused(fault) => fault.into(),
            ConnectError::OlderNode { .. } | ConnectError::Protocol(_) => Self::failed(message),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Fault(fault) => fault.into(),
            CallError::Connect(error) => error.into(),
            CallError::Lost(_) => Self::new(Exit::NoNode, error.to_string()),
            CallError::Malformed(_) => Self::failed(error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    /// Converts an error from writing standard output.
    fn from(error: io::Error) -> Self {
        Self::failed(format!("cannot write the result: {error}"))
    }
}
