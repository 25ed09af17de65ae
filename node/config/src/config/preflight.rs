//! Conditions of a node's next start, as checks of `doctor`.

use std::{fs, io, path::Path};

use opus_ipc::{endpoint::PATH_MAX, message::Check};
use opus_keys::sys;

use super::{Config, ConfigError};

/// Minimum limit on open files for the connections of a server.
const FILES_MIN: u64 = 1_024;

/// The check `config`, from the warnings or the error of loading all sources.
pub fn sources(loaded: Result<&[String], &ConfigError>) -> Check {
    let cause = match loaded {
        Ok(warnings) => warnings.first().cloned(),
        Err(error) => Some(error.to_string()),
    };
    check("config", cause, "opus-node config check")
}

/// The checks `data_dir`, `socket` and `files`, with the rights of this process. Blocks.
pub fn environment(config: &Config) -> [Check; 3] {
    let data_dir = unwritable(&config.data_dir);
    let socket = bad_socket(&config.socket);
    [
        check("data_dir", data_dir, "opus-node run --data-dir DIR"),
        check("socket", socket, "opus-node run --socket PATH"),
        check("files", few_files(), "ulimit -n 4096"),
    ]
}

/// A check that fails if there is a `cause`.
pub fn check(name: &str, cause: Option<String>, fix: &str) -> Check {
    Check {
        name: name.to_owned(),
        ok: cause.is_none(),
        fix: cause.as_ref().map(|_| fix.to_owned()),
        cause,
    }
}

/// Returns an error message if the nearest existing ancestor of `path` is not writable.
fn unwritable(path: &Path) -> Option<String> {
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    match tempfile::tempfile_in(existing) {
        Ok(_) => None,
        Err(error) => Some(format!("cannot write in {}: {error}", existing.display())),
    }
}

/// Returns an error message if a socket cannot be bound at this path.
fn bad_socket(socket: &Path) -> Option<String> {
    let length = socket.as_os_str().len();
    if length > PATH_MAX {
        let limit = format!("but the maximum is {PATH_MAX}");
        return Some(format!("{} has {length} bytes, {limit}", socket.display()));
    }
    let directory = socket.parent()?;
    let metadata = match fs::metadata(directory) {
        Ok(metadata) => metadata,
        // The node creates the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return unwritable(directory),
        Err(error) => return Some(format!("cannot access {}: {error}", directory.display())),
    };
    let mode = sys::mode(&metadata);
    let is_sticky = mode & 0o1000 != 0;
    let open = mode & 0o022 != 0 && !is_sticky;
    open.then(|| format!("others may write in {}", directory.display()))
}

fn few_files() -> Option<String> {
    let limit = sys::file_limit()?;
    (limit < FILES_MIN).then(|| format!("only {limit} files may be open at once"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn reports_overlong_socket_path() {
        let long = Path::new("/").join("x".repeat(200));
        assert!(bad_socket(&long).unwrap().contains("201 bytes"));
    }

    #[test]
    fn reports_shared_directory_unless_sticky() {
        let temp = tempfile::tempdir().unwrap();
        let socket = temp.path().join("s");
        let set = |mode| {
            let mode = fs::Permissions::from_mode(mode);
            fs::set_permissions(temp.path(), mode).unwrap();
        };
        set(0o777);
        assert!(bad_socket(&socket).unwrap().contains("others may write"));
        set(0o1777);
        assert_eq!(bad_socket(&socket), None);
        set(0o700);
        assert_eq!(bad_socket(&socket), None);
    }

    #[test]
    fn checks_the_parent_of_a_missing_directory() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(unwritable(&temp.path().join("a/b/c")), None);
        assert!(unwritable(Path::new("/proc/nowhere")).is_some());
    }
}
