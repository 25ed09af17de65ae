//! `service install` and `service uninstall`.

use super::{
    args::Global,
    exit::{Exit, Failure},
    output::Output,
};

/// Options of `service`.
#[derive(Debug, clap::Args)]
pub(super) struct ServiceArgs {}

/// Installs or removes the service.
pub(super) fn service(
    _global: &Global,
    _args: &ServiceArgs,
    _output: &mut Output,
) -> Result<Exit, Failure> {
    Err(Failure::usage("no such action"))
}
