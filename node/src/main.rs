//! `opus-node`: the daemon and its command line.

use std::process::ExitCode;

#[path = "sys/allocator.rs"]
mod allocator;

fn main() -> ExitCode {
    opus_cli::main()
}
