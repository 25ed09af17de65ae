//! The unit of systemd in which the node and its components run, and its memory ceiling.

use std::{fs, path::Path};

use crate::sys;

/// Name of the unit.
pub const UNIT: &str = "opus-node.service";

/// The instance of systemd that runs the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The system's, as the user `opus`.
    System,
    /// A user's own.
    User,
}

/// The memory at which the kernel kills the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ceiling {
    /// `MemoryMax` of the unit, bytes.
    pub bytes: u64,
    /// The instance in which the unit is installed.
    pub scope: Scope,
}

/// The ceiling of this process. `None`: it does not run in the node's unit, or that has none.
pub fn memory_ceiling() -> Option<Ceiling> {
    let groups = fs::read_to_string(sys::OWN_CGROUPS).ok()?;
    ceiling(&groups, Path::new(sys::CGROUP_ROOT))
}

/// `groups`: the content of `/proc/PID/cgroup`. `root`: where control groups are mounted.
fn ceiling(groups: &str, root: &Path) -> Option<Ceiling> {
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let unit = own.ancestors().find(|group| group.ends_with(UNIT))?;
    let max = fs::read_to_string(root.join(unit).join("memory.max")).ok()?;
    let is_users = unit.starts_with("user.slice");
    Some(Ceiling {
        bytes: max.trim().parse().ok()?,
        scope: if is_users { Scope::User } else { Scope::System },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_ceiling_of_the_nodes_unit_only() {
        let root = tempfile::tempdir().unwrap();
        let ceiling_of = |unit: &str, below: &str, max: &str| {
            fs::create_dir_all(root.path().join(unit)).unwrap();
            fs::write(root.path().join(unit).join("memory.max"), max).unwrap();
            let found = ceiling(&format!("1:cpu:/\n0::/{unit}{below}\n"), root.path());
            found.map(|found| (found.bytes, found.scope))
        };
        let system = "system.slice/opus-node.service";
        let user = "user.slice/a/opus-node.service";
        assert_eq!(ceiling_of(system, "/node", "7\n"), Some((7, Scope::System)));
        assert_eq!(ceiling_of(user, "", "8\n"), Some((8, Scope::User)));
        assert_eq!(ceiling_of(system, "", "max\n"), None);
        assert_eq!(ceiling_of("system.slice/ci.service", "", "7\n"), None);
    }
}
