//! Restricts a component to its own files, its program and the system's libraries, using landlock.
//! Older kernels enforce the subset of rights that they support.

use std::path::Path;

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, BitFlags, NetPort, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, RulesetError, Scope, path_beneath_rules,
};

use crate::launch::Launch;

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

/// Readable only. Node.js and Python fail if they find the first files and cannot open them.
const READ: [&str; 10] = [
    "/etc/ssl/openssl.cnf",
    "/etc/pki/tls/openssl.cnf",
    "/etc/crypto-policies",
    "/etc/mime.types",
    "/etc/httpd/conf/mime.types",
    "/etc/localtime",
    "/dev/zero",
    "/dev/random",
    "/dev/urandom",
    "/sys/devices/system/cpu",
];

/// Restricts this process to `dir` and to the files and the port of `launch`. Returns the version
/// that the kernel enforces.
pub(super) fn confine(launch: &Launch, dir: &Path) -> Result<ABI, RulesetError> {
    let port = launch.port.map(|it| NetPort::new(it, AccessNet::BindTcp));
    // A server may bind `localhost`.
    let hosts = launch.port.map(|_| "/etc/hosts");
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
        .add_rules(path_beneath_rules([&launch.program], run))?
        .add_rules(path_beneath_rules(&launch.read, read))?
        .add_rules(path_beneath_rules(hosts, read))?
        .add_rules(port.map(Ok::<_, RulesetError>))?
        .add_rules(path_beneath_rules(SHARED, run))?
        .add_rules(path_beneath_rules(READ, read))?
        .add_rules(path_beneath_rules(["/dev/null"], null))?
        .add_rules(path_beneath_rules([dir], own))?
        .add_rules(path_beneath_rules(dir.parent(), AccessFs::ResolveUnix))?
        .restrict_self()?;
    Ok(status.landlock.into())
}
