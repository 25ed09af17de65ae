//! Restricts a component to its own files, its program and the system's libraries, using landlock.
//! Older kernels enforce the subset of rights that they support.

use std::path::Path;

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, BitFlags, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, RulesetError, RulesetStatus, Scope, path_beneath_rules,
};

/// The newest supported landlock ABI. Version 9 also restricts access to Unix sockets.
const ABI_KNOWN: ABI = ABI::V9;

/// Readable and executable: system programs and libraries.
const SHARED: [&str; 7] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/nix/store",
];

/// Readable only.
const READ: [&str; 5] = [
    "/etc/localtime",
    "/dev/zero",
    "/dev/random",
    "/dev/urandom",
    "/sys/devices/system/cpu",
];

/// Restricts this process to `programs`, the file `extra` and `dir`, and denies TCP. Returns
/// `false` if the kernel enforces nothing.
pub(super) fn confine(
    programs: &[&Path],
    extra: Option<&Path>,
    dir: &Path,
) -> Result<bool, RulesetError> {
    let read: BitFlags<AccessFs> = AccessFs::ReadFile | AccessFs::ReadDir;
    let run = read | AccessFs::Execute;
    // Writable files are not executable.
    let own = AccessFs::from_all(ABI_KNOWN) & !BitFlags::from(AccessFs::Execute);
    let null = AccessFs::ReadFile | AccessFs::WriteFile;
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(ABI_KNOWN))?
        .handle_access(AccessNet::from_all(ABI_KNOWN))?
        .scope(Scope::from_all(ABI_KNOWN))?
        .create()?
        .add_rules(path_beneath_rules(programs, run))?
        .add_rules(path_beneath_rules(extra, read))?
        .add_rules(path_beneath_rules(SHARED, run))?
        .add_rules(path_beneath_rules(READ, read))?
        .add_rules(path_beneath_rules(["/dev/null"], null))?
        .add_rules(path_beneath_rules([dir], own))?
        .add_rules(path_beneath_rules(dir.parent(), AccessFs::ResolveUnix))?
        .restrict_self()?;
    Ok(status.ruleset != RulesetStatus::NotEnforced)
}
