//! The sandbox of a component, which its process enters before it runs the program. Linux only.
//!
//! The node starts its own executable with a hidden subcommand, which calls [`launch`]. The process
//! sets a parent-death signal, lowers its priority, applies resource limits and drops privileges.
//! Landlock then restricts its files, and seccomp its system calls. Finally it executes the program
//! from the same file descriptor whose digest it checked.

#[cfg_attr(target_os = "linux", path = "confine/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "confine/elsewhere.rs")]
mod system;

pub(super) use self::system::{adjust, cpu_time, memory_bytes, threads};
pub use self::system::{launch, probe};
