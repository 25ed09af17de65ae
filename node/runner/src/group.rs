//! The control group (cgroup v2) of a component, which limits CPU, memory and threads.
//!
//! A node has groups only if systemd delegates them (`Delegate=yes`). It must then run in a
//! subgroup called `node`. In its own unit the node moves there itself, since `DelegateSubgroup`
//! needs systemd 254. Without groups, resource limits and a low priority apply.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use opus_core::OverlayId;

use super::{MEMORY_PER_SLOT, THREADS_PER_SLOT};
use crate::{service::UNIT, sys};

/// The node's own group.
const OWN: &str = "node";

/// CPU time for each slot, microseconds per [`PERIOD_US`]: a tenth of a core.
const CPU_US_PER_SLOT: u64 = 10_000;
const PERIOD_US: u64 = 100_000;

/// A control group. Dropping it removes the group, whose process must have exited.
#[derive(Debug)]
pub(super) struct Group(PathBuf);

/// The directory in which this node may create groups, if any.
pub(super) fn home() -> Option<PathBuf> {
    let groups = fs::read_to_string(sys::OWN_CGROUPS).ok()?;
    let root = Path::new(sys::CGROUP_ROOT);
    let home = above(&groups, root).or_else(|| leave_unit(&groups, root))?;
    let given = fs::write(home.join("cgroup.subtree_control"), "+cpu +memory +pids");
    given.is_ok().then_some(home)
}

/// Moves the node from the group of its unit into a subgroup, and returns the unit's group. The
/// kernel enables controllers only for the children of a group without processes.
fn leave_unit(groups: &str, root: &Path) -> Option<PathBuf> {
    let unit = root.join(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    if !unit.ends_with(UNIT) || !unit.join("cgroup.controllers").exists() {
        return None;
    }
    fs::create_dir_all(unit.join(OWN)).ok()?;
    fs::write(unit.join(OWN).join("cgroup.procs"), "0").ok()?;
    Some(unit)
}

/// The parent of this process's group, if that is [`OWN`]. `groups` is `/proc/self/cgroup`.
fn above(groups: &str, root: &Path) -> Option<PathBuf> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let above = own.strip_suffix(OWN)?.strip_suffix('/')?;
    Some(root.join(above))
}

impl Group {
    /// Creates a group in `home`.
    pub(super) fn make(home: &Path, app: OverlayId) -> io::Result<Self> {
        let group = Self(home.join(format!("app-{:016x}", app.0)));
        match fs::create_dir(&group.0) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        Ok(group)
    }

    /// Sets the limits for `slots`. A hosted process may use a whole core, to start quickly.
    pub(super) fn adjust(&self, slots: u32, is_hosted: bool) -> io::Result<()> {
        let slots = u64::from(slots.max(1));
        let (weight, cpu_min) = if is_hosted {
            ("33", PERIOD_US)
        } else {
            ("1", 0)
        };
        fs::write(self.0.join("cpu.weight"), weight)?;
        let cpu = format!("{} {PERIOD_US}", cpu_min.max(CPU_US_PER_SLOT * slots));
        fs::write(self.0.join("cpu.max"), cpu)?;
        let memory = (MEMORY_PER_SLOT * slots).to_string();
        fs::write(self.0.join("memory.max"), memory)?;
        fs::write(
            self.0.join("pids.max"),
            (THREADS_PER_SLOT * slots + 1).to_string(),
        )
    }

    /// The group's directory. A process joins by writing `0` to `cgroup.procs` in it.
    pub(super) fn dir(&self) -> &Path {
        &self.0
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            tracing::debug!(%error, "failed to remove a component's control group");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_groups_only_next_to_the_node_group() {
        let above = |groups| above(groups, Path::new("/g"));
        let service = "3:cpu:/x/node\n0::/system.slice/opus.service/node\n";
        let home = PathBuf::from("/g/system.slice/opus.service");
        assert_eq!(above(service), Some(home));
        for other in [
            "0::/user.slice/session-1.scope\n",
            "0::/\n",
            "0::/my-node\n",
            "1:cpu:/a/node\n",
        ] {
            assert_eq!(above(other), None, "{other}");
        }
    }

    #[test]
    fn slot_gets_a_tenth_of_a_core() {
        let home = tempfile::tempdir().unwrap();
        let group = Group::make(home.path(), OverlayId(7)).unwrap();
        group.adjust(1, false).unwrap();
        let read = |name: &str| fs::read_to_string(group.dir().join(name)).unwrap();
        assert_eq!(read("cpu.max"), "10000 100000");
        group.adjust(25, false).unwrap();
        assert_eq!(read("cpu.max"), "250000 100000");
        assert_eq!(read("memory.max"), (25 * MEMORY_PER_SLOT).to_string());
    }
}
