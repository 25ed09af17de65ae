//! Enters the sandbox, and executes the program.

mod calls;
mod files;
mod limits;

use std::{
    convert::Infallible,
    fs::File,
    io::{self, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    path::Path,
    process::Command,
};

use data_encoding::HEXLOWER;
use landlock::ABI;
use rustix::{
    io::{Errno, FdFlags, fcntl_setfd},
    process::{Pid, Signal, getppid, nice, set_parent_process_death_signal},
    thread::{
        CapabilitiesSecureBits, CapabilitySet, CapabilitySets, clear_ambient_capability_set,
        set_capabilities, set_capabilities_secure_bits, set_no_new_privs,
    },
};

pub(crate) use self::limits::{adjust, cpu_time, memory_bytes, threads};
use crate::launch::Launch;

/// The lowest priority. Without a control group, a component gets only otherwise idle CPU time.
const NICE: i32 = 19;
/// Visitors wait for a hosted process. It gets a third of the share of an ordinary one.
const NICE_HOSTED: i32 = 5;

const NO_PORT: &str = "opus: the program cannot listen on $PORT, because this kernel cannot \
                       confine TCP; run Linux 6.7 or later, with Landlock";

/// Why a component did not start.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The program does not match the approved digest. It was not run.
    #[error("{path} does not match the approved digest: found {found}")]
    Digest {
        /// Path of the program.
        path: String,
        /// The actual digest.
        found: String,
    },
    /// A step of the sandbox setup failed. The program was not run.
    #[error("cannot {what}: {why}")]
    Step {
        /// The attempted step.
        what: &'static str,
        /// The cause.
        why: String,
    },
}

fn step<E: std::fmt::Display>(what: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |why| LaunchError::Step {
        what,
        why: why.to_string(),
    }
}

/// Replaces this process with the sandboxed program. Returns only on failure.
pub fn launch(launch: &Launch, parent: i32) -> Result<Infallible, LaunchError> {
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(step("set the parent-death signal"))?;
    if getppid().map(Pid::as_raw_nonzero).map(i32::from) != Some(parent) {
        return Err(step("find the node")("it has exited"));
    }
    let file = File::open(&launch.program).map_err(step("open the program"))?;
    if let Some(digest) = &launch.digest {
        check(&file, &launch.program, digest)?;
    }
    // A script's interpreter opens it again.
    fcntl_setfd(&file, FdFlags::empty()).map_err(step("pass the program's file descriptor"))?;
    let files = std::env::current_dir().map_err(step("find the component's directory"))?;
    nice(if launch.hosted { NICE_HOSTED } else { NICE }).map_err(step("lower the priority"))?;
    if let Some(group) = &launch.group {
        let entered = std::fs::write(group.join("cgroup.procs"), "0");
        entered.map_err(step("enter the control group"))?;
    }
    limits::set(launch).map_err(step("set limits"))?;
    let missing = confine(launch, &files)?;
    for what in missing {
        tracing::debug!("{what}");
    }
    let program = format!("/proc/self/fd/{}", file.as_raw_fd());
    let error = Command::new(program)
        .arg0(launch.name())
        .args(&launch.args)
        .exec();
    Err(step("run the program")(error))
}

/// Enters the sandbox, and returns a line for each feature that this kernel lacks.
pub fn probe() -> Result<Vec<&'static str>, LaunchError> {
    confine(&Launch::default(), Path::new("/nowhere"))
}

fn confine(launch: &Launch, dir: &Path) -> Result<Vec<&'static str>, LaunchError> {
    let mut missing = Vec::new();
    set_no_new_privs(true).map_err(step("set no_new_privs"))?;
    // A unit may grant the node capabilities, for ports below 1024.
    clear_ambient_capability_set().map_err(step("drop the node's capabilities"))?;
    if rustix::process::geteuid().is_root() {
        drop_root().map_err(step("drop root privileges"))?;
    }
    let abi = files::confine(launch, dir).map_err(step("restrict file access"))?;
    let may_listen = launch.port.is_some() && abi >= ABI::V4;
    if launch.port.is_some() && !may_listen {
        writeln!(io::stderr(), "{NO_PORT}").map_err(step("write to the log"))?;
    }
    if abi == ABI::Unsupported {
        missing
            .push("the kernel has no landlock: components can access all files of the node's user");
    }
    if let Err(error) = calls::confine(may_listen) {
        tracing::debug!(%error, "failed to install the seccomp filter");
        missing.push("the kernel has no seccomp: components may use the network and fork");
    }
    Ok(missing)
}

/// Drops all capabilities of root, and prevents `exec` from restoring them.
fn drop_root() -> io::Result<()> {
    let bits = CapabilitiesSecureBits::NO_ROOT | CapabilitiesSecureBits::NO_ROOT_LOCKED;
    match set_capabilities_secure_bits(bits) {
        // A container may lack `CAP_SETPCAP`. `no_new_privs` alone also keeps them dropped.
        Ok(()) | Err(Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }

    let none = CapabilitySet::empty();
    let sets = CapabilitySets {
        effective: none,
        permitted: none,
        inheritable: none,
    };
    Ok(set_capabilities(None, sets)?)
}

fn check(file: &File, path: &Path, digest: &str) -> Result<(), LaunchError> {
    let found = crate::digest(file).map_err(step("read the program"))?;
    if HEXLOWER.encode(&found) == digest {
        return Ok(());
    }
    Err(LaunchError::Digest {
        path: path.display().to_string(),
        found: HEXLOWER.encode(&found),
    })
}
