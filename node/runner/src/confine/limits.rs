//! Resource limits of a component, in proportion to its slots.

use std::{fs, io, time::Duration};

use rustix::process::{Pid, Resource, Rlimit, geteuid, getrlimit, prlimit, setrlimit};

use crate::{DISK_PER_SLOT, MEMORY_PER_SLOT, STACK_BYTES, THREADS_PER_SLOT, launch::Launch};

/// File descriptors for each slot.
const HANDLES_PER_SLOT: u64 = 128;

/// A hosted process has the kernel limits of this many slots, for its many clients and the
/// untouched images of its guests. The node measures the memory that it really uses.
const HOSTED_SLOTS: u32 = 32;

/// The limits that scale with the slots: private memory, file size and open files.
fn scaled_limits(slots: u32) -> [(Resource, u64); 3] {
    let slots = u64::from(slots.max(1));
    // The kernel counts a whole stack as data, and the C library gives each thread a stack of
    // this limit. The node measures the memory that is really in use.
    let stack = getrlimit(Resource::Stack).current.unwrap_or(STACK_BYTES);
    let stacks = stack.saturating_mul(THREADS_PER_SLOT);
    [
        (
            Resource::Data,
            MEMORY_PER_SLOT.saturating_add(stacks).saturating_mul(slots),
        ),
        (Resource::Fsize, DISK_PER_SLOT * slots),
        (Resource::Nofile, HANDLES_PER_SLOT * slots),
    ]
}

/// Sets the soft limits of this process for its slots, and the hard limits for `slots_max`.
pub(super) fn set(launch: &Launch) -> io::Result<()> {
    let slots_min = if launch.hosted { HOSTED_SLOTS } else { 1 };
    let slots = launch.slots.max(slots_min);
    let slots_max = launch.slots_max.max(slots);
    for (resource, limit) in limits(slots, slots_max, launch.disk_bytes) {
        setrlimit(resource, limit)?;
    }
    for resource in [Resource::Core, Resource::Memlock, Resource::Msgqueue] {
        setrlimit(resource, within(resource, 0, 0))?;
    }
    // The kernel counts all threads of a user together, and exempts root.
    if !geteuid().is_root() {
        let hard = tasks_of_user() + THREADS_PER_SLOT * u64::from(slots_max.max(1));
        setrlimit(Resource::Nproc, within(Resource::Nproc, hard, hard))?;
    }
    Ok(())
}

/// Limits the process `pid`, which began with the same `slots_max`, to `slots`, and each of its
/// files to `disk_bytes`.
pub(crate) fn adjust(pid: i32, slots: u32, slots_max: u32, disk_bytes: u64) -> io::Result<()> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?;
    for (resource, limit) in limits(slots, slots_max, disk_bytes) {
        prlimit(Some(pid), resource, limit)?;
    }
    Ok(())
}

fn limits(slots: u32, slots_max: u32, disk_bytes: u64) -> impl Iterator<Item = (Resource, Rlimit)> {
    let both = scaled_limits(slots)
        .into_iter()
        .zip(scaled_limits(slots_max));
    both.map(move |((resource, soft), (_, hard))| {
        let is_file = resource == Resource::Fsize;
        let soft = if is_file { soft.min(disk_bytes) } else { soft };
        (resource, within(resource, soft, hard))
    })
}

/// Clamps a soft and a hard limit to the node's own hard limit.
fn within(resource: Resource, soft: u64, hard: u64) -> Rlimit {
    let hard = getrlimit(resource)
        .maximum
        .map_or(hard, |max| max.min(hard));
    Rlimit {
        current: Some(soft.min(hard)),
        maximum: Some(hard),
    }
}

/// Threads of the process `pid`; `None` if it has ended.
pub(crate) fn threads(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    number(&status, "Threads:")
}

/// Private memory that the process `pid` has touched, bytes; `None` if it has ended.
pub(crate) fn memory_bytes(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let swapped = number(&status, "VmSwap:").unwrap_or(0);
    Some((number(&status, "RssAnon:")? + swapped) << 10)
}

/// Processor time of the current threads of the process `pid`.
pub(crate) fn cpu_time(pid: i32) -> Option<Duration> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let stats = tasks.map(|task| fs::read_to_string(task.path().join("schedstat")).ok());
    let nanoseconds: Option<u64> = stats.map(|stat| number(&stat?, "")).sum();
    nanoseconds.map(Duration::from_nanos)
}

fn tasks_of_user() -> u64 {
    let own = u64::from(rustix::process::getuid().as_raw());
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let status = processes.filter_map(|entry| fs::read_to_string(entry.path().join("status")).ok());
    let ours = status.filter(|status| number(status, "Uid:") == Some(own));
    ours.filter_map(|status| number(&status, "Threads:")).sum()
}

/// The first number on the line of `/proc/PID/status` that starts with `name`.
fn number(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn limits_follow_the_slots_while_the_process_runs() {
        let mut command = Command::new("/bin/cat");
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let mut allowed = Vec::new();
        for slots in [3, 1, 4] {
            adjust(pid, slots, 4, u64::MAX).unwrap();
            let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
            let size = limits
                .lines()
                .find(|line| line.starts_with("Max data size"));
            allowed.push(number(size.unwrap(), "Max data size").unwrap());
        }
        assert_eq!(allowed, [3, 1, 4].map(|slots| slots * allowed[1]));
        assert!(allowed[1] > MEMORY_PER_SLOT);
        assert!(memory_bytes(pid).is_some_and(|bytes| bytes < MEMORY_PER_SLOT));
        assert_eq!(threads(pid), Some(1));
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!(threads(pid), None);
        assert!(tasks_of_user() > 0);
    }
}
