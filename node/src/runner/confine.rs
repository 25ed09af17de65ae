//! The last steps before a component runs: its process takes rights from itself.
//!
//! The node starts itself with a hidden verb, which ends here. What the process may do shrinks step
//! by step: it dies with the node, runs after all others, has limits, no privileges, its own files
//! only (landlock), and few calls of the kernel (seccomp). Then it becomes the program, executed
//! from the very file whose digest was checked. Linux only.

mod calls;
mod files;
mod limits;

use std::{
    convert::Infallible,
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    path::Path,
    process::Command,
};

use data_encoding::HEXLOWER;
use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{Pid, Signal, getppid, nice, set_parent_process_death_signal},
    thread::{
        CapabilitiesSecureBits, CapabilitySet, CapabilitySets, clear_ambient_capability_set,
        set_capabilities, set_capabilities_secure_bits, set_no_new_privs,
    },
};

pub(super) use self::limits::{adjust, memory_bytes, threads};
use super::launch::Launch;

/// After all others: where no group limits the processor, a component gets what they leave.
const NICE: i32 = 19;

/// Why a component did not start.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The program is not what was approved. It was not run.
    #[error("{path} has another digest than was approved: {found}")]
    Digest {
        /// Which.
        path: String,
        /// What it has.
        found: String,
    },
    /// A right cannot be given up. The program was not run.
    #[error("cannot {what}: {why}")]
    Step {
        /// What was tried.
        what: &'static str,
        /// Why it failed.
        why: String,
    },
}

fn step<E: std::fmt::Display>(what: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |why| LaunchError::Step {
        what,
        why: why.to_string(),
    }
}

/// Becomes the program. Returns only if that fails.
pub fn launch(launch: &Launch) -> Result<Infallible, LaunchError> {
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(step("die with the node"))?;
    if getppid().map(Pid::as_raw_nonzero).map(i32::from) != Some(launch.parent) {
        return Err(step("find the node")("it has ended"));
    }
    let file = File::open(&launch.program).map_err(step("open the program"))?;
    check(&file, launch)?;
    // A script's interpreter opens it again.
    fcntl_setfd(&file, FdFlags::empty()).map_err(step("hand the program on"))?;
    let files = std::env::current_dir().map_err(step("find the component's directory"))?;
    nice(NICE).map_err(step("step back"))?;
    if let Some(group) = &launch.group {
        let entered = std::fs::write(group.join("cgroup.procs"), "0");
        entered.map_err(step("enter its group"))?;
    }
    limits::set(launch).map_err(step("set limits"))?;
    let missing = confine(&[launch.program.as_path()], launch.read.as_deref(), &files)?;
    for what in missing {
        tracing::debug!("{what}");
    }
    let program = format!("/proc/self/fd/{}", file.as_raw_fd());
    let error = Command::new(program)
        .arg0(&launch.program)
        .args(&launch.args)
        .exec();
    Err(step("run the program")(error))
}

/// Tells, a line each, which walls this kernel does not have; by giving up all rights.
pub fn probe() -> Result<Vec<&'static str>, LaunchError> {
    confine(&[], None, Path::new("/nowhere"))
}

fn confine(
    run: &[&Path],
    read: Option<&Path>,
    dir: &Path,
) -> Result<Vec<&'static str>, LaunchError> {
    let mut missing = Vec::new();
    set_no_new_privs(true).map_err(step("give up new privileges"))?;
    // A unit may grant the node capabilities, for ports below 1024.
    clear_ambient_capability_set().map_err(step("give up the node's capabilities"))?;
    if rustix::process::geteuid().is_root() {
        give_up_root().map_err(step("give up the rights of root"))?;
    }
    if !files::confine(run, read, dir).map_err(step("keep to own files"))? {
        missing.push("the kernel has no landlock: components see what the node's user sees");
    }
    if let Err(error) = calls::confine() {
        tracing::debug!(%error, "no seccomp");
        missing.push("the kernel has no seccomp: components may use the network and fork");
    }
    Ok(missing)
}

/// Leaves a root without capabilities, also after the program has started.
fn give_up_root() -> io::Result<()> {
    let bits = CapabilitiesSecureBits::NO_ROOT | CapabilitiesSecureBits::NO_ROOT_LOCKED;
    set_capabilities_secure_bits(bits)?;
    let none = CapabilitySet::empty();
    let sets = CapabilitySets {
        effective: none,
        permitted: none,
        inheritable: none,
    };
    Ok(set_capabilities(None, sets)?)
}

fn check(file: &File, launch: &Launch) -> Result<(), LaunchError> {
    let found = super::digest(file).map_err(step("read the program"))?;
    if found == launch.digest {
        return Ok(());
    }
    Err(LaunchError::Digest {
        path: launch.program.display().to_string(),
        found: HEXLOWER.encode(&found),
    })
}
